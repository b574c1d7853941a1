package integration

import (
	"bytes"
	"os/exec"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/integration/kafkatest"
)

// The example uses a join, a view and forwarded queries on topics that it has just created. Unlike the
// in-process cluster, a real broker needs time before it serves a new topic.
func TestThePaymentsExampleRuns(t *testing.T) {
	c := kafkatest.Shared(t, kafkatest.TransactionVersion(2))
	cmd := exec.CommandContext(t.Context(), "go", "run", "./examples/payments", "-v", "-brokers", strings.Join(c.Brokers(), ","))
	var log bytes.Buffer
	cmd.Dir, cmd.Stderr = "..", &log
	out, err := cmd.Output()
	require.NoError(t, err, "%s\n%s", out, &log)
	require.Contains(t, string(out), "\nok: customers=40 orders=2000 invoices=2000 statements=40 lost=0 duplicated=0\n")
}
