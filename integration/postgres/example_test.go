package postgres_test

import (
	"bytes"
	"os"
	"os/exec"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/integration/pgtest"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

func TestTheExampleRuns(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	cmd := exec.CommandContext(t.Context(), "go", "run", ".", "-v")
	var log bytes.Buffer
	cmd.Dir, cmd.Env, cmd.Stderr = "../../examples/postgres", append(os.Environ(), "POSTGRES_URL="+pgtest.Database(t)), &log
	out, err := cmd.Output()
	require.NoError(t, err, "%s\n%s", out, &log)
	for _, stage := range []string{"relay", "flow", "sink"} {
		require.Contains(t, string(out), "taken over by "+stage+"-B")
	}
	require.Contains(t, string(out), "\nok: orders=1200 invoices=1200 lost=0 duplicated=0\n")
}
