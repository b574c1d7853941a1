package answers_test

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"math/rand/v2"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow/answers"
	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/persistencetest"
)

// startLoop runs a member whose loop takes a record's value as the key of a state, and counts the records in that state.
func (h *hosts) startLoop(c *persistencetest.Cluster, name string) *persistencetest.Member {
	return c.Start(func(ctx context.Context, opts ...persistence.Option) error {
		m, err := persistence.New(append(append(opts, persistence.Address(name)), h.more...)...)
		if err != nil {
			return err
		}
		defer m.Close(context.Background())

		handler := &answers.Handler[int]{Module: m, Client: &http.Client{Transport: h}}
		h.mu.Lock()
		h.of[name], h.modules[name] = routes(handler, handler.Pages()), m
		h.mu.Unlock()

		return m.ProcessSequentially(ctx, func(r *kgo.Record) error {
			state, _, err := m.Recover(r.Context, r.Value)
			if err != nil {
				return err
			}
			n, _ := strconv.Atoi(string(state.Value))
			return m.Write(r.Context, state.Update(r, fmt.Append(nil, n+1)))
		})
	})
}

func routes(states, pages http.Handler) http.Handler {
	mux := http.NewServeMux()
	mux.Handle("GET /counts/{key...}", states)
	mux.Handle("GET /counts", pages)
	return mux
}

// withTwoLoops runs test with loops at a:80 and b:80. count increments a state in a partition.
func withTwoLoops(t *testing.T, test func(h *hosts, count func(partition int32, key string), settle func())) {
	t.Helper()
	persistencetest.Bubble(t, 4, func(c *persistencetest.Cluster) {
		h := newHosts()
		a, b := h.startLoop(c, "a:80"), h.startLoop(c, "b:80")
		h.awaitServing(c, 2)

		recordKeys := make(map[int32][]byte)
		for i := 0; len(recordKeys) < 4; i++ {
			key := fmt.Append(nil, "r", i)
			recordKeys[sealed.Open(h.modules["a:80"]).Placement().PartitionOf(key)] = key
		}
		count := func(partition int32, key string) {
			c.Produce(&kgo.Record{Key: recordKeys[partition], Value: []byte(key)})
		}
		test(h, count, func() { c.Settle(a, b) })
	})
}

func (h *hosts) partitionsOf(host string) (ids []int32) {
	for _, p := range h.modules[host].Health().Partitions {
		ids = append(ids, p.Partition)
	}
	return ids
}

func TestALoopsStateIsFoundInAnyPartition(t *testing.T) {
	withTwoLoops(t, func(h *hosts, count func(int32, string), settle func()) {
		for i := range int32(40) {
			count(i%4, fmt.Sprint("seen/", i))
		}
		settle()

		for host, m := range h.modules {
			for i := range 40 {
				w := h.get(host, fmt.Sprint("seen/", i))
				require.Equal(t, http.StatusOK, w.Code, w.Body)
				require.Equal(t, "1", w.Body.String())
				require.Equal(t, strconv.Itoa(i%4), w.Header().Get("Persistence-Partition"))
				require.Equal(t, strconv.Itoa(i/4+1), w.Header().Get("Persistence-Offset"))
			}
			require.Equal(t, http.StatusNotFound, h.get(host, "seen/40").Code)
			require.NoError(t, m.Health().Partitioner)
		}
	})
}

func TestAKeyInSeveralPartitionsOfALoopIsAConflict(t *testing.T) {
	withTwoLoops(t, func(h *hosts, count func(int32, string), settle func()) {
		for first := range int32(4) {
			for second := range first {
				key := fmt.Sprintf("total%d%d", first, second)
				count(first, key)
				count(second, key)
				count(second, key)
				settle()

				for host := range h.modules {
					w := h.get(host, key)
					require.Equal(t, http.StatusConflict, w.Code, w.Body)
					require.Contains(t, w.Body.String(), fmt.Sprintf("including %d and %d; choose one with ?partition=", second, first))
					require.Equal(t, "1", h.get(host, fmt.Sprint(key, "?partition=", first)).Body.String())
					require.Equal(t, "2", h.get(host, fmt.Sprint(key, "?partition=", second)).Body.String())
				}
			}
		}

		require.Equal(t, http.StatusNotFound, h.get("a:80", "total10?partition=2").Code)
		for _, partition := range []string{"4", "-1", "x"} {
			require.Equal(t, http.StatusBadRequest, h.get("a:80", "total10?partition="+partition).Code)
		}
	})
}

