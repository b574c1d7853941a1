package answers_test

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"go.uber.org/goleak"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/flow/answers"
	"github.com/kafkafence/persistence/persistencetest"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// hosts maps addresses to the members' handlers, in place of a network.
type hosts struct {
	mu      sync.Mutex
	of      map[string]http.Handler
	modules map[string]*persistence.Module
	asked   []*http.Request
	spec    flow.Spec[int] // overrides the defaults of the flows
	more    []persistence.Option

	trustsNetwork bool
}

func newHosts() *hosts {
	return &hosts{of: make(map[string]http.Handler), modules: make(map[string]*persistence.Module), trustsNetwork: true}
}

// withTwoMembers runs test with members at a:80 and b:80, and then stops them.
func withTwoMembers(t *testing.T, test func(c *persistencetest.Cluster, h *hosts, a, b *persistencetest.Member)) {
	t.Helper()
	persistencetest.Bubble(t, 4, func(c *persistencetest.Cluster) {
		h := newHosts()
		a, b := h.start(c, "a:80"), h.start(c, "b:80")
		h.awaitServing(c, 2)
		test(c, h, a, b)
		require.NoError(t, a.Stop())
		require.NoError(t, b.Stop())
	})
}

// start runs a member that counts each key's events, and deletes the key on an event without a value.
func (h *hosts) start(c *persistencetest.Cluster, name string) *persistencetest.Member {
	return c.Start(func(ctx context.Context, opts ...persistence.Option) error {
		m, err := persistence.New(append(append(opts, persistence.Address(name)), h.more...)...)
		if err != nil {
			return err
		}
		defer m.Close(context.Background())
		spec := h.spec
		if spec.Codec = flow.JSON[int](1); spec.Fold == nil {
			spec.Fold = func(_ context.Context, k *flow.Key[int], e *kgo.Record) error {
				if k.State++; e.Value == nil {
					k.Delete()
				}
				return nil
			}
		}
		f, err := flow.New(spec)
		if err != nil {
			return err
		}
		handler := &answers.Handler[int]{Flow: f, Module: m, Client: &http.Client{Transport: h}, Forward: []string{"Authorization"}, TrustsNetwork: h.trustsNetwork}
		mux := http.NewServeMux()
		mux.Handle("/counts/{key...}", handler)
		mux.Handle("GET /counts", handler.Pages())
		for _, suffix := range []string{"", "/{subkey...}"} {
			mux.Handle("/counts/{key}/words"+suffix, answers.Entries(handler, words))
			mux.Handle("/counts/{key}/positions"+suffix, answers.Entries(handler, positions))
		}
		h.mu.Lock()
		h.of[name], h.modules[name] = mux, m
		h.mu.Unlock()
		return f.Run(ctx, m)
	})
}

// serve starts a member that runs the handler's flow.
func serve[S any](c *persistencetest.Cluster, h *answers.Handler[S]) *persistencetest.Member {
	return c.Start(func(ctx context.Context, opts ...persistence.Option) error {
		m, err := persistence.New(opts...)
		if err != nil {
			return err
		}
		defer m.Close(context.Background())
		h.Module = m
		return h.Flow.Run(ctx, m)
	})
}

// awaitServing waits until the given number of members have two partitions each.
func (h *hosts) awaitServing(c *persistencetest.Cluster, members int) {
	c.Eventually("each member has two partitions", func() bool {
		h.mu.Lock()
		defer h.mu.Unlock()
		for _, m := range h.modules {
			if health := m.Health(); health.Ready() != nil || len(health.Partitions) != 2 {
				return false
			}
		}
		return len(h.modules) == members
	})
}

func (h *hosts) RoundTrip(r *http.Request) (*http.Response, error) {
	h.mu.Lock()
	h.asked = append(h.asked, r)
	to := h.of[r.URL.Host]
	h.mu.Unlock()
	if to == nil {
		return nil, errors.New("no such host")
	}
	w := httptest.NewRecorder()
	to.ServeHTTP(w, r)
	return w.Result(), nil
}

func (h *hosts) get(host, key string, headers ...string) *httptest.ResponseRecorder {
	r := httptest.NewRequest(http.MethodGet, "/counts/"+key, nil)
	for _, name := range headers {
		r.Header.Set(name, "secret")
	}
	w := httptest.NewRecorder()
	h.mu.Lock()
	to := h.of[host]
	h.mu.Unlock()
	to.ServeHTTP(w, r)
	return w
}

