package tables

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"net"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/flow/answers"
	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/stream"
	"github.com/kafkafence/persistence/stream/internal/testing/streamtest"
)

// servedTotals returns a job whose table "totals" has no other consumer than Serve.
func servedTotals() *streamtest.ServingJob {
	j := streamtest.NewServingJob()
	streamtest.ServeAs(j, "totals", stream.Total("totals", j.Linked("visits"), streamtest.AddNumber))
	return j
}

// servedOwnLists returns a job with two equal tables: "totals", and "top", which passes each row through a list of its own.
func servedOwnLists() *streamtest.ServingJob {
	j := streamtest.NewServingJob()
	totals := stream.Total("totals", stream.ByRecordKey(j.Numbers("visits")), streamtest.AddNumber)
	top := stream.Top("top", totals, 1, func(key string, _ int64) (string, bool) { return key, true }, streamtest.NumberAsScore)
	streamtest.ServeAs(j, "totals", totals)
	streamtest.ServeAs(j, "top", stream.MapTable(top, func(_ string, list []stream.Row[string, int64]) (int64, bool) { return *list[0].Value, true }))
	return j
}

// sendNumbered sends the keys k0, k1 and so on with the numbers 1, 2 and so on, and returns those rows.
func sendNumbered(s *streamtest.Cluster, partitioner kgo.PartitionerHasher, keys int) map[string]string {
	s.Helper()
	rows := make(map[string]string)
	var records []*kgo.Record
	for i := range keys {
		key := fmt.Sprint("k", i)
		rows[key] = fmt.Sprint(i + 1)
		records = append(records, s.NumberRecord("visits", partitioner, key, i+1))
	}

	s.ProduceAll(records...)
	return rows
}

// writtenRows returns the table that a topic has.
func writtenRows(s *streamtest.Cluster, topic string) map[string]string {
	rows := make(map[string]string)
	for p := range s.Partitions {
		for _, r := range s.Read(topic, p) {
			rows[string(r.Key)] = string(r.Value)
		}
	}

	maps.DeleteFunc(rows, func(_, row string) bool { return row == "" })
	return rows
}

func TestServedTablesEqualTheWrittenOnes(t *testing.T) {
	tier.Long(t)
	for seed := range faketest.Seeds(2) {
		t.Run(fmt.Sprint("seed ", seed), func(t *testing.T) {
			streamtest.Run(t, 2, func(s *streamtest.Cluster) { compareServedKinds(s, rand.New(rand.NewPCG(seed, 0))) })
		})
	}
}

func compareServedKinds(s *streamtest.Cluster, random *rand.Rand) {
	const keys = 12
	tables := slices.Sorted(maps.Keys(streamtest.ServedKinds().Tables))
	for _, table := range tables {
		s.CreateTopic(table, s.Partitions, nil)
	}
	g := serveOnTwo(s, streamtest.ServedKinds)
	hadRows := make(map[string]bool)

	for round := range 4 {
		if round == 2 {
			s.GrowOwnTopics(5, "j.")
			time.Sleep(6 * time.Minute) // the members' metadata expires
		}

		var records []*kgo.Record
		for range 20 {
			topic, key := "visits", random.IntN(keys)
			if random.IntN(3) == 0 {
				topic, key = "clicks", random.IntN(keys/2)
			}
			n := max(random.IntN(9)-2, 0) // 0 deletes a row of a Latest
			records = append(records, s.NumberRecord(topic, persistence.Murmur2, fmt.Sprint("k", key), n))
		}
		s.ProduceAll(records...)
		g.catchUp()

		for _, table := range tables {
			want := writtenRows(s, table)
			if len(want) > 0 {
				hadRows[table] = true
			}

			g.requirePages(table, 1+random.IntN(4), want)
			for i := range keys {
				key := fmt.Sprint("k", i)
				g.requireLocatedGet(table, key, want[key])
				g.requireResponses(table, key, want[key])
			}
		}
	}
	require.ElementsMatch(s, tables, slices.Collect(maps.Keys(hadRows)), "the tables that have had rows")
}

