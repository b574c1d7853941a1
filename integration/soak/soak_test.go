package main

import (
	"bytes"
	"fmt"
	"io"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"

	"github.com/kafkafence/persistence/integration/kafkatest"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

func TestMain(m *testing.M) {
	memberMain()
	goleak.VerifyTestMain(m)
}

func soakWith(t *testing.T, args ...string) (last string, status int) {
	t.Helper()
	cfg, err := parse(args, io.Discard)
	require.NoError(t, err)
	var out bytes.Buffer
	status = report(t.Context(), cfg, kafkatest.Start(t, cfg.nodes()...), &out, t.Logf)
	t.Log(out.String())
	lines := strings.Split(strings.TrimSpace(out.String()), "\n")
	return lines[len(lines)-1], status
}

// Runs the soak test for half a minute.
func TestSoak(t *testing.T) {
	tier.Nightly(t)
	last, status := soakWith(t, "-for", "30s", "-pace", "2s")
	require.Zero(t, status)
	require.Regexp(t, `^ok: inputs=[0-9]+ kills=[0-9]+ lost=0 duplicated=0 .* loop_outputs=[1-9][0-9]* loop_dead=[1-9][0-9]* .*job_rollups=[1-9][0-9]* job_late=0$`, last)
}

func TestSoakWithTables(t *testing.T) {
	tier.Nightly(t)
	last, status := soakWith(t, "-tables", "-sequential", "-for", "30s", "-pace", "10s")
	require.Zero(t, status)
	require.Regexp(t, `( table_[a-z]+=[1-9][0-9]*){4} `, last)
}

func TestSoakOnDisk(t *testing.T) {
	tier.Nightly(t)
	last, status := soakWith(t, "-store", t.TempDir(), "-kills", "4")
	require.Zero(t, status)
	require.Regexp(t, `^ok: inputs=[0-9]+ kills=[4-6] lost=0 duplicated=0 `, last)
}

// The soak test must fail without fencing. That takes a stale owner working at the same time as a new one,
// which depends on timing, so the test tries several rounds.
func TestSoakDetectsMissingFence(t *testing.T) {
	tier.Nightly(t)
	last := ""
	for round := 0; round < 5 && !strings.HasPrefix(last, "failed: "); round++ {
		t.Run(fmt.Sprint(round), func(t *testing.T) {
			last, _ = soakWith(t, "-for", "15s", "-pace", "2s", "-fence", "off")
		})
	}
	require.Regexp(t, `^failed: inputs=`, last)
}
