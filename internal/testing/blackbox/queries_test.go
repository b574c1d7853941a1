package blackbox

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"net/url"
	"slices"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/flow/answers"
	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

// queryService is a group of counting members whose HTTP requests to each other stay in memory.
type queryService struct {
	*kit.Env
	cluster   *kfake.Cluster
	log       *kit.LogRecorder
	spec      flow.Spec[int]
	options   []persistence.Option
	members   []*queryMember
	folded    atomic.Int64
	sent      int64
	forwarded atomic.Int64
}

type queryMember struct {
	*kit.Member
	host    string
	flow    *flow.Flow[int]
	handler http.Handler
}

func withQueryService(t *testing.T, partitions int32, test func(s *queryService)) {
	synctest.Test(t, func(t *testing.T) {
		t.Cleanup(func() { time.Sleep(time.Second) }) // for clients that were closed while dialing
		backend, cluster := kit.Virtual(t)
		w := kit.NewEnv(t, backend, partitions)
		w.CreateTopic("out", partitions, nil)
		s := &queryService{Env: w, cluster: cluster, log: w.LogRecorder()}
		s.spec = flow.Spec[int]{Codec: flow.JSON[int](1), Fold: func(_ context.Context, k *flow.Key[int], r *kgo.Record) error {
			k.State++
			k.Emit(&kgo.Record{Topic: "out", Key: r.Key})
			s.folded.Add(1)
			return nil
		}}
		test(s)
	})
}

// restart replaces all members. Their addresses are IPv6 without brackets, as a Kubernetes manifest expands them.
func (s *queryService) restart(members int) {
	for _, m := range s.members {
		require.NoError(s, m.Stop())
	}
	s.members = nil
	for i := range members {
		f, err := flow.New(s.spec)
		require.NoError(s, err)
		m := s.Handle(f.Handle, nil, append(s.options, persistence.Logger(s.log.Logger()), persistence.Address(fmt.Sprint("::1:", 8000+i)))...)
		h, mux := &answers.Handler[int]{Flow: f, Module: m.Module, Client: &http.Client{Transport: s}}, http.NewServeMux()
		mux.Handle("/keys/{key}", h)
		mux.Handle("/keys", h.Pages())
		s.members = append(s.members, &queryMember{m, fmt.Sprint("[::1]:", 8000+i), f, mux})
	}
	s.Eventually("the partitions are served and balanced", func() bool {
		return !slices.ContainsFunc(s.members, func(m *queryMember) bool {
			_, served := sealed.Open(m.flow).After(s.Ctx, "", 0)
			return len(served) != int(s.Partitions)/members
		})
	})
}

// send writes a record for each key, and waits until running members have committed them.
func (s *queryService) send(topic string, by kgo.PartitionerHasher, keys ...string) {
	var records []*kgo.Record
	for _, key := range keys {
		records = append(records, &kgo.Record{Topic: topic, Key: []byte(key), Partition: int32(by([]byte(key), int(s.Partitions)))})
	}
	require.NoError(s, s.Admin.ProduceSync(s.Ctx, records...).FirstErr())
	s.sent += int64(len(keys))
	s.Eventually("all records are folded", func() bool { return s.folded.Load() >= s.sent })
	synctest.Wait() // a fold counts itself before it returns, and a page waits only for the changes of folds that have returned
	for _, m := range s.members {
		page, _ := sealed.Open(m.flow).After(s.Ctx, "", 1000)
		for _, err := range page {
			require.NoError(s, err)
		}
	}
}

func (s *queryService) RoundTrip(r *http.Request) (*http.Response, error) {
	s.forwarded.Add(1)
	for _, m := range s.members {
		if m.host == r.URL.Host {
			w := httptest.NewRecorder()
			m.handler.ServeHTTP(w, r)
			return w.Result(), nil
		}
	}
	return nil, errors.New("no such host")
}

