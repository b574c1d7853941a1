package answers_test

import (
	"encoding/json"
	"fmt"
	"maps"
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"net/url"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow/answers"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/persistencetest"
)

func request(h http.Handler, uri string) *httptest.ResponseRecorder {
	w := httptest.NewRecorder()
	h.ServeHTTP(w, httptest.NewRequest(http.MethodGet, uri, nil))
	return w
}

// listPages returns the states of all pages of /counts, with their binary keys in Key.
func listPages(t *testing.T, h http.Handler, prefix string, limit int) (all []answers.State) {
	t.Helper()
	for after := ""; ; {
		w := request(h, fmt.Sprintf("/counts?limit=%d&prefix=%s&after=%s", limit, url.QueryEscape(prefix), url.QueryEscape(after)))
		require.Equal(t, http.StatusOK, w.Code, w.Body)
		var p answers.Page
		require.NoError(t, json.Unmarshal(w.Body.Bytes(), &p))

		for i, s := range p.States {
			require.True(t, i < limit || s.Key == p.States[limit-1].Key, "only the last key's states may exceed the limit")
			if s.BinaryKey != nil {
				s.Key = string(s.BinaryKey)
			}
			all = append(all, s)
		}
		if p.Next == "" {
			return all
		}
		require.NotEqual(t, after, p.Next)
		after = p.Next
	}
}

// randomKey returns keys that often begin with each other, and lie at the edges of each other's ranges.
func randomKey(rng *rand.Rand, parts int) (key string) {
	for range parts {
		key += []string{"a", "b", "\x00", "\xff", strings.Repeat("\xff", 20), "-base64-"}[rng.IntN(6)]
	}
	return key
}

func TestPagesWithAPrefixEqualASortedMap(t *testing.T) {
	for seed := range faketest.Seeds(5) {
		withTwoMembers(t, func(c *persistencetest.Cluster, h *hosts, a, b *persistencetest.Member) {
			rng := rand.New(rand.NewPCG(seed, 1))
			model := make(map[string]int)
			for range 150 {
				event := &kgo.Record{Key: []byte(randomKey(rng, 1+rng.IntN(3))), Value: []byte("1")}
				model[string(event.Key)]++
				if rng.IntN(5) == 0 {
					event.Value = nil
					delete(model, string(event.Key))
				}
				c.Produce(event)
			}
			c.Settle(a, b)

			for range 80 {
				prefix, limit := randomKey(rng, rng.IntN(3)), 1+rng.IntN(12)
				var want, got []string
				for _, key := range slices.Sorted(maps.Keys(model)) {
					if strings.HasPrefix(key, prefix) {
						want = append(want, fmt.Sprintf("%q=%d", key, model[key]))
					}
				}
				for _, s := range listPages(t, h.of["a:80"], prefix, limit) {
					got = append(got, fmt.Sprintf("%q=%s", s.Key, s.State))
				}
				require.Equal(t, want, got, "seed %d, prefix %q, limit %d", seed, prefix, limit)
			}
		})
	}
}

func TestAListingEndsWithItsPrefix(t *testing.T) {
	withTwoMembers(t, func(c *persistencetest.Cluster, h *hosts, a, b *persistencetest.Member) {
		for i := range 90 {
			c.Produce(&kgo.Record{Key: fmt.Appendf(nil, "k%02d", i), Value: []byte("1")})
		}
		c.Settle(a, b)

		require.Len(t, listPages(t, h.of["a:80"], "k4", 4), 10)
		require.Len(t, h.asked, 3)
		require.NotEmpty(t, h.asked[0].Header.Get("Persistence-Prefix"))
	})
}