// A page of the largest size needs several batches of lists.
func TestALargePageOfATopHasEachList(t *testing.T) {
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		g := &servingGroup{Cluster: s}
		g.join("a:80", servedOwnLists())
		want := sendNumbered(s, persistence.Murmur2, 600)
		g.catchUp()

		g.requirePages("top", 1000, want)
		g.requirePages("top", 255, want)
	})
}

func TestPagesOfATableSkipLongRunsOfKeysWithoutRows(t *testing.T) {
	newJob := func() *streamtest.ServingJob {
		j := streamtest.NewServingJob()
		latest := stream.Latest("latest", j.Linked("visits"), streamtest.IsZeroNumber)
		streamtest.ServeAs(j, "ones", stream.MapTable(latest, func(_ string, n int64) (int64, bool) { return n, n == 1 }))
		return j
	}

	streamtest.Run(t, 2, func(s *streamtest.Cluster) {
		g := serveOnTwo(s, newJob)
		want := make(map[string]string)
		var records []*kgo.Record
		for i := range 1200 {
			key := fmt.Sprintf("k%04d", i)
			n := 2 * (i % 2) // deleted or filtered
			if slices.Contains([]int{300, 301, 302, 303, 600, 901}, i) {
				n = 1
				want[key] = "1"
			}
			records = append(records, s.NumberRecord("visits", persistence.Murmur2, key, n))
		}
		s.ProduceAll(records...)
		g.catchUp()

		for _, limit := range []int{1, 2, 6, 100} {
			g.requirePages("ones", limit, want)
		}
	})
}

func TestAPageOfATableReadsNoRowsFarBeyondItsPrefix(t *testing.T) {
	var mapped atomic.Int32
	streamtest.Run(t, 2, func(s *streamtest.Cluster) {
		g := serveOnTwo(s, func() *streamtest.ServingJob {
			j := streamtest.NewServingJob()
			totals := stream.Total("totals", stream.ByRecordKey(j.Numbers("visits")), streamtest.AddNumber)
			streamtest.ServeAs(j, "few", stream.MapTable(totals, func(_ string, n int64) (int64, bool) { mapped.Add(1); return n, n < 20 }))
			return j
		})
		sendNumbered(s, persistence.Murmur2, 200)
		g.catchUp()

		mapped.Store(0)
		require.Len(s, g.hosts[0].pageAt("/few?prefix=k12").States, 1)
		require.EqualValues(s, 11+2, mapped.Load(), "k12, k120 to k129, and each member's next key")
	})
}

type shopDay struct {
	Shop string
	Day  int
}

// servedKey is a key, and its form in a page.
type servedKey struct {
	key  any
	text string
}

var servedKeys = map[string][]servedKey{
	"strings": {
		{"", ""}, {"\x00", "\x00"}, {"a/b", "a/b"}, {"a b?c#d%2F+", "a b?c#d%2F+"}, {"é", "é"}, {"\xff\xfe", "\xff\xfe"},
		{"-base64-YQ", "-base64-YQ"}, {`"a"`, `"a"`},
	},
	"integers": {{int64(-7), "-7"}, {int64(0), "0"}, {int64(9), "9"}, {int64(10), "10"}},
	"times": {
		{time.Date(2024, 5, 1, 12, 0, 0, 0, time.UTC), "2024-05-01T12:00:00Z"},
		{time.Date(2024, 5, 1, 12, 0, 0, 5, time.FixedZone("", 7200)), "2024-05-01T10:00:00.000000005Z"},
	},
	"structs": {
		{shopDay{}, `{"Shop":"","Day":0}`}, {shopDay{"a", 3}, `{"Shop":"a","Day":3}`}, {shopDay{"a", 10}, `{"Shop":"a","Day":10}`},
		{shopDay{`b/"é`, -1}, `{"Shop":"b/\"é","Day":-1}`},
		{shopDay{"c\xfe", 1}, `["c\xfe",1]`}, {shopDay{"c\xff", 1}, `["c\xff",1]`}, // these have no JSON
	},
}

