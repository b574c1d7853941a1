package answers_test

import (
	"context"
	"fmt"
	"net/http"
	"net/http/httptest"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow/answers"
	"github.com/kafkafence/persistence/persistencetest"
)

// startNamedState runs a member that stores the length of each record's value in a named state.
func (h *hosts) startNamedState(c *persistencetest.Cluster, name string) *persistencetest.Member {
	return c.Start(func(ctx context.Context, opts ...persistence.Option) error {
		m, err := persistence.New(append(append(opts, persistence.Address(name)), h.more...)...)
		if err != nil {
			return err
		}
		defer m.Close(context.Background())

		lengths := m.State[int]("length")
		handler := &answers.Handler[int]{State: lengths, Client: &http.Client{Transport: h}}
		h.mu.Lock()
		h.of[name], h.modules[name] = routes(handler, handler.Pages()), m
		h.mu.Unlock()

		return m.ProcessSequentially(ctx, func(r *kgo.Record) error { return lengths.Put(r, len(r.Value)) })
	})
}

func TestANamedStateIsRoutedByItsRecordKey(t *testing.T) {
	const keys = 12
	for name, partitioner := range map[string]func([]byte, int) int{"known": persistence.Murmur2, "unknown": persistence.AnyPartition} {
		t.Run(name+" partitioner", func(t *testing.T) {
			persistencetest.Bubble(t, 4, func(c *persistencetest.Cluster) {
				h := newHosts()
				h.more = []persistence.Option{persistence.InputPartitioner(partitioner)}
				a, b := h.startNamedState(c, "a:80"), h.startNamedState(c, "b:80")
				h.awaitServing(c, 2)
				for i := range keys {
					c.Produce(&kgo.Record{Key: fmt.Append(nil, "eu/", i), Value: make([]byte, i)})
				}
				c.Settle(a, b)

				for host := range h.modules {
					for i := range keys {
						w := h.get(host, fmt.Sprint("eu/", i))
						require.Equal(t, http.StatusOK, w.Code, w.Body)
						require.Equal(t, fmt.Sprint(i), w.Body.String())
						require.Equal(t, http.StatusNotFound, h.get(host, fmt.Sprint("us/", i)).Code)
					}
				}

				page := httptest.NewRecorder()
				h.of["a:80"].ServeHTTP(page, httptest.NewRequest(http.MethodGet, "/counts", nil))
				require.Contains(t, page.Body.String(), "cannot be listed")

				h.mu.Lock()
				delete(h.of, "b:80")
				h.mu.Unlock()
				for i := range keys {
					key := fmt.Sprint("eu/", i)
					isLocal := slices.Contains(h.partitionsOf("a:80"), int32(persistence.Murmur2([]byte(key), 4)))
					require.Equal(t, isLocal, h.get("a:80", key).Code == http.StatusOK, "%s, while the other member is unreachable", key)
				}
			})
		})
	}
}
