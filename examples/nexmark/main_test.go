package main

import (
	"bytes"
	"io"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"

	"github.com/kafkafence/persistence/examples/nexmark/queries"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

func TestAllQueriesAreExactThroughACrash(t *testing.T) {
	if testing.Short() {
		t.Skip("-short: runs all queries on a cluster")
	}
	var out bytes.Buffer
	status := example.Run(t.Context(), nil, &out, io.Discard)
	require.Zero(t, status, out.String())
	require.Regexp(t, `\nok: queries=23 events=5000 results=\d{5} lost=0 duplicated=0\n`, out.String())
}

func TestAuditDetectsWrongResults(t *testing.T) {
	events := queries.Generate(queries.Config{Seed: 1, Events: eventCount, Start: time.Unix(1e9, 0), Rate: rate})
	var results [][]string
	for _, q := range queries.All {
		results = append(results, q.Expected(events))
	}
	results[0] = results[0][1:]
	results[5] = append(results[5], results[5][0])
	results[22] = slices.Concat(results[22][1:], []string{"other"})
	summary, err := audit(events, results)
	require.EqualError(t, err, "q0: lost=1 duplicated=0 unexpected=0\nq5: lost=0 duplicated=1 unexpected=0\nq22: lost=1 duplicated=0 unexpected=1")
	require.Contains(t, summary, " lost=2 duplicated=1")

	_, err = audit(queries.Events{}, make([][]string, len(queries.All)))
	require.ErrorContains(t, err, "q0: has only 0 results")
}