// serveByKeys serves a total in which the number n belongs to the key n of servedKeys, and has the row n.
func serveByKeys[K comparable](j *streamtest.ServingJob, numbers stream.Stream[int64], name string) {
	keys := servedKeys[name]
	hasKey := func(n int64) bool { return int(n) < len(keys) }
	keyed := stream.By(numbers.Filter(hasKey), func(n int64) K { return keys[n].key.(K) })
	streamtest.ServeAs(j, name, stream.Total(name, keyed, streamtest.AddNumber))
}

func servedKeyTypes() *streamtest.ServingJob {
	j := streamtest.NewServingJob()
	numbers := j.Numbers("visits")
	serveByKeys[string](j, numbers, "strings")
	serveByKeys[int64](j, numbers, "integers")
	serveByKeys[time.Time](j, numbers, "times")
	serveByKeys[shopDay](j, numbers, "structs")
	return j
}

func TestKeysOfServedTables(t *testing.T) {
	tier.Long(t)
	streamtest.Run(t, 2, func(s *streamtest.Cluster) {
		g := serveOnTwo(s, servedKeyTypes)
		for n := range servedKeys["strings"] {
			s.ProduceAll(s.NumberRecord("visits", persistence.Murmur2, "k", n))
		}
		g.catchUp()

		for table, keys := range servedKeys {
			want := make(map[string]string)
			for n, k := range keys {
				want[k.text] = fmt.Sprint(n)
				g.requireLocatedGet(table, k.key, want[k.text])
			}
			g.requirePages(table, 1, want)
			g.requirePages(table, 100, want)

			delete(want, "") // a URL cannot have that key
			for text, row := range want {
				g.requireResponses(table, text, row)
			}
		}

		// Other spellings name the same key.
		g.requireResponses("integers", "010", "3")
		g.requireResponses("times", "2024-05-01T14:00:00+02:00", "0")
		g.requireResponses("structs", `{"Day": 3, "Shop": "a"}`, "1")

		for table, malformed := range map[string][]string{
			"integers": {"x", "1.5", "99999999999999999999"},
			"times":    {"2024-05-01"},
			"structs":  {"a", `{"Shop":1}`, `{"Shop":"a","Day":3,"Hour":1}`, `{"Shop":"a","Day":3}}`, `["a",3]`},
		} {
			for _, key := range malformed {
				w := g.hosts[0].request("/" + table + "/" + url.PathEscape(key))
				require.Equal(s, http.StatusBadRequest, w.Code, "%s: %s", key, w.Body)
				require.Contains(s, w.Body.String(), "is not a ")
			}
		}

		// A prefix selects the keys whose text begins with it. The empty key is stored under one that begins with a zero byte.
		for prefix, want := range map[string][]string{"a": {"a b?c#d%2F+", "a/b"}, "\x00": {"\x00"}, "\xff": {"\xff\xfe"}, "b": nil} {
			var got []string
			for _, row := range g.hosts[0].pageAt("/strings?prefix=" + url.QueryEscape(prefix)).States {
				got = append(got, pageKey(row))
			}
			require.Equal(s, want, got, "prefix %q", prefix)
		}
		for _, table := range []string{"integers", "times", "structs"} {
			w := g.hosts[0].request("/" + table + "?prefix=1")
			require.Equal(s, http.StatusBadRequest, w.Code, "%s: %s", table, w.Body)
			require.Contains(s, w.Body.String(), "keys are not plain strings")
		}

		// The cursor of one member is valid on another.
		next := g.hosts[0].page("structs", "", 3).Next
		require.Equal(s, `{"Shop":"b/\"é","Day":-1}`, g.hosts[1].page("structs", next, 1).States[0].Key)
		require.Equal(s, "a/b", g.hosts[1].page("strings", "a.", 1).States[0].Key)

		// A key is a cursor too.
		firstKeys := g.hosts[0].page("structs", "", 2).States
		require.Equal(s, firstKeys[1].Key, g.hosts[1].page("structs", firstKeys[0].Key, 1).States[0].Key)
		require.Equal(s, http.StatusBadRequest, g.hosts[0].request("/structs?after=x").Code)
	})
}