func (m *queryMember) get(target string) *httptest.ResponseRecorder {
	w := httptest.NewRecorder()
	m.handler.ServeHTTP(w, httptest.NewRequest(http.MethodGet, target, nil))
	return w
}

// keyOf returns a key that the assumed partitioner gives to a member.
func (s *queryService) keyOf(m *queryMember) string {
	keys := queryKeys("k", 100)
	return keys[slices.IndexFunc(keys, func(key string) bool {
		at, _ := m.Module.Locate(s.Ctx, []byte(key))
		return at.Here
	})]
}

func (s *queryService) requireFound(keys []string) {
	s.Helper()
	for _, m := range s.members {
		for _, key := range keys {
			if a, err := m.flow.Get(s.Ctx, key); len(s.members) == 1 || !errors.Is(err, flow.ErrElsewhere) {
				require.NoError(s, err)
				require.True(s, a.Exists(), "Get denies %s", key)
			}
			w := m.get("/keys/" + key)
			require.Equal(s, "200 1", fmt.Sprint(w.Code, " ", w.Body), key)
		}
		for _, key := range queryKeys("absent", 8) {
			w := m.get("/keys/" + key)
			require.Equal(s, http.StatusNotFound, w.Code, w.Body)
		}
	}
}

func queryKeys(prefix string, n int) (keys []string) {
	for i := range n {
		keys = append(keys, fmt.Sprint(prefix, i))
	}
	return keys
}

func partitionByLastByte(key []byte, n int) int { return int(key[len(key)-1]) % n }

// The model: every key that was sent is found, and no other, whatever placed it.
func TestQueriesUnderRandomPartitioners(t *testing.T) {
	tier.Long(t)
	tier.Race(t)
	partitioners := []kgo.PartitionerHasher{persistence.Murmur2, persistence.CRC32, persistence.FNV1a, partitionByLastByte}
	for seed := range 12 {
		t.Run(fmt.Sprint("seed ", seed), func(t *testing.T) {
			random := rand.New(rand.NewPCG(uint64(seed), 0))
			withQueryService(t, 6, func(s *queryService) {
				keys := queryKeys(fmt.Sprint(random.Uint32(), "-"), []int{1, 3, 40}[seed%3])
				s.restart(1 + random.IntN(3))
				s.requireFound(nil)
				s.send(s.Input, partitioners[seed%4], keys...)
				s.requireFound(keys)
				s.restart(1 + random.IntN(3))
				s.requireFound(keys)
			})
		})
	}
}

func TestPartitionerMismatchIsReportedUntilConfigured(t *testing.T) {
	withQueryService(t, 4, func(s *queryService) {
		s.restart(1)
		s.send(s.Input, persistence.CRC32, queryKeys("k", 40)...)
		for _, evidence := range []string{s.Input, s.State} {
			h := s.members[0].Module.Health()
			require.ErrorIs(s, h.Partitioner, persistence.ErrPartitioner)
			require.ErrorContains(s, h.Partitioner, "InputPartitioner(persistence.CRC32)")
			s.log.Await("WARN", "keys of "+evidence, "librdkafka")
			s.Eventually("the member is ready", func() bool { return s.members[0].Module.Health().Ready() == nil })
			_, err := s.members[0].Module.Locate(s.Ctx, []byte("k0"))
			require.ErrorIs(s, err, persistence.ErrPartitioner)
			s.restart(1)
		}

		s.log, s.options = s.LogRecorder(), []persistence.Option{persistence.InputPartitioner(persistence.CRC32)}
		s.restart(2)
		s.send(s.Input, persistence.CRC32, queryKeys("more", 40)...)
		s.requireFound(queryKeys("k", 40))
		require.EqualValues(s, 40+8, s.forwarded.Load(), "only the member without the key forwards")
		require.False(s, s.log.Has("partitioner"))
		for id := range s.Partitions {
			for _, r := range s.Read("out", id) {
				require.EqualValues(s, id, persistence.Murmur2(r.Key, 4), "outputs keep their partitioner")
			}
		}
	})
}