func TestAnyMemberAnswersForEachKey(t *testing.T) {
	persistencetest.Bubble(t, 4, func(c *persistencetest.Cluster) {
		net := newHosts()
		modules := net.modules
		a, b := net.start(c, "a:80"), net.start(c, "b:80")
		for i := range 20 {
			c.Produce(&kgo.Record{Key: fmt.Append(nil, "k", i), Value: []byte("1")})
		}
		net.awaitServing(c, 2)
		c.Settle(a, b)
		for host := range modules {
			for i := range 20 {
				w := net.get(host, fmt.Sprint("k", i), "Authorization", "Cookie")
				require.Equal(t, http.StatusOK, w.Code, w.Body)
				require.Equal(t, "1", w.Body.String())
				require.Equal(t, "application/json", w.Header().Get("Content-Type"))
				require.NotEmpty(t, w.Header().Get("Persistence-Offset"))
			}
			w := net.get(host, "nobody")
			require.Equal(t, http.StatusNotFound, w.Code, w.Body)
		}
		require.NotEmpty(t, net.asked)
		for _, r := range net.asked {
			require.Empty(t, r.Header.Get("Cookie"), "only the listed headers are forwarded")
			if r.URL.Path != "/counts/nobody" {
				require.Equal(t, "secret", r.Header.Get("Authorization"))
			}
		}

		// A member is unreachable, and its partitions are not reassigned yet.
		net.mu.Lock()
		gone := net.of["b:80"]
		delete(net.of, "b:80")
		net.mu.Unlock()
		codes := make(map[int]int)
		for i := range 20 {
			codes[net.get("a:80", fmt.Sprint("k", i)).Code]++
		}
		require.Len(t, codes, 2)
		require.Positive(t, codes[http.StatusBadGateway])
		require.NoError(t, b.Stop())
		w := httptest.NewRecorder()
		r := httptest.NewRequest(http.MethodGet, "/counts/k1", nil)
		r.Header.Set("Persistence-Forwarded", "1")
		gone.ServeHTTP(w, r)
		require.Equal(t, http.StatusServiceUnavailable, w.Code, "a forwarded request for a partition that the member no longer owns")
		require.Equal(t, "1", w.Header().Get("Retry-After"))
		c.Eventually("the remaining member owns all partitions", func() bool {
			return len(modules["a:80"].Health().Partitions) == 4 && modules["a:80"].Health().Ready() == nil
		})
		for i := range 20 {
			require.Equal(t, http.StatusOK, net.get("a:80", fmt.Sprint("k", i)).Code)
		}
		require.NoError(t, a.Stop())
	})
}

// A key that differs from the record key can be in any partition, regardless of its hash.
func TestTheDocumentedRouteServesKeysThatLookLikePaths(t *testing.T) {
	escaped := map[string]string{"/": "%2F", "//": "%2F%2F", "a/": "a%2F", "a/words": "a%2Fwords", ".": "%2E", "..": "%2E%2E"}
	persistencetest.Bubble(t, 4, func(c *persistencetest.Cluster) {
		net := newHosts()
		a, b := net.start(c, "a:80"), net.start(c, "b:80")
		for key := range escaped {
			c.Produce(&kgo.Record{Key: []byte(key), Value: []byte("1")})
		}
		net.awaitServing(c, 2)
		c.Settle(a, b)

		for host := range net.modules {
			for key, path := range escaped {
				require.Equal(t, "1", net.get(host, path).Body.String(), key)
			}
		}
	})
}

func TestAnyMemberAnswersForDerivedKeys(t *testing.T) {
	persistencetest.Bubble(t, 4, func(c *persistencetest.Cluster) {
		net := newHosts()
		net.spec.Key = func(e *kgo.Record) []byte { return append([]byte("own-"), e.Key...) }
		a := net.start(c, "a:80")
		for i := range 20 {
			c.Produce(&kgo.Record{Key: fmt.Append(nil, "k", i), Value: []byte("1")})
		}
		c.Settle(a)
		unknown := func(hosts ...string) {
			for _, host := range hosts {
				for i := range 20 {
					w := net.get(host, fmt.Sprint("nobody", i))
					require.Equal(t, http.StatusNotFound, w.Code, w.Body)
				}
			}
		}
		unknown("a:80")
		require.Empty(t, net.asked, "there is no other member to ask")

		b := net.start(c, "b:80")
		net.awaitServing(c, 2)
		unknown("a:80", "b:80")
		for _, host := range []string{"a:80", "b:80"} {
			for i := range 20 {
				w := net.get(host, fmt.Sprint("own-k", i))
				require.Equal(t, http.StatusOK, w.Code, w.Body)
				require.Equal(t, "1", w.Body.String())
			}
		}

		// A member that does not answer may have the key.
		net.mu.Lock()
		delete(net.of, "b:80")
		net.mu.Unlock()
		for i := range 20 {
			require.Equal(t, http.StatusBadGateway, net.get("a:80", fmt.Sprint("nobody", i)).Code)
		}
		require.NoError(t, b.Stop())
		require.NoError(t, a.Stop())
	})
}

