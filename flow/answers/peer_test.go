package answers

import (
	"net/http"
	"net/http/httptest"
	"net/url"
	"testing"

	"github.com/stretchr/testify/require"
)

// HTTP_PROXY is read only once, and exempts loopback addresses, so the test sets the proxy of the default transport instead.
func TestAForwardedRequestPassesNoProxy(t *testing.T) {
	member := httptest.NewServer(http.NotFoundHandler())
	defer member.Close()
	proxy := httptest.NewServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) { t.Error("the proxy has received the request") }))
	defer proxy.Close()

	proxyURL, err := url.Parse(proxy.URL)
	require.NoError(t, err)
	original := http.DefaultTransport
	http.DefaultTransport = &http.Transport{Proxy: http.ProxyURL(proxyURL)}
	defer func() { http.DefaultTransport = original }()

	for _, client := range []*http.Client{nil, {}} {
		h := &handler{client: client}
		answer, err := h.roundTrip(t.Context(), httptest.NewRequest(http.MethodGet, "/", nil), member.URL, peerRequest{method: http.MethodGet, uri: "/"})
		require.NoError(t, err)
		require.Equal(t, http.StatusNotFound, answer.status)
	}
}
