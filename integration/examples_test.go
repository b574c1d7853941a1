package integration

import (
	"bytes"
	"os/exec"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/integration/kafkatest"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

// The example uses a join, a view and forwarded queries on topics that it has just created. Unlike the
// in-process cluster, a real broker needs time before it serves a new topic.
func TestThePaymentsExampleRuns(t *testing.T) {
	tier.Long(t)
	require.Contains(t, runExample(t, "payments"), "\nok: customers=40 orders=2000 invoices=2000 statements=40 lost=0 duplicated=0\n")
}

func TestTheEmbedExampleRuns(t *testing.T) {
	tier.Long(t)
	require.Regexp(t, `\nok: customers=40 orders=1200 .*lost=0 duplicated=0\n`, runExample(t, "embed"))
}

func TestTheWindowsExampleRuns(t *testing.T) {
	tier.Long(t)
	require.Contains(t, runExample(t, "windows"), "\nok: pages=5 windows=50 views=3000 late=1 lost=0 duplicated=0\n")
}

// runExample runs an example on the shared cluster, in parallel with other tests, and returns its output.
func runExample(t *testing.T, name string) string {
	t.Parallel()
	c := kafkatest.Shared(t, kafkatest.TransactionVersion(2))
	cmd := exec.CommandContext(t.Context(), "go", "run", "./examples/"+name, "-v", "-brokers", strings.Join(c.Brokers(), ","))
	var log bytes.Buffer
	cmd.Dir, cmd.Stderr = "..", &log
	out, err := cmd.Output()
	require.NoError(t, err, "%s\n%s", out, &log)
	return string(out)
}