func TestPagesHaveAllStatesOfAllMembers(t *testing.T) {
	persistencetest.Bubble(t, 6, func(c *persistencetest.Cluster) {
		net := newHosts()
		idle, err := persistence.New(persistence.Kafka(append(c.Kafka(), kgo.ConsumerGroup("g"), kgo.ConsumeTopics("in"))...), persistence.SnapshotTopic("s"), persistence.TransactionalIDPrefix("p"))
		require.NoError(t, err)
		nobody, err := flow.New(flow.Spec[int]{Codec: flow.JSON[int](1), Fold: func(context.Context, *flow.Key[int], *kgo.Record) error { return nil }})
		require.NoError(t, err)
		early := httptest.NewRecorder()
		(&answers.Handler[int]{Flow: nobody, Module: idle}).Pages().ServeHTTP(early, httptest.NewRequest(http.MethodGet, "/counts", nil))
		require.Equal(t, http.StatusServiceUnavailable, early.Code, early.Body)
		require.NoError(t, idle.Close(context.Background()))

		members := []*persistencetest.Member{net.start(c, "a:80"), net.start(c, "b:80"), net.start(c, "c:80")}
		var want []string
		for i := range 300 {
			key := fmt.Sprintf("k%03d", i)
			c.Produce(&kgo.Record{Key: []byte(key), Value: []byte("1")})
			if i%5 == 0 {
				c.Produce(&kgo.Record{Key: []byte(key)})
			} else {
				want = append(want, key)
			}
		}
		net.awaitServing(c, 3)
		c.Settle(members...)
		get := func(host, query string) *httptest.ResponseRecorder {
			w := httptest.NewRecorder()
			net.of[host].ServeHTTP(w, httptest.NewRequest(http.MethodGet, "/counts?"+query, nil))
			return w
		}
		for host, limit := range map[string]int{"a:80": 7, "b:80": 100, "c:80": 1000} {
			var got []string
			for after := ""; ; {
				w := get(host, fmt.Sprintf("limit=%d&after=%s", limit, after))
				require.Equal(t, http.StatusOK, w.Code, w.Body)
				var p answers.Page
				require.NoError(t, json.Unmarshal(w.Body.Bytes(), &p))
				require.LessOrEqual(t, len(p.States), limit)
				for _, s := range p.States {
					got = append(got, s.Key)
					require.Equal(t, "1", string(s.State))
				}
				if after = p.Next; after == "" {
					break
				}
			}
			require.Equal(t, want, got)
		}
		require.Equal(t, http.StatusBadRequest, get("a:80", "limit=0").Code)
		require.Equal(t, http.StatusBadRequest, get("a:80", "limit=many").Code)
		for _, query := range []string{"after=50%", "after=a;b"} { // otherwise a client would get the first page forever
			require.Equal(t, http.StatusBadRequest, get("a:80", query).Code, query)
		}
		delete(net.of, "b:80")
		require.Equal(t, http.StatusBadGateway, get("a:80", "").Code)
		for _, m := range members {
			require.NoError(t, m.Stop())
		}
		require.Equal(t, http.StatusServiceUnavailable, get("a:80", "").Code)
	})
}

// slowCommits delays each EndTxn request.
type slowCommits time.Duration

func (s slowCommits) OnBrokerWrite(_ kgo.BrokerMetadata, request int16, _ int, _, _ time.Duration, _ error) {
	if request == kmsg.EndTxn.Int16() {
		time.Sleep(time.Duration(s))
	}
}