func TestJoinIsUnreadyOnlyIfPartitionersDiffer(t *testing.T) {
	for differ, second := range map[bool]kgo.PartitionerHasher{false: persistence.FNV1a, true: persistence.Murmur2} {
		withQueryService(t, 4, func(s *queryService) {
			s.CreateTopic("second", 4, nil)
			s.Secondary = []string{"second"}
			s.restart(1)
			s.send(s.Input, persistence.FNV1a, queryKeys("k", 40)...)
			s.send("second", second, queryKeys("k", 40)...)
			h := s.members[0].Module.Health()
			require.ErrorContains(s, h.Partitioner, "FNV-1a")
			require.Equal(s, differ, h.Ready() != nil)
			require.Equal(s, differ, s.log.Has("ERROR", "not co-partitioned"))
			require.NoError(s, h.Alive())
		})
	}
}

func TestNoFalsePartitionerAlarm(t *testing.T) {
	tier.Long(t)
	for name, setup := range map[string]func(*queryService) kgo.PartitionerHasher{
		"records from before partitions were added": func(*queryService) kgo.PartitionerHasher {
			return func(key []byte, _ int) int { return persistence.Murmur2(key, 2) }
		},
		"Spec.Key": func(s *queryService) kgo.PartitionerHasher {
			s.spec.Key = func(r *kgo.Record) []byte { return r.Key }
			return persistence.CRC32
		},
		"AnyPartition": func(s *queryService) kgo.PartitionerHasher {
			s.options = append(s.options, persistence.InputPartitioner(persistence.AnyPartition))
			return partitionByLastByte
		},
		"RecordPartitioner for inputs too": func(s *queryService) kgo.PartitionerHasher {
			s.options = append(s.options, persistence.Kafka(kgo.RecordPartitioner(kgo.StickyKeyPartitioner(persistence.CRC32))))
			return persistence.CRC32
		},
		"manual outputs": func(s *queryService) kgo.PartitionerHasher {
			s.options = append(s.options, persistence.Kafka(kgo.RecordPartitioner(kgo.ManualPartitioner())))
			return persistence.Murmur2
		},
	} {
		t.Run(name, func(t *testing.T) {
			withQueryService(t, 4, func(s *queryService) {
				by := setup(s)
				s.restart(2)
				s.send(s.Input, by, queryKeys("k", 80)...)
				s.requireFound(queryKeys("k", 80))
				require.False(s, s.log.Has("partitioner"))
			})
		})
	}
}

func TestAbsenceNeedsEvidenceWhenSamplingFails(t *testing.T) {
	withQueryService(t, 2, func(s *queryService) {
		s.restart(2)
		m, key := s.members[0], s.keyOf(s.members[0])
		s.cluster.Fault(kfake.Fault{Keys: []kmsg.Key{kmsg.ListOffsets}, Topic: s.State, Err: kerr.NotLeaderForPartition, Count: -1})
		_, err := m.flow.Get(s.Ctx, key)
		require.ErrorIs(s, err, persistence.ErrPartitioner)
		require.Equal(s, http.StatusNotFound, m.get("/keys/"+key).Code, "all members were asked instead")
		s.send(s.Input, persistence.Murmur2, queryKeys("other", 80)...)
		_, err = m.flow.Get(s.Ctx, key)
		require.NoError(s, err)
	})
}