// The partitions of the missing member may have the key too.
func TestALoopDoesNotAnswerWithoutAllPartitions(t *testing.T) {
	withTwoLoops(t, func(h *hosts, count func(int32, string), settle func()) {
		own := h.partitionsOf("a:80")[0]
		count(own, "total")
		settle()

		recovering := http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(http.StatusServiceUnavailable) })
		for status, peer := range map[int]http.Handler{http.StatusServiceUnavailable: recovering, http.StatusBadGateway: nil} {
			h.of["b:80"] = peer
			require.Equal(t, status, h.get("a:80", "total").Code)
			require.Equal(t, status, h.get("a:80", "nobody").Code)
			require.Equal(t, status, request(h.of["a:80"], "/counts").Code)
			require.Equal(t, "1", h.get("a:80", fmt.Sprint("total?partition=", own)).Body.String())
		}
	})
}

func TestTheStateOfARecordKeyNeedsOnlyItsOwner(t *testing.T) {
	persistencetest.Bubble(t, 6, func(c *persistencetest.Cluster) {
		h := newHosts()
		members := []*persistencetest.Member{h.startLoop(c, "a:80"), h.startLoop(c, "b:80"), h.startLoop(c, "c:80")}
		h.awaitServing(c, 3)
		for i := range 30 {
			key := fmt.Append(nil, "k", i)
			c.Produce(&kgo.Record{Key: key, Value: key})
		}
		c.Settle(members...)

		h.of["c:80"] = nil
		for i := range 30 {
			key := fmt.Sprint("k", i)
			want := http.StatusOK
			if slices.Contains(h.partitionsOf("c:80"), sealed.Open(h.modules["a:80"]).Placement().PartitionOf([]byte(key))) {
				want = http.StatusBadGateway
			}
			require.Equal(t, want, h.get("a:80", key).Code, key)
		}
	})
}

func TestNoStateOfALoopIsMissingDuringARebalance(t *testing.T) {
	persistencetest.Bubble(t, 4, func(c *persistencetest.Cluster) {
		h := newHosts()
		h.more = []persistence.Option{persistence.Kafka(kgo.WithHooks(slowCommits(30 * time.Millisecond)))}
		a := h.startLoop(c, "a:80")
		for i := range 8 {
			c.Produce(&kgo.Record{Key: fmt.Append(nil, "r", i), Value: fmt.Append(nil, "seen/", i)})
		}
		c.Settle(a)
		first, m := h.of["a:80"], h.modules["a:80"]
		c.Eventually("the member has learned of its commits", func() bool {
			return strings.Count(request(first, "/counts").Body.String(), "seen/") == 8
		})

		refusals := 0
		queryUntilOwning := func(partitions int) {
			for owned, refused := 0, true; owned != partitions || refused; time.Sleep(10 * time.Millisecond) {
				owned, refused = len(m.Health().Partitions), false

				for uri, want := range map[string]string{"/counts/seen/0": "1", "/counts/seen/5": "1", "/counts": "8"} {
					w := request(first, uri)
					if w.Code == http.StatusServiceUnavailable || w.Code == http.StatusBadGateway {
						refused = true
						refusals++
						continue
					}
					got := w.Body.String()
					if uri == "/counts" {
						got = strconv.Itoa(strings.Count(got, "seen/"))
					}
					require.Equal(t, want, got, "%s: %s", uri, w.Body)
				}
			}
		}

		b := h.startLoop(c, "b:80")
		queryUntilOwning(2)
		require.NoError(t, b.Stop())
		queryUntilOwning(4)
		require.Positive(t, refusals)
	})
}

func TestPagesOfALoopEqualASortedMap(t *testing.T) {
	for seed := range faketest.Seeds(5) {
		withTwoLoops(t, func(h *hosts, count func(int32, string), settle func()) {
			rng := rand.New(rand.NewPCG(seed, 1))
			model := make(map[string][4]int)
			for range 200 {
				key, partition := randomKey(rng, 1+rng.IntN(3)), rng.Int32N(4)
				count(partition, key)
				counts := model[key]
				counts[partition]++
				model[key] = counts
			}
			settle()

			for range 60 {
				prefix, limit := randomKey(rng, rng.IntN(3)), 1+rng.IntN(12)
				var want, got []string
				for _, key := range slices.Sorted(maps.Keys(model)) {
					for partition, n := range model[key] {
						if n > 0 && strings.HasPrefix(key, prefix) {
							want = append(want, fmt.Sprintf("%q in %d: %d", key, partition, n))
						}
					}
				}
				for _, s := range listPages(t, h.of[[]string{"a:80", "b:80"}[rng.IntN(2)]], prefix, limit) {
					got = append(got, fmt.Sprintf("%q in %d: %s", s.Key, s.Partition, s.State))
				}
				require.Equal(t, want, got, "seed %d, prefix %q, limit %d", seed, prefix, limit)
			}
		})
	}
}

