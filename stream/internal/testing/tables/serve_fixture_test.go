package tables

import (
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"net/http/httptest"
	"net/url"
	"slices"
	"sync"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/flow/answers"
	"github.com/kafkafence/persistence/stream"
	"github.com/kafkafence/persistence/stream/internal/testing/streamtest"
)

// This file runs members that serve tables, and connects their handlers in memory.

// servingGroup has the running members of a ServingJob, and is the network between them.
type servingGroup struct {
	*streamtest.Cluster
	mu    sync.Mutex
	hosts []*servingHost
}

type servingHost struct {
	*streamtest.Member
	address string
	tables  map[string]streamtest.TableAccess
	mux     *http.ServeMux
}

// serveOnTwo returns a group whose two members share the partitions.
func serveOnTwo(s *streamtest.Cluster, newJob func() *streamtest.ServingJob, opts ...persistence.Option) *servingGroup {
	s.Helper()
	g := &servingGroup{Cluster: s}
	g.join("a:80", newJob(), opts...)
	g.join("b:80", newJob(), opts...)
	g.awaitBalance()
	return g
}

func (g *servingGroup) join(address string, j *streamtest.ServingJob, opts ...persistence.Option) *servingHost {
	g.Helper()
	m := g.StartJob(j.Job, append(opts, persistence.Address(address))...)
	h := g.newHost(m.Member, j)
	h.Member = m
	h.address = address

	g.mu.Lock()
	defer g.mu.Unlock()
	g.hosts = append(g.hosts, h)
	return h
}

func (g *servingGroup) newHost(m *stream.Member, j *streamtest.ServingJob) *servingHost {
	h := &servingHost{tables: make(map[string]streamtest.TableAccess), mux: http.NewServeMux()}
	for name, on := range j.Tables {
		table := on(m, &http.Client{Transport: g})
		h.tables[name] = table
		h.mux.Handle("GET /"+name, table.Pages)
		h.mux.Handle("GET /"+name+"/{key}", table.Rows)
		h.mux.Handle("GET /"+name+"/{key}/windows", table.Windows)
	}
	return h
}

func (g *servingGroup) leave(h *servingHost) {
	g.Helper()
	h.Stop()

	g.mu.Lock()
	defer g.mu.Unlock()
	g.hosts = slices.DeleteFunc(slices.Clone(g.hosts), func(other *servingHost) bool { return other == h })
}

func (g *servingGroup) running() []*servingHost {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.hosts
}

// awaitBalance waits until each member serves its share of each step, and the others can locate it.
func (g *servingGroup) awaitBalance() {
	g.Helper()
	hosts := g.running()
	isUnowned := func(l persistence.Location) bool { return l.Address == "" }

	for _, h := range hosts {
		h.AwaitReady()
		for _, step := range h.Steps() {
			g.Await("a share of step "+step.Name, func() bool {
				health := step.Module.Health()
				return health.Ready() == nil && len(health.Partitions) == int(g.Partitions)/len(hosts)
			})
		}
	}
	for _, step := range hosts[0].Steps() {
		g.Await("the owners of step "+step.Name, func() bool {
			locations, err := step.Module.Locations(g.Ctx)
			return err == nil && !slices.ContainsFunc(locations, isUnowned)
		})
	}
}

func (g *servingGroup) catchUp() {
	g.Helper()
	require.NoError(g, g.running()[0].CatchUp(g.Ctx))
}

// RoundTrip implements http.RoundTripper.
func (g *servingGroup) RoundTrip(r *http.Request) (*http.Response, error) {
	for _, h := range g.running() {
		if h.address == r.URL.Host {
			w := httptest.NewRecorder()
			h.mux.ServeHTTP(w, r.Clone(r.Context()))
			return w.Result(), nil
		}
	}
	return nil, errors.New("no such host")
}

func (h *servingHost) request(uri string) *httptest.ResponseRecorder {
	w := httptest.NewRecorder()
	h.mux.ServeHTTP(w, httptest.NewRequest(http.MethodGet, uri, nil))
	return w
}

func (h *servingHost) page(table, after string, limit int) answers.Page {
	h.Cluster.Helper()
	return h.pageAt(fmt.Sprintf("/%s?limit=%d&after=%s", table, limit, url.QueryEscape(after)))
}

func (h *servingHost) pageAt(uri string) (p answers.Page) {
	h.Cluster.Helper()
	w := h.request(uri)
	require.Equal(h.Cluster, http.StatusOK, w.Code, "%s", w.Body)
	require.NoError(h.Cluster, json.Unmarshal(w.Body.Bytes(), &p))
	return p
}

// list returns the rows of all pages.
func (h *servingHost) list(table string, limit int) (all []answers.State) {
	h.Cluster.Helper()
	for after := ""; ; {
		p := h.page(table, after, limit)
		all = append(all, p.States...)
		if p.Next == "" {
			return all
		}

		require.Len(h.Cluster, p.States, limit)
		require.NotEqual(h.Cluster, after, p.Next)
		after = p.Next
	}
}

// requirePages checks that the pages of each member have exactly the given rows.
func (g *servingGroup) requirePages(table string, limit int, want map[string]string) {
	g.Helper()
	for _, h := range g.running() {
		listed := h.list(table, limit)
		got := make(map[string]string)
		for _, s := range listed {
			got[pageKey(s)] = string(s.State)
		}

		require.Equal(g, want, got, "the pages of %s", table)
		require.Len(g, listed, len(want), "the pages of %s", table)
	}
}

func pageKey(s answers.State) string {
	if s.BinaryKey != nil {
		return string(s.BinaryKey)
	}
	return s.Key
}

// requireResponses checks that each member responds with a row, or with 404 if want is "".
func (g *servingGroup) requireResponses(table, key, want string) {
	g.Helper()
	for _, h := range g.running() {
		uri := "/" + table + "/" + url.PathEscape(key)
		w := h.request(uri)
		if want == "" {
			require.Equal(g, http.StatusNotFound, w.Code, "%s%s: %s", h.address, uri, w.Body)
			require.Contains(g, w.Body.String(), "has no state")
			continue
		}

		require.Equal(g, http.StatusOK, w.Code, "%s%s: %s", h.address, uri, w.Body)
		require.Equal(g, want, w.Body.String(), "%s%s", h.address, uri)
	}
}

// requireGet checks that exactly one member's Get answers for a key. It returns that member and the key's partition.
func (g *servingGroup) requireGet(table string, key any, want string) (owner *servingHost, partition int32) {
	g.Helper()
	for _, h := range g.running() {
		row, p, err := h.tables[table].Get(g.Ctx, key)
		if errors.Is(err, flow.ErrElsewhere) {
			continue
		}

		require.NoError(g, err)
		require.Equal(g, want, row, "key %q of %s", key, table)
		require.Nil(g, owner, "two members answer for key %q of %s", key, table)
		owner, partition = h, p
	}

	require.NotNil(g, owner, "no member answers for key %q of %s", key, table)
	return owner, partition
}

// requireLocatedGet is like requireGet, and checks that each member's Locate names the one that answers.
func (g *servingGroup) requireLocatedGet(table string, key any, want string) {
	g.Helper()
	owner, partition := g.requireGet(table, key, want)
	for _, h := range g.running() {
		location, err := h.tables[table].Locate(g.Ctx, key)
		require.NoError(g, err)
		require.Equal(g, partition, location.Partition, "key %v of %s", key, table)
		require.Equal(g, owner.address, location.Address)
		require.Equal(g, h == owner, location.Here)
	}
}