func TestForwardedResponsesAreValidated(t *testing.T) {
	withQueryService(t, 2, func(s *queryService) {
		s.restart(2)
		local, remote := s.members[0], s.members[1]
		key, genuine := s.keyOf(remote), remote.handler
		s.send(s.Input, persistence.Murmur2, key)
		altered := func(alter func(*httptest.ResponseRecorder)) http.HandlerFunc {
			return func(w http.ResponseWriter, r *http.Request) {
				got := httptest.NewRecorder()
				genuine.ServeHTTP(got, r)
				alter(got)
				maps.Copy(w.Header(), got.Header())
				w.WriteHeader(got.Code)
				_, _ = got.Body.WriteTo(w)
			}
		}
		status := func(code int) http.HandlerFunc {
			return func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(code) }
		}
		for name, c := range map[string]struct {
			peer http.HandlerFunc
			want int
		}{
			"intact":        {altered(func(*httptest.ResponseRecorder) {}), 200},
			"truncated":     {altered(func(w *httptest.ResponseRecorder) { w.Body.Truncate(w.Body.Len() / 2) }), 502},
			"another group": {altered(func(w *httptest.ResponseRecorder) { w.Header().Set("Persistence-Group", "staging") }), 502},
			"foreign page":  {func(w http.ResponseWriter, _ *http.Request) { _, _ = io.WriteString(w, "{}") }, 502},
			"redirect":      {http.RedirectHandler("/login", http.StatusFound).ServeHTTP, 502},
			"no content":    {status(204), 502},
			"unauthorized":  {status(401), 401},
			"forbidden":     {status(403), 403},
			"failure":       {status(500), 500},
			"unavailable":   {status(503), 503},
		} {
			remote.handler = c.peer
			for _, target := range []string{"/keys/" + key, "/keys"} {
				s.forwarded.Store(0)
				w := local.get(target)
				assert.Equal(s, c.want, w.Code, "%s, %s: %s", name, target, w.Body)
				assert.EqualValues(s, 1, s.forwarded.Load(), name)
			}
		}
	})
}

func TestNoQueryIsForwardedToADepartedMember(t *testing.T) {
	withQueryService(t, 2, func(s *queryService) {
		s.options = append(s.options, persistence.Kafka(kgo.HeartbeatInterval(5*time.Second)))
		s.restart(2)
		key := s.keyOf(s.members[1])
		require.NoError(s, s.members[1].Stop())
		require.Equal(s, http.StatusServiceUnavailable, s.members[0].get("/keys/"+key).Code)
		require.Equal(s, http.StatusServiceUnavailable, s.members[0].get("/keys").Code)
		require.Zero(s, s.forwarded.Load())
	})
}

func TestUnreachableAddressIsReportedAtStartup(t *testing.T) {
	withQueryService(t, 1, func(s *queryService) {
		s.Start(false, persistence.Address("0.0.0.0:8080"), persistence.Logger(s.log.Logger())).Own()
		s.log.Await("WARN", "cannot reach", "0.0.0.0:8080")
	})
}

func TestPagesListEveryKey(t *testing.T) {
	withQueryService(t, 4, func(s *queryService) {
		keys := []string{"text", "a b&c", "\ufffd", "\xff", "\xfe", "-base64-_w", "-base64-!"}
		random := rand.NewChaCha8([32]byte{})
		for range 30 {
			key := make([]byte, 4)
			_, _ = random.Read(key)
			keys = append(keys, string(key))
		}
		slices.Sort(keys)
		s.restart(2)
		s.send(s.Input, persistence.Murmur2, keys...)
		for _, limit := range []int{1, 5, 100} {
			var listed []string
			for i, after := 0, ""; i == 0 || after != "" && i <= len(keys); i++ {
				w := s.members[i%2].get(fmt.Sprintf("/keys?limit=%d&after=%s", limit, url.QueryEscape(after)))
				require.Equal(s, http.StatusOK, w.Code, w.Body)
				var page struct {
					States []struct {
						Key    string
						Binary []byte `json:"key_base64"`
					}
					Next string
				}
				require.NoError(s, json.Unmarshal(w.Body.Bytes(), &page))
				for _, state := range page.States {
					if state.Binary != nil {
						state.Key = string(state.Binary)
					}
					listed = append(listed, state.Key)
				}
				after = page.Next
			}
			require.Equal(s, keys, listed)
		}
	})
}