// A service that changes from a loop to a flow has both kinds of members for a while.
func TestALoopAndAFlowAnswerForEachOther(t *testing.T) {
	persistencetest.Bubble(t, 4, func(c *persistencetest.Cluster) {
		h := newHosts()
		a, b := h.startLoop(c, "a:80"), h.start(c, "b:80")
		h.awaitServing(c, 2)
		for i := range 20 {
			key := fmt.Append(nil, "k", i)
			c.Produce(&kgo.Record{Key: key, Value: key})
		}
		c.Settle(a, b)

		for host := range h.modules {
			for i := range 20 {
				require.Equal(t, "1", h.get(host, fmt.Sprint("k", i)).Body.String())
				require.Equal(t, http.StatusNotFound, h.get(host, fmt.Sprint("nobody", i)).Code)
			}
			require.Len(t, listPages(t, h.of[host], "k1", 3), 11)
		}
	})
}

func TestTheEncodingsOfALoopsStates(t *testing.T) {
	persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
		h := newHosts()
		member := h.startLoop(c, "a:80")
		c.Produce(&kgo.Record{Key: []byte("k"), Value: []byte("k")})
		c.Settle(member)
		m := h.modules["a:80"]

		raw := &answers.Handler[[]byte]{Module: m}
		w := request(routes(raw, raw.Pages()), "/counts/k")
		require.Equal(t, "1", w.Body.String())
		require.Equal(t, "application/octet-stream", w.Header().Get("Content-Type"))
		require.Equal(t, json.RawMessage(`"MQ=="`), listPages(t, raw.Pages(), "", 1)[0].State)

		raw.Encode = func(state []byte) ([]byte, string, error) { return bytes.Repeat(state, 2), "application/json", nil }
		require.Equal(t, "11", request(routes(raw, raw.Pages()), "/counts/k").Body.String())
		require.Equal(t, json.RawMessage("11"), listPages(t, raw.Pages(), "", 1)[0].State)

		mistyped := &answers.Handler[bool]{Module: m}
		for _, uri := range []string{"/counts/k", "/counts"} {
			w := request(routes(mistyped, mistyped.Pages()), uri)
			require.Equal(t, http.StatusInternalServerError, w.Code)
			require.Contains(t, w.Body.String(), `the state of key "k" is not JSON of the Handler's type`)
		}
		require.Empty(t, listPages(t, mistyped.Pages(), "j", 1), "states without the prefix are not decoded")
	})
}

func TestMistakesOfAHandlerWithoutAFlow(t *testing.T) {
	persistencetest.Bubble(t, 2, func(c *persistencetest.Cluster) {
		h := newHosts()
		h.start(c, "a:80")
		h.awaitServing(c, 1)
		requireMistake := func(handler http.Handler, uri, want string) {
			w := request(handler, uri)
			require.Equal(t, http.StatusInternalServerError, w.Code, w.Body)
			require.Contains(t, w.Body.String(), want)
		}

		empty, ofFlow := new(answers.Handler[int]), &answers.Handler[int]{Module: h.modules["a:80"]}
		for _, uri := range []string{"/counts/k", "/counts"} {
			requireMistake(routes(empty, empty.Pages()), uri, "the Handler has nothing to serve")
			requireMistake(routes(ofFlow, ofFlow.Pages()), uri, "Handler.Flow is not set")
		}
		requireMistake(routes(answers.Entries(ofFlow, words), ofFlow), "/counts/k", "Entries needs a Handler with a Flow")
		requireMistake(routes(ofFlow.Windows(), ofFlow), "/counts/k", "Windows needs a Handler whose Table")
	})
}

func TestALoopThatIsNotRunningIsUnavailable(t *testing.T) {
	persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
		m, err := persistence.New(persistence.Kafka(append(c.Kafka(), kgo.ConsumerGroup("g"), kgo.ConsumeTopics("in"))...),
			persistence.SnapshotTopic("s"), persistence.TransactionalIDPrefix("p"))
		require.NoError(t, err)
		defer m.Close(context.Background())

		h := &answers.Handler[int]{Module: m}
		for _, uri := range []string{"/counts/k", "/counts/k?partition=0", "/counts"} {
			require.Equal(t, http.StatusServiceUnavailable, request(routes(h, h.Pages()), uri).Code, uri)
		}
	})
}
