package answers_test

import (
	"context"
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/url"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/flow/answers"
	"github.com/kafkafence/persistence/persistencetest"
)

var (
	words     = flow.NewMap[string]("words", flow.JSON[int](1))
	positions = flow.NewMap[int32]("positions", flow.JSON[string](1))
)

// wordSpec stores the comma-separated words of an event by word, and by position from -1 on.
func wordSpec() flow.Spec[int] {
	return flow.Spec[int]{Collections: []flow.Collection{words, positions}, Fold: func(_ context.Context, k *flow.Key[int], e *kgo.Record) error {
		if k.State++; len(e.Value) == 0 {
			return nil
		}
		for i, word := range strings.Split(string(e.Value), ",") {
			words.Of(k).Put(word, i)
			positions.Of(k).Put(int32(i-1), strings.ToValidUTF8(word, "?"))
		}
		return nil
	}}
}

// withWords runs two members with spec, which have folded the events.
func withWords(t *testing.T, spec flow.Spec[int], events []*kgo.Record, test func(h *hosts), opts ...persistence.Option) {
	persistencetest.Bubble(t, 4, func(c *persistencetest.Cluster) {
		h := newHosts()
		h.spec, h.more = spec, opts
		a, b := h.start(c, "a:80"), h.start(c, "b:80")
		h.awaitServing(c, 2)
		c.Produce(events...)
		c.Settle(a, b)
		test(h)
		require.NoError(t, a.Stop())
		require.NoError(t, b.Stop())
	})
}

func eventsOfKeys(n int, value string) (events []*kgo.Record) {
	for i := range n {
		events = append(events, &kgo.Record{Key: fmt.Append(nil, "k", i), Value: []byte(value)})
	}
	return events
}

func TestAnyMemberServesEntries(t *testing.T) {
	custom := wordSpec()
	custom.Key = func(e *kgo.Record) []byte { return append([]byte("x"), e.Key...) }
	for prefix, spec := range map[string]flow.Spec[int]{"": wordSpec(), "x": custom} {
		withWords(t, spec, append(eventsOfKeys(8, "b,a/z"), &kgo.Record{Key: []byte("empty")}), func(h *hosts) {
			for _, host := range []string{"a:80", "b:80"} {
				expect := func(path string, status int, body string) *httptest.ResponseRecorder {
					t.Helper()
					w := h.get(host, prefix+path)
					require.Equal(t, []any{status, body}, []any{w.Code, strings.TrimSpace(w.Body.String())}, "%s at %s", prefix+path, host)
					return w
				}
				for i := range 8 {
					key := fmt.Sprint("k", i)
					w := expect(key+"/words/a%2Fz", 200, "1")
					require.Equal(t, "application/json", w.Header().Get("Content-Type"))
					require.NotEmpty(t, w.Header().Get("Persistence-Offset"))
					expect(key+"/positions/-1", 200, `"b"`)
					expect(key+"/words/c", 404, fmt.Sprintf(`key %q has no entry "c"`, prefix+key))
					expect(key+"/positions?limit=1", 200, `{"entries":[{"subkey":"-1","value":"b"}],"next":"-1"}`)
					expect(key+"/positions?limit=1&after=-1", 200, `{"entries":[{"subkey":"0","value":"a/z"}]}`)
				}
				expect("empty/words", 200, `{"entries":[]}`)
				expect("absent/words", 404, fmt.Sprintf("key %q has no state", prefix+"absent"))
				expect("k0/positions/2147483648", 400, `subkey "2147483648": must be a decimal int32`)
				expect("k0/positions?after=b", 400, `subkey "b": must be a decimal int32`)
				expect("k0/words?limit=1001", 400, "limit=1001: must be between 1 and 1000")
			}
		})
	}
}

func TestEntriesOfMisplacedKeysAreFound(t *testing.T) {
	withWords(t, wordSpec(), eventsOfKeys(20, "a"), func(h *hosts) {
		for _, host := range []string{"a:80", "b:80"} {
			for i := range 20 {
				w := h.get(host, fmt.Sprint("k", i, "/words/a"))
				require.Equal(t, http.StatusOK, w.Code, w.Body)
				w = h.get(host, fmt.Sprint("k", i, "/words/b"))
				require.Equal(t, http.StatusNotFound, w.Code, w.Body)
			}
		}
	}, persistence.InputPartitioner(persistence.CRC32))
}

func TestPagesOfEntriesCoverEverySubkeyOnce(t *testing.T) {
	odd := []string{"", "-base64-", "-base64-YQ", "a&b", "\xff"}
	var many []string
	for i := range 300 {
		many = append(many, fmt.Sprintf("%03d", i))
	}
	events := []*kgo.Record{{Key: []byte("odd"), Value: []byte(strings.Join(odd, ","))}, {Key: []byte("many"), Value: []byte(strings.Join(many, ","))}}
	withWords(t, wordSpec(), events, func(h *hosts) {
		for _, test := range []struct {
			key   string
			limit int
			want  []string
		}{{"odd", 1, odd}, {"many", 127, many}, {"many", 128, many}, {"many", 300, many}} {
			for _, host := range []string{"a:80", "b:80"} {
				after := ""
				for want := range slices.Chunk(test.want, test.limit) {
					w := h.get(host, fmt.Sprintf("%s/words?limit=%d&after=%s", test.key, test.limit, url.QueryEscape(after)))
					require.Equal(t, http.StatusOK, w.Code, w.Body)
					var page struct {
						Entries []struct {
							Subkey string
							Binary []byte `json:"subkey_base64"`
						}
						Next string
					}
					require.NoError(t, json.Unmarshal(w.Body.Bytes(), &page))
					var got []string
					for _, e := range page.Entries {
						if e.Binary != nil {
							e.Subkey = string(e.Binary)
						}
						got = append(got, e.Subkey)
					}
					require.Equal(t, want, got)
					after = page.Next
				}
				require.Empty(t, after)
			}
		}
	})
}

func TestAMemberWithoutTheEntriesRouteDoesNotMakeAnEntryAbsent(t *testing.T) {
	withWords(t, wordSpec(), eventsOfKeys(20, "a"), func(h *hosts) {
		stateRoute := http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { // as for the pattern /counts/{key...}
			w.Header().Set("Persistence-Partition", "0")
			w.WriteHeader(http.StatusNotFound)
		})
		for _, other := range []http.Handler{http.NewServeMux(), stateRoute} {
			h.mu.Lock()
			h.of["b:80"] = other
			h.mu.Unlock()
			forwarded := 0
			for i := range 20 {
				if w := h.get("a:80", fmt.Sprint("k", i, "/words/a")); w.Code != http.StatusOK {
					require.Equal(t, http.StatusBadGateway, w.Code)
					require.Contains(t, w.Body.String(), "register answers.Entries")
					forwarded++
				}
			}
			require.Positive(t, forwarded)
		}
	})
}

func TestHandlersCanBeMapKeys(t *testing.T) {
	h := new(answers.Handler[int])
	names := map[http.Handler]string{h.Pages(): "pages", answers.Entries(h, words): "entries"}
	require.Equal(t, "pages", names[h.Pages()])
	require.Equal(t, "entries", names[answers.Entries(h, words)])
}
