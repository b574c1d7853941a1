package releases

import (
	"context"
	"fmt"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow/answers"
	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/stream"
)

// This file queries a job's tables while a member of the previous release that does not serve them is in the group.

// totalsTables are the steps of the program "totals". The first reads a link, and the second its source.
var totalsTables = []string{"linked", "direct"}

func TestQueriesBesideAMemberThatServesNoTables(t *testing.T) {
	tier.Nightly(t)
	t.Parallel()
	old := previousRelease.member(t)
	d := newDeploymentOn(t, startKafka(t), "totals")
	for _, table := range totalsTables {
		d.CreateTopic(table, 1, nil)
	}

	earlier := d.start(old)
	for _, key := range keys {
		partition := int32(persistence.Murmur2([]byte(key), partitions))
		event := &kgo.Record{Topic: d.Input, Partition: partition, Key: []byte(key), Value: []byte("7")}
		require.NoError(d, d.Admin.ProduceSync(d.Ctx, event).FirstErr())
	}
	earlier.awaitServing(partitions)

	// The earlier member has no address at first, and then one at which it serves something else.
	current := d.serveTotals()
	current.requireOwnKeysOnly(earlier, http.StatusServiceUnavailable)
	earlier.stop()
	current.requireAllKeys()

	otherRoutes := httptest.NewServer(http.NotFoundHandler())
	defer otherRoutes.Close()
	earlier = d.start(old, "-address", otherRoutes.Listener.Addr().String())
	current.requireOwnKeysOnly(earlier, http.StatusBadGateway)
	earlier.stop()
	current.requireAllKeys()
}

// totalsServer is a member of the program "totals" in this process, which serves its tables.
type totalsServer struct {
	*stream.Member
	d      *deployment
	routes *http.ServeMux
}

// serveTotals starts the job of testdata/frozen/totals.go, with Serve added.
func (d *deployment) serveTotals() *totalsServer {
	job := stream.NewJob("job", stream.Config{})
	numbers := stream.From(job, d.Input, stream.Source[int64]{})
	add := func(sum int64, e stream.Event[int64]) (int64, error) { return sum + e.Value, nil }
	served := make(map[string]stream.ServedTable[string, int64])
	for i, keyed := range []stream.Keyed[string, int64]{stream.ByDecodedKey[string](numbers, nil), stream.ByRecordKey(numbers)} {
		name := totalsTables[i]
		totals := stream.Total(name, keyed, add)
		totals.ToTopic(name)
		served[name] = totals.Serve()
	}

	routes := http.NewServeMux()
	server := httptest.NewServer(routes)
	d.Cleanup(server.Close)

	m, err := job.NewMember(
		persistence.Kafka(kgo.SeedBrokers(d.Brokers...), kgo.HeartbeatInterval(200*time.Millisecond), kgo.FetchMaxWait(100*time.Millisecond)),
		persistence.Address(server.Listener.Addr().String()),
		persistence.Logger(slog.New(slog.NewTextHandler(d.Output(), nil))),
	)
	require.NoError(d, err)
	for name, table := range served {
		handler := &answers.Handler[int64]{Table: table.On(m)}
		routes.Handle("GET /"+name+"/{key}", handler)
		routes.Handle("GET /"+name, handler.Pages())
	}

	ended := make(chan error, 1)
	go func() { ended <- m.Run(context.Background()) }()
	d.Cleanup(func() {
		require.NoError(d, m.Close())
		require.NoError(d, <-ended)
	})
	return &totalsServer{m, d, routes}
}

func (s *totalsServer) get(path string) *httptest.ResponseRecorder {
	w := httptest.NewRecorder()
	s.routes.ServeHTTP(w, httptest.NewRequest(http.MethodGet, path, nil))
	return w
}

// awaitStatus waits until a path has a status. Until then, a query may only be refused, or have the right answer.
func (s *totalsServer) awaitStatus(path string, want int) {
	s.d.Helper()
	s.d.await(fmt.Sprint(path, " has the status ", want), func() bool {
		w := s.get(path)
		require.Contains(s.d, []int{http.StatusOK, http.StatusBadGateway, http.StatusServiceUnavailable}, w.Code, "%s: %s", path, w.Body)
		return w.Code == want
	})
}

// requireOwnKeysOnly checks that the server answers for the keys of its partitions, and refuses those of the other member.
func (s *totalsServer) requireOwnKeysOnly(other *member, refusal int) {
	s.d.Helper()
	other.awaitServing(1)
	s.d.await("the server has one partition of each step", func() bool { return s.hasPartitions(1) })
	require.NoError(s.d, s.CatchUp(s.d.Ctx))

	for _, step := range sealed.Open(s.Member).Steps() {
		if !slices.Contains(totalsTables, step.Name) {
			continue
		}

		own := int(step.Module.Health().Partitions[0].Partition)
		for _, key := range keys {
			if persistence.Murmur2([]byte(key), partitions) == own {
				s.requireRow(step.Name, key)
			} else {
				s.awaitStatus("/"+step.Name+"/"+key, refusal)
			}
		}
		s.awaitStatus("/"+step.Name, refusal)
	}
}

func (s *totalsServer) hasPartitions(n int) bool {
	return !slices.ContainsFunc(s.Health().Steps, func(step stream.StepHealth) bool {
		health := step.Health
		return health.Ready() != nil || len(health.Partitions) != n
	})
}

// requireAllKeys checks that the server comes to answer for each key.
func (s *totalsServer) requireAllKeys() {
	s.d.Helper()
	for _, table := range totalsTables {
		for _, key := range keys {
			s.requireRow(table, key)
		}

		s.awaitStatus("/"+table, http.StatusOK)
		require.Equal(s.d, len(keys), strings.Count(s.get("/"+table).Body.String(), `"state":7`))
		require.Equal(s.d, http.StatusNotFound, s.get("/"+table+"/nobody").Code)
	}
}

func (s *totalsServer) requireRow(table, key string) {
	s.d.Helper()
	path := "/" + table + "/" + key
	s.awaitStatus(path, http.StatusOK)
	require.Equal(s.d, "7", s.get(path).Body.String())
}