// Reading one key can take as long as a transaction, but a page must not take one transaction per key.
func TestAPageIsFastWhileAllKeysChange(t *testing.T) {
	persistencetest.Bubble(t, 2, func(c *persistencetest.Cluster) {
		net := newHosts()
		net.more = []persistence.Option{persistence.Kafka(kgo.WithHooks(slowCommits(30 * time.Millisecond)))}
		change := func(k *flow.Key[int]) error {
			k.State++
			k.SetTimer("again", time.Now().Add(10*time.Millisecond))
			return nil
		}
		net.spec.Fold = func(_ context.Context, k *flow.Key[int], _ *kgo.Record) error { return change(k) }
		net.spec.Timer = func(_ context.Context, k *flow.Key[int], _ string) error { return change(k) }
		m := net.start(c, "a:80")
		for i := range 300 {
			c.Produce(&kgo.Record{Key: fmt.Append(nil, "k", i)})
		}
		c.Settle(m)
		w := httptest.NewRecorder()
		net.of["a:80"].ServeHTTP(w, httptest.NewRequest(http.MethodGet, "/counts?limit=300", nil))
		require.Equal(t, http.StatusOK, w.Code, w.Body)
		var p answers.Page
		require.NoError(t, json.Unmarshal(w.Body.Bytes(), &p))
		require.Len(t, p.States, 300)

		ctx, cancel := context.WithCancel(context.Background())
		cancel()
		w = httptest.NewRecorder()
		net.of["a:80"].ServeHTTP(w, httptest.NewRequest(http.MethodGet, "/counts/k1", nil).WithContext(ctx))
		require.Equal(t, http.StatusServiceUnavailable, w.Code, "a canceled request is not an internal error: %s", w.Body)
		require.NoError(t, m.Stop())
	})
}

// A page that ends at the size limit must not load many more states than it returns, however small the first ones
// are.
func TestAPageOfLargeStatesReadsFewExtraStates(t *testing.T) {
	persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
		var asked atomic.Int32 // each state that is read is encoded once
		f, err := flow.New(flow.Spec[[]byte]{
			Codec: flow.NewCodec("counted", 1, func(state []byte) ([]byte, error) { asked.Add(1); return bytes.Clone(state), nil },
				func(data []byte) ([]byte, error) { return data, nil }),
			Fold: func(_ context.Context, k *flow.Key[[]byte], e *kgo.Record) error { k.State = e.Value; return nil },
		})
		require.NoError(t, err)
		h := answers.Handler[[]byte]{Flow: f, Encode: func(state []byte) ([]byte, string, error) { return state, "application/json", nil }}
		m := serve(c, &h)
		const small = 300
		for i := range small {
			c.Produce(&kgo.Record{Key: fmt.Appendf(nil, "a%03d", i), Value: []byte("1")})
		}
		large := fmt.Appendf(nil, "%q", bytes.Repeat([]byte("x"), 100<<10))
		for i := range 150 {
			c.Produce(&kgo.Record{Key: fmt.Appendf(nil, "k%03d", i), Value: large})
		}
		c.Settle(m)
		asked.Store(0)
		w := httptest.NewRecorder()
		h.Pages().ServeHTTP(w, httptest.NewRequest(http.MethodGet, "/?limit=1000", nil))
		require.Equal(t, http.StatusOK, w.Code)
		var p answers.Page
		require.NoError(t, json.Unmarshal(w.Body.Bytes(), &p))
		require.Len(t, p.States, small+82)
		require.Equal(t, "k081", p.Next)
		require.GreaterOrEqual(t, asked.Load(), int32(small+82))
		require.Less(t, asked.Load(), int32(small+100))
		require.NoError(t, m.Stop())
	})
}

func TestBadRequestsAreRefused(t *testing.T) {
	h := new(answers.Handler[int])
	w := httptest.NewRecorder()
	h.ServeHTTP(w, httptest.NewRequest(http.MethodPost, "/k", nil))
	require.Equal(t, http.StatusMethodNotAllowed, w.Code)
	w = httptest.NewRecorder()
	h.ServeHTTP(w, httptest.NewRequest(http.MethodGet, "/k", nil))
	require.Equal(t, http.StatusBadRequest, w.Code)
	require.Contains(t, w.Body.String(), "needs {key}")
}

// A permanent error is not reported as retriable, whichever member returns it.
func TestAnotherMembersFailureIsPassedOn(t *testing.T) {
	withTwoMembers(t, func(c *persistencetest.Cluster, h *hosts, a, b *persistencetest.Member) {
		h.of["b:80"] = http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			http.Error(w, "the state cannot be encoded", http.StatusInternalServerError)
		})
		w := httptest.NewRecorder()
		h.of["a:80"].ServeHTTP(w, httptest.NewRequest(http.MethodGet, "/counts", nil))
		require.Equal(t, http.StatusInternalServerError, w.Code, w.Body)
		require.Contains(t, w.Body.String(), "the state cannot be encoded")
		require.Empty(t, w.Header().Get("Retry-After"))
	})
}

