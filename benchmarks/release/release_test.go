package release

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/benchmarks/internal/benchtest"
	"github.com/kafkafence/persistence/benchmarks/internal/child"
)

func TestMain(m *testing.M) {
	child.Main(Child)
	m.Run()
}

// The release is not built here, because that takes too long.
func TestEveryCaseWritesItsResults(t *testing.T) {
	require.Equal(t, map[string][]string{
		"release-startup": {"time"}, "release-keyed-outputs": {"rate"},
		"release-reads": {"rate", oursGet, "p99", "fold"}, "release-reads-p99": {oursGet}, "release-reads-fold": {oursGet},
	}, benchtest.Run(t, Cases(), 1, 0.0005))
}

func TestMissingHistoryIsRecognized(t *testing.T) {
	t.Setenv("GIT_DIR", t.TempDir())
	require.ErrorIs(t, Prepare(t.Context()), errNoHistory)
}