func TestServingAStepThatReadsItsSource(t *testing.T) {
	tier.Long(t)
	for name, test := range map[string]struct {
		producer      kgo.PartitionerHasher
		coPartitioned bool
		opts          []persistence.Option
		isLocatable   bool
	}{
		"the default partitioner":   {producer: persistence.Murmur2, isLocatable: true},
		"a declared partitioner":    {producer: persistence.CRC32, opts: []persistence.Option{persistence.InputPartitioner(persistence.CRC32)}, isLocatable: true},
		"an undeclared partitioner": {producer: persistence.CRC32},
		"CoPartitioned":             {producer: persistence.CRC32, coPartitioned: true, isLocatable: true},
	} {
		newJob := func() *streamtest.ServingJob {
			j := streamtest.NewServingJob()
			keyed := stream.ByRecordKey(j.Numbers("visits"))
			if test.coPartitioned {
				keyed = stream.CoPartitioned(keyed, test.producer)
			}
			totals := stream.Total("totals", keyed, streamtest.AddNumber)
			streamtest.ServeAs(j, "odd", stream.MapTable(totals, func(_ string, n int64) (int64, bool) { return n, n%2 == 1 }))
			return j
		}

		t.Run(name, func(t *testing.T) {
			streamtest.Run(t, 4, func(s *streamtest.Cluster) {
				g := serveOnTwo(s, newJob, test.opts...)
				require.Len(s, g.hosts[0].Steps(), 1)
				_, err := g.hosts[0].tables["odd"].Locate(s.Ctx, "k0")
				require.NoError(s, err, "an empty table contradicts no partitioner")

				sent := sendNumbered(s, test.producer, 16)
				g.catchUp()

				want := make(map[string]string)
				for i := 0; i < len(sent); i += 2 {
					want[fmt.Sprint("k", i)] = fmt.Sprint(i + 1)
				}
				g.requirePages("odd", 3, want)
				g.requireResponses("odd", "nobody", "")

				for key := range sent {
					g.requireResponses("odd", key, want[key])
					if test.isLocatable {
						g.requireLocatedGet("odd", key, want[key])
					} else {
						g.requireUnmistakenGet("odd", key, want[key])
					}
				}

				// A member with all partitions can rule a key out.
				g.leave(g.hosts[1])
				g.awaitBalance()
				g.requireGet("odd", "nobody", "")
				g.requireResponses("odd", "nobody", "")
			})
		})
	}
}

// requireUnmistakenGet is like requireLocatedGet, but Locate may say that it cannot know the partition.
func (g *servingGroup) requireUnmistakenGet(table string, key any, want string) {
	g.Helper()
	_, partition := g.requireGet(table, key, want)
	for _, h := range g.running() {
		location, err := h.tables[table].Locate(g.Ctx, key)
		if !errors.Is(err, persistence.ErrPartitioner) {
			require.NoError(g, err)
			require.Equal(g, partition, location.Partition, "key %v of %s", key, table)
		}
	}
}

func TestServingACoPartitionedStepWithDecodedKeys(t *testing.T) {
	newJob := func() *streamtest.ServingJob {
		j := streamtest.NewServingJob()
		keyed := stream.ByDecodedKey[int64](j.Numbers("visits"), nil)
		streamtest.ServeAs(j, "totals", stream.Total("totals", stream.CoPartitioned(keyed, nil), streamtest.AddNumber))
		return j
	}

	streamtest.Run(t, 4, func(s *streamtest.Cluster) {
		g := serveOnTwo(s, newJob)
		want := make(map[string]string)
		for n := range 12 {
			key := fmt.Sprint(n)
			s.ProduceAll(s.NumberRecord("visits", persistence.Murmur2, key, n))
			want[key] = key
		}
		g.catchUp()

		g.requirePages("totals", 5, want)
		g.requireResponses("totals", "99", "")
		for n := range int64(12) {
			key := fmt.Sprint(n)
			g.requireResponses("totals", key, want[key])
			g.requireLocatedGet("totals", n, want[key])
		}
	})
}

// repeat calls do at an interval, until stop is called.
func repeat(interval time.Duration, do func()) (stop func()) {
	ctx, cancel := context.WithCancel(context.Background())
	var wg sync.WaitGroup
	wg.Go(func() {
		for ctx.Err() == nil {
			do()
			time.Sleep(interval)
		}
	})

	return func() {
		cancel()
		wg.Wait()
	}
}