// A partition that moves between the requests to two members is in both of their pages.
func TestAKeyServedByTwoMembersAppearsOnceOnAPage(t *testing.T) {
	withTwoMembers(t, func(c *persistencetest.Cluster, h *hosts, a, b *persistencetest.Member) {
		for i := range 20 {
			c.Produce(&kgo.Record{Key: fmt.Appendf(nil, "k%02d", i), Value: []byte("1")})
		}
		c.Settle(a, b)
		get := func(host string) (p answers.Page) {
			w := httptest.NewRecorder()
			h.of[host].ServeHTTP(w, httptest.NewRequest(http.MethodGet, "/counts", nil))
			require.Equal(t, http.StatusOK, w.Code, w.Body)
			require.NoError(t, json.Unmarshal(w.Body.Bytes(), &p))
			return p
		}
		all := get("b:80")
		for i := range all.States {
			all.States[i].State = json.RawMessage("2")
		}
		h.of["b:80"] = http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) {
			w.Header().Set("Persistence-Partitions", "0,1,2,3")
			_ = json.NewEncoder(w).Encode(all)
		})
		for _, later := range []int64{-1, 2} { // relative to the first member's offsets
			for i := range all.States {
				all.States[i].Offset += later
			}
			of := make(map[string]int)
			p := get("a:80")
			require.Len(t, p.States, 20)
			for i, s := range p.States {
				require.Equal(t, fmt.Sprintf("k%02d", i), s.Key)
				of[string(s.State)]++
			}
			require.Equal(t, later < 0, of["1"] > 0, "the state with the higher offset wins")
		}
	})
}

// The error is permanent, because a retry would read the same state.
func TestAnUndecodableOrNonJSONStateFailsItsPage(t *testing.T) {
	persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
		f, err := flow.New(flow.Spec[[]byte]{
			Codec: flow.NewCodec("picky", 1, func(state []byte) ([]byte, error) { return bytes.Clone(state), nil }, func(data []byte) ([]byte, error) {
				if string(data) == "bad" {
					return nil, errors.New("test failure")
				}
				return data, nil
			}),
			Fold: func(_ context.Context, k *flow.Key[[]byte], e *kgo.Record) error { k.State = e.Value; return nil },
		})
		require.NoError(t, err)
		h := answers.Handler[[]byte]{Flow: f, Encode: func(state []byte) ([]byte, string, error) { return state, "text/plain", nil }}
		m := serve(c, &h)
		for _, value := range []string{"no JSON", "bad"} {
			c.Produce(&kgo.Record{Key: []byte("k"), Value: []byte(value)})
			c.Settle(m)
			w := httptest.NewRecorder()
			h.Pages().ServeHTTP(w, httptest.NewRequest(http.MethodGet, "/", nil))
			require.Equal(t, http.StatusInternalServerError, w.Code, "%s: %s", value, w.Body)
			require.NotEmpty(t, w.Body.String())
			require.Empty(t, w.Header().Get("Retry-After"))
		}
		require.NoError(t, m.Stop())
	})
}

// Handler.Encode may return an empty body.
func TestAStateWithoutABodyIsNullOnAPage(t *testing.T) {
	persistencetest.Bubble(t, 1, func(c *persistencetest.Cluster) {
		f, err := flow.New(flow.Spec[[]byte]{Codec: flow.Bytes(), Fold: func(context.Context, *flow.Key[[]byte], *kgo.Record) error { return nil }})
		require.NoError(t, err)
		h := answers.Handler[[]byte]{Flow: f, Encode: func([]byte) ([]byte, string, error) { return nil, "application/json", nil }}
		m := serve(c, &h)
		c.Produce(&kgo.Record{Key: []byte("k")})
		c.Settle(m)
		w := httptest.NewRecorder()
		h.Pages().ServeHTTP(w, httptest.NewRequest(http.MethodGet, "/", nil))
		require.Equal(t, http.StatusOK, w.Code, w.Body)
		require.JSONEq(t, `{"states": [{"key": "k", "partition": 0, "offset": 1, "state": null}]}`, w.Body.String())
		require.NoError(t, m.Stop())
	})
}

// During the deployment that adds the handler, some members do not have it yet.
func TestA404FromAMemberWithoutTheHandlerIsNotAnAbsentKey(t *testing.T) {
	withTwoMembers(t, func(c *persistencetest.Cluster, h *hosts, a, b *persistencetest.Member) {
		for i := range 20 {
			c.Produce(&kgo.Record{Key: fmt.Append(nil, "k", i), Value: []byte("1")})
		}
		c.Settle(a, b)
		h.of["b:80"] = http.NotFoundHandler()
		codes := make(map[int]int)
		for i := range 20 {
			codes[h.get("a:80", fmt.Sprint("k", i)).Code]++
		}
		require.Len(t, codes, 2)
		require.Positive(t, codes[http.StatusOK])
		require.Positive(t, codes[http.StatusBadGateway], codes)
	})
}
