package answers_test

import (
	"net/http"
	"net/http/httptest"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/persistencetest"
)

func TestCredentialsAreForwardedOnlyOverTLS(t *testing.T) {
	for scheme, want := range map[string]int{"": http.StatusBadGateway, "http://": http.StatusBadGateway, "https://": http.StatusOK} {
		persistencetest.Bubble(t, 4, func(c *persistencetest.Cluster) {
			h := newHosts()
			h.trustsNetwork = false
			h.start(c, scheme+"a:80")
			h.start(c, scheme+"b:80")
			h.awaitServing(c, 2)
			h.of["b:80"] = h.of[scheme+"b:80"]

			list := func(header string) *httptest.ResponseRecorder {
				r := httptest.NewRequest(http.MethodGet, "/counts", nil)
				r.Header.Set(header, "secret")
				w := httptest.NewRecorder()
				h.of[scheme+"a:80"].ServeHTTP(w, r)
				return w
			}
			w := list("Authorization")
			require.Equal(t, want, w.Code, w.Body.String())
			if want != http.StatusOK {
				require.Contains(t, w.Body.String(), "use https:// in persistence.Address")
				require.Empty(t, h.asked)
			}
			require.Equal(t, http.StatusOK, list("Accept").Code)
		})
	}
}

func TestNoAnswerMayBeCached(t *testing.T) {
	withTwoMembers(t, func(_ *persistencetest.Cluster, h *hosts, _, _ *persistencetest.Member) {
		for _, path := range []string{"/counts/ann", "/counts/ann/words", "/counts"} {
			for _, member := range h.of {
				w := httptest.NewRecorder()
				member.ServeHTTP(w, httptest.NewRequest(http.MethodGet, path, nil))
				require.Equal(t, "no-store", w.Header().Get("Cache-Control"), path)
			}
		}
	})
}