func TestNoServedRowIsAbsentDuringARebalance(t *testing.T) {
	tier.Long(t)
	tier.Race(t)
	streamtest.Run(t, 2, func(s *streamtest.Cluster) {
		g := &servingGroup{Cluster: s}
		first := g.join("a:80", servedOwnLists())
		want := sendNumbered(s, persistence.Murmur2, 4)
		g.catchUp()

		refusals := 0
		stop := repeat(100*time.Millisecond, func() {
			for _, h := range g.running() {
				refusals += h.countRefusals("totals", want) + h.countRefusals("top", want)
			}
		})
		defer stop()

		g.join("b:80", servedOwnLists())
		g.awaitBalance()
		for key, row := range want {
			g.requireLocatedGet("totals", key, row)
		}

		g.leave(first)
		g.awaitBalance()
		stop()

		require.Positive(s, refusals)
		require.Zero(s, g.hosts[0].countRefusals("totals", want)+g.hosts[0].countRefusals("top", want))
	})
}

// countRefusals queries each row and the first page, and returns how often the status was 502 or 503. Any other response must be right.
func (h *servingHost) countRefusals(table string, want map[string]string) (refusals int) {
	isRefusal := func(status int) bool {
		return status == http.StatusBadGateway || status == http.StatusServiceUnavailable
	}

	for key, row := range want {
		w := h.request("/" + table + "/" + key)
		if isRefusal(w.Code) {
			refusals++
		} else {
			assert.Equal(h.Cluster, row, w.Body.String(), "key %s of %s has the status %d", key, table, w.Code)
		}

		got, _, err := h.tables[table].Get(h.Cluster.Ctx, key)
		if !errors.Is(err, flow.ErrElsewhere) {
			assert.NoError(h.Cluster, err)
			assert.Equal(h.Cluster, row, got)
		}
	}

	w := h.request("/" + table)
	if isRefusal(w.Code) {
		return refusals + 1
	}
	assert.Equal(h.Cluster, len(want), strings.Count(w.Body.String(), `"key"`), "%s", w.Body)
	return refusals
}

func TestARollingRestartAddsServe(t *testing.T) {
	tier.Long(t)
	newJob := func(serves bool) *streamtest.ServingJob {
		j := streamtest.NewServingJob()
		totals := stream.Total("totals", j.Linked("visits"), streamtest.AddNumber)
		totals.ToTopic("out")
		if serves {
			streamtest.ServeAs(j, "totals", totals)
			streamtest.ServeAs(j, "negated", stream.MapTable(totals, func(_ string, n int64) (int64, bool) { return -n, true }))
		}
		return j
	}

	streamtest.Run(t, 2, func(s *streamtest.Cluster) {
		g := serveOnTwo(s, func() *streamtest.ServingJob { return newJob(false) })
		want := sendNumbered(s, persistence.Murmur2, 8)
		g.catchUp()
		topics := s.PartitionCounts()
		revisions := s.Read("j.definition", 0)
		outputs := s.Outputs()
		old := g.running()

		g.leave(old[0])
		upgraded := g.join("a:80", newJob(true))
		g.awaitBalance()
		refusals := upgraded.countRefusals("totals", want)
		require.Greater(s, refusals, 1, "the page and the other member's keys")
		require.LessOrEqual(s, refusals, len(want))

		g.leave(old[1])
		g.join("b:80", newJob(true))
		g.awaitBalance()
		g.catchUp()

		g.requirePages("totals", 100, want)
		g.requireResponses("negated", "k1", "-2")
		require.Equal(s, topics, s.PartitionCounts())
		require.Len(s, s.Read("j.definition", 0), len(revisions))
		require.Equal(s, outputs, s.Outputs())
	})
}

