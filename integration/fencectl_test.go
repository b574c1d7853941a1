package integration

import (
	"bytes"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"sync"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/integration/kafkatest"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

// fencectlDir holds the binary of buildFencectl. TestMain removes it.
var fencectlDir string

// buildFencectl builds the command once for all tests, and returns its path.
var buildFencectl = sync.OnceValues(func() (binary string, err error) {
	if fencectlDir, err = os.MkdirTemp("", "fencectl"); err != nil {
		return "", err
	}
	binary = filepath.Join(fencectlDir, "fencectl")
	build := exec.Command("go", "build", "-o", binary, "./cmd/fencectl")
	build.Dir = ".."
	if out, err := build.CombinedOutput(); err != nil {
		return "", fmt.Errorf("building fencectl: %w\n%s", err, out)
	}
	return binary, nil
})

// fencectl returns a function that runs the command, and checks its exit status.
func fencectl(w *kit.Env) func(status int, args ...string) (stdout, stderr string) {
	w.Helper()
	binary, err := buildFencectl()
	require.NoError(w, err)
	return func(status int, args ...string) (stdout, stderr string) {
		w.Helper()
		var out, errs bytes.Buffer
		cmd := exec.CommandContext(w.Ctx, binary, append(args, "--brokers", strings.Join(w.Brokers, ","))...)
		cmd.Stdout, cmd.Stderr = &out, &errs
		err := cmd.Run()
		if exit := (*exec.ExitError)(nil); !errors.As(err, &exit) {
			require.NoError(w, err)
		}
		require.Equal(w, status, cmd.ProcessState.ExitCode(), "%v\n%s\n%s", args, out.String(), errs.String())
		return out.String(), errs.String()
	}
}

// The service and doctor print the same command, and that command fixes the snapshot topic.
func TestDoctorsCommandFixesTheSnapshotTopic(t *testing.T) {
	tier.Long(t)
	c := kafkatest.Shared(t, kafkatest.TransactionVersion(2))
	w := kit.NewEnv(t, kit.Backend{Brokers: c.Brokers(), TransactionVersion: 2}, 1)
	run, call := shell(w), fencectl(w)
	w.State += "-deletes"
	w.CreateTopic(w.State, 1, map[string]string{"cleanup.policy": "delete"})
	doctor := []string{"doctor", "--group", w.Group, "--input", w.Input, "--snapshots", w.State, "--prefix", w.Prefix}
	refused := w.Start(false).Wait()
	text, _ := call(1, doctor...)
	command := regexp.MustCompile(`kafka-configs\.sh .*=compact`).FindString(text)
	require.NotEmpty(t, command)
	require.ErrorContains(t, refused, command)
	run(command)
	text, _ = call(0, doctor...)
	require.Contains(t, text, "ok    cleanup.policy: compact")
	m := w.Start(false)
	m.Own()
	require.NoError(t, m.Stop())
}

func TestOwnersUnderEachProtocol(t *testing.T) {
	tier.Long(t)
	c := kafkatest.Shared(t, kafkatest.TransactionVersion(2))
	for name, protocol := range map[string]kgo.Opt{"classic": kgo.Balancers(kgo.CooperativeStickyBalancer()), "KIP-848": kgo.ServerSideBalancer()} {
		t.Run(name, func(t *testing.T) {
			w := kit.NewEnv(t, kit.Backend{Brokers: c.Brokers(), TransactionVersion: 2}, 1)
			call := fencectl(w)
			m := w.StartKafka(false, []kgo.Opt{protocol, kgo.ClientID("billing")})
			m.Own()
			text, _ := call(0, "owners", "--group", w.Group, "--input", w.Input)
			require.Regexp(t, `(?m)^0 +billing +/\S+ +- +20\S+Z +[1-9]`, text)
			require.NoError(t, m.Stop())
			call(1, "owners", "--group", w.Group, "--input", w.Input)
		})
	}
}

// Runs the fencectl binary against a real cluster.
func TestFencectl(t *testing.T) {
	tier.Long(t)
	c := kafkatest.Shared(t, kafkatest.TransactionVersion(2))
	w := kit.NewEnv(t, kit.Backend{Brokers: c.Brokers(), TransactionVersion: 2}, 1)
	call := fencectl(w)
	service := []string{"--group", w.Group, "--input", w.Input, "--snapshots", w.State}

	m := w.Start(false)
	o := m.Own()
	w.Produce(0, "a", "b", "a")
	for _, e := range o.Events(w, 3) {
		require.NoError(t, o.Apply(w.Ctx, persistence.Batch{Through: e, Snapshots: []persistence.Snapshot{{Key: e.Key, Value: e.Value, SourceOffset: e.Offset}}}))
	}
	require.NoError(t, m.Stop())
	w.Settle()

	text, _ := call(0, append([]string{"doctor", "--prefix", w.Prefix}, service...)...)
	for _, s := range []string{"ok    cleanup.policy: compact", "ok    transaction.version: 2", "ok    transaction.max.timeout.ms", "the cluster has no authorizer",
		"ok    prefix: 1 transactional IDs of the service", "all 1 partitions can be read to their ends"} {
		require.Contains(t, text, s)
	}
	_, note := call(0, append([]string{"lag"}, service...)...)
	require.Empty(t, note)
	_, note = call(0, "lag", "--group", w.Group+"-not", "--input", w.Input, "--snapshots", w.State)
	require.Contains(t, note, "group "+w.Group+"-not does not exist")
	call(0, append([]string{"verify"}, service...)...)
	text, _ = call(0, "keys", "--snapshots", w.State)
	require.Len(t, strings.Split(strings.TrimSpace(text), "\n"), 3, "a header line and two keys")
	text, note = call(0, "get", "a", "--snapshots", w.State)
	require.Equal(t, "a", text)
	require.Contains(t, note, "source offset 2, committable offset 3")

	f := w.Foreign("migration")
	f.Begin("a", "open")
	text, _ = call(0, "history", "a", "--snapshots", w.State)
	require.Equal(t, 2, strings.Count(text, "committed"))
	require.Equal(t, 1, strings.Count(text, "open"))
	text, _ = call(0, "transactions", "--snapshots", w.State)
	require.Contains(t, text, "forceTerminateTransaction --transactionalId "+f.ID)
	f.End(kgo.TryAbort)
	text, _ = call(0, "transactions", "--snapshots", w.State)
	require.Contains(t, text, "no transaction is open")

	dead := w.Input + "-dead"
	w.CreateTopic(dead, 1, nil)
	deadLetter := &kgo.Record{Topic: dead, Key: []byte("a"), Value: []byte("again"), Headers: []kgo.RecordHeader{
		{Key: "kafka_dlt-original-topic", Value: []byte(w.Input)}, {Key: "kafka_dlt-original-partition", Value: []byte{0, 0, 0, 0}},
		{Key: "kafka_dlt-original-offset", Value: []byte{0, 0, 0, 0, 0, 0, 0, 1}}, {Key: "kafka_dlt-original-timestamp", Value: []byte{0, 0, 1, 0x90, 0, 0, 0, 0}},
		{Key: "kafka_dlt-exception-message", Value: []byte("no good")}, {Key: "flow.key", Value: []byte("a")}, {Key: "flow.attempts", Value: []byte("1")}}}
	require.NoError(t, w.Admin.ProduceSync(w.Ctx, deadLetter).FirstErr())
	_, why := call(1, "redrive", "--topic", dead)
	require.Contains(t, why, "pass --now to use the current time", "the dead letter's timestamp is from 2024")
	for _, replayed := range []string{"1 replayed", "0 replayed"} {
		text, _ = call(0, "redrive", "--topic", dead, "--now")
		require.Contains(t, text, replayed)
	}
	events := w.Read(w.Input, 0)
	require.Len(t, events, 4)
	require.Equal(t, "again", string(events[3].Value))

	w.SetOffset(0, 1)
	text, _ = call(1, append([]string{"verify"}, service...)...)
	require.Contains(t, text, "OffsetBehind")
	call(1, "get", "nobody", "--snapshots", w.State)
	call(3, "get", "a", "--snapshots", "nothing")
}