func TestAPanicInMapTableFailsOnlyItsQuery(t *testing.T) {
	newJob := func() *streamtest.ServingJob {
		j := streamtest.NewServingJob()
		totals := stream.Total("totals", j.Linked("visits"), streamtest.AddNumber)
		streamtest.ServeAs(j, "mapped", stream.MapTable(totals, func(key string, n int64) (int64, bool) {
			if key == "k0" {
				panic("a bad row")
			}
			return n, true
		}))
		return j
	}

	streamtest.Run(t, 2, func(s *streamtest.Cluster) {
		g := serveOnTwo(s, newJob)
		sendNumbered(s, persistence.Murmur2, 2)
		g.catchUp()

		var failures error
		for _, h := range g.hosts {
			for _, uri := range []string{"/mapped/k0", "/mapped"} {
				w := h.request(uri)
				require.Equal(s, http.StatusInternalServerError, w.Code, "%s", w.Body)
				require.Contains(s, w.Body.String(), "a bad row")
			}
			_, _, err := h.tables["mapped"].Get(s.Ctx, "k0")
			failures = errors.Join(failures, err)
		}
		require.ErrorContains(s, failures, `reading the row of key "k0"`)

		g.requireResponses("mapped", "k1", "2")
		g.awaitBalance()
	})
}

func TestQueriesOfAMemberThatIsNotRunning(t *testing.T) {
	streamtest.Run(t, 2, func(s *streamtest.Cluster) {
		requireUnavailable := func(h *servingHost) {
			s.Helper()
			_, _, err := h.tables["totals"].Get(s.Ctx, "k0")
			require.ErrorIs(s, err, flow.ErrElsewhere)

			location, err := h.tables["totals"].Locate(s.Ctx, "k0")
			require.False(s, err == nil && location.Here)

			for _, uri := range []string{"/totals/k0", "/totals"} {
				w := h.request(uri)
				require.Equal(s, http.StatusServiceUnavailable, w.Code, "%s: %s", uri, w.Body)
			}
		}

		j := servedTotals()
		m, err := j.NewMember(s.MemberOptions(persistence.Address("a:80"))...)
		require.NoError(s, err)
		h := (&servingGroup{Cluster: s}).newHost(m, j)
		requireUnavailable(h)

		// The same readers answer once the member runs.
		ended := make(chan error, 1)
		go func() { ended <- m.Run(s.Ctx) }()
		defer m.Close()
		sendNumbered(s, persistence.Murmur2, 1)
		require.NoError(s, m.CatchUp(s.Ctx))
		require.Equal(s, "1", h.request("/totals/k0").Body.String())

		require.NoError(s, m.Close())
		require.NoError(s, <-ended)
		requireUnavailable(h)
	})
}

// Long scores that begin alike are stored in the order of their hashes, so the list needs more than the first entries.
func TestAServedTopOrdersLongScores(t *testing.T) {
	newJob := func() *streamtest.ServingJob {
		j := streamtest.NewServingJob()
		totals := stream.Total("totals", stream.ByRecordKey(j.Numbers("visits")), streamtest.AddNumber)
		longScore := func(n int64) string { return fmt.Sprintf("%0600d", n) }
		streamtest.ServeAs(j, "top", stream.Top("top", totals, 2, func(string, int64) (string, bool) { return "all", true }, longScore))
		return j
	}

	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		g := &servingGroup{Cluster: s}
		g.join("a:80", newJob())
		sendNumbered(s, persistence.Murmur2, 40)
		g.catchUp()
		g.requireResponses("top", "all", `[{"Key":"k39","Value":40},{"Key":"k38","Value":39}]`)
	})
}

func TestMistakesOfServe(t *testing.T) {
	rowsOf := func(j *streamtest.ServingJob) stream.Table[string, int64] {
		return stream.FromTable(j.Job, "rows", stream.TableTopic[string, int64]{})
	}
	keep := func(_ string, n int64) (int64, bool) { return n, true }

	for _, test := range []struct {
		want   string
		define func(*streamtest.ServingJob)
	}{
		{"no step stores the rows of a FromTable; read topic rows", func(j *streamtest.ServingJob) { rowsOf(j).Serve() }},
		{"no step stores the rows of a FromTable; read topic rows", func(j *streamtest.ServingJob) { stream.MapTable(rowsOf(j), keep).Serve() }},
		{"no step stores the rows of a FromTable; read topic rows", func(j *streamtest.ServingJob) {
			stream.FromTable(j.Job, "rows", stream.TableTopic[string, int64]{NewestWins: true}).Serve()
		}},
		{`step "minutes" drops the rows of old windows`, func(j *streamtest.ServingJob) {
			stream.UpdatingCount("minutes", j.Linked("visits"), window.Tumbling(time.Minute, 0)).Serve()
		}},
	} {
		j := streamtest.NewServingJob()
		test.define(j)
		_, err := j.Describe()
		assert.ErrorContains(t, err, "Serve: "+test.want)
	}
}

// idleMember returns a member that never runs.
func idleMember(t *testing.T, j *streamtest.ServingJob) *stream.Member {
	m, err := j.NewMember(persistence.Kafka(kgo.SeedBrokers("127.0.0.1:1"), kgo.Dialer(func(context.Context, string, string) (net.Conn, error) {
		return nil, errors.New("there is no cluster")
	})))
	require.NoError(t, err)
	t.Cleanup(func() { require.NoError(t, m.Close()) })
	return m
}

func TestMistakesOfOn(t *testing.T) {
	j := streamtest.NewServingJob()
	visits := j.Linked("visits")
	totals := stream.Total("totals", visits, streamtest.AddNumber).Serve()
	minutes := stream.UpdatingCount("minutes", visits, window.Tumbling(time.Minute, 0))
	minutes.ToTopic("out")
	m := idleMember(t, j)

	for _, test := range []struct {
		want string
		call func()
	}{
		{"a member of another Job", func() { totals.On(idleMember(t, servedTotals())) }},
		{"a zero ServedTable", func() { stream.ServedTable[string, int64]{}.On(m) }},
		{"was given nil", func() { totals.On(nil) }},
		{"call Table.Serve before NewMember", func() { minutes.Serve().On(m) }},
		{"call Table.Serve before NewMember", func() { stream.Total("later", visits, streamtest.AddNumber).Serve().On(m) }},
	} {
		func() {
			defer func() { assert.Contains(t, fmt.Sprint(recover()), test.want) }()
			test.call()
		}()
	}
}

func TestATableHasNoEntries(t *testing.T) {
	j := streamtest.NewServingJob()
	totals := stream.Total("totals", j.Linked("visits"), streamtest.AddNumber).Serve()
	handler := &answers.Handler[int64]{Table: totals.On(idleMember(t, j))}
	h := &servingHost{mux: http.NewServeMux()}
	h.mux.Handle("GET /totals/{key}/ranked", answers.Entries(handler, flow.NewMap[string]("ranked", flow.Bytes())))

	w := h.request("/totals/k/ranked")
	require.Equal(t, http.StatusInternalServerError, w.Code)
	require.Contains(t, w.Body.String(), "a job's table has no collections")
}

// Each list of a busy Top waits for a commit, so a page must not read them one after the other.
func TestAPageOfABusyTopWaitsForFewCommits(t *testing.T) {
	tier.Long(t)
	tier.Race(t)
	const groups = 30
	const commitTime = 250 * time.Millisecond

	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		g := &servingGroup{Cluster: s}
		h := g.join("a:80", servedOwnLists())
		sendNumbered(s, persistence.Murmur2, groups)
		g.catchUp()

		// The last step gets further changes during each of its commits.
		s.Fake.ControlKey(int16(kmsg.EndTxn), func(r kmsg.Request) (kmsg.Response, error, bool) {
			id := r.(*kmsg.EndTxnRequest).TransactionalID
			if strings.HasPrefix(id, "j.top") && !strings.HasPrefix(id, "j.top-rows") {
				s.Fake.SleepControl(func() { time.Sleep(commitTime) })
			}
			return nil, nil, false
		})

		stop := repeat(50*time.Millisecond, func() { sendNumbered(s, persistence.Murmur2, groups) })
		defer stop()
		time.Sleep(2 * time.Second)

		began := time.Now()
		require.Len(s, h.page("top", "", 100).States, groups)
		require.LessOrEqual(s, time.Since(began), 5*commitTime)
	})
}
