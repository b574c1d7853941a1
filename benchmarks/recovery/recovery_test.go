package recovery

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"
	"go.uber.org/goleak"

	"github.com/kafkafence/persistence/benchmarks/internal/bench"
	"github.com/kafkafence/persistence/benchmarks/internal/benchtest"
	"github.com/kafkafence/persistence/benchmarks/internal/child"
	"github.com/kafkafence/persistence/benchmarks/internal/result"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

func TestMain(m *testing.M) {
	child.Main(Child)
	goleak.VerifyTestMain(m)
}

// decodeStrict parses a line that has exactly the fields of a result.
func decodeStrict(t *testing.T, line string, result any) {
	dec := json.NewDecoder(strings.NewReader(line))
	dec.DisallowUnknownFields()
	require.NoError(t, dec.Decode(result), line)
	require.False(t, dec.More(), line)
}

// Runs every case with few records. The cases compare the readers' results themselves, and times are not checked.
func TestEveryCaseWritesItsResults(t *testing.T) {
	tier.Long(t)
	t.Setenv("GORACE", "atexit_sleep_ms=0") // otherwise each child sleeps a second at exit under -race
	var stdout bytes.Buffer
	brokers := benchtest.Fake(t)
	for _, c := range Cases() {
		require.NoError(t, c.Run(t.Context(), bench.Env{Brokers: brokers, Rounds: 2, Scale: 0.002, Out: result.NewLines(&stdout), Progress: t.Logf}), c.Name)
	}
	cl, err := kgo.NewClient(kgo.SeedBrokers(brokers...))
	require.NoError(t, err)
	defer cl.Close()
	remaining, err := kadm.NewClient(cl).ListTopics(t.Context())
	require.NoError(t, err)
	require.Empty(t, remaining.Names(), "the cases must delete their topics")

	var names []string
	for line := range strings.Lines(stdout.String()) {
		if strings.Contains(line, "recovery-memory") {
			var r result.Measured
			decodeStrict(t, line, &r)
			names = append(names, r.Case+" "+r.Metric)
			require.Positive(t, r.Value)
			require.Equal(t, 2, r.Rounds)
			if r.Metric == "fetched" {
				wire := r.Value / child.MiB(419*(10<<10))
				if strings.HasSuffix(r.Case, "zstd") {
					require.InDelta(t, 0.55, wire, 0.1, "half of a value can be compressed")
				} else {
					require.InDelta(t, 1.05, wire, 0.05)
				}
			}
			continue
		}
		var r result.Compared
		decodeStrict(t, line, &r)
		names = append(names, r.Case+" "+r.Peer)
		require.Positive(t, r.Ours)
		require.Positive(t, r.PeerValue)
		require.LessOrEqual(t, r.Min, r.Ratio)
		require.GreaterOrEqual(t, r.Max, r.Ratio)
		require.Equal(t, "records/s", r.Unit)
		require.Equal(t, 2, r.Rounds)
	}
	var want []string
	for _, c := range []string{"100000x1KiB", "100000x1KiB-zstd", "100000x1KiB-16-partitions", "2000000x100B", "2000000x100B-zstd",
		"20000x10KiB", "20000x10KiB-zstd", "1GiB-of-10KiB"} {
		c = "recovery-" + c
		want = append(want, c+" kgo-loop-16MiB", c+" kgo-loop")
	}
	for _, c := range []string{"", "-zstd", "-16-partitions", "-16-partitions-zstd"} {
		c = "recovery-memory" + c
		want = append(want, c+" peak resident set", c+" fetched", c+" time, with the takeovers")
	}
	require.Equal(t, want, names)
}

// stubReader returns a reader with a fixed result.
func stubReader(s summary, err error) reader {
	return func(context.Context) (summary, time.Duration, error) { return s, time.Second, err }
}

func TestAReaderWithAWrongResultFailsTheCase(t *testing.T) {
	good := stubReader(summary{5, 3, 300, 77}, nil)
	for name, c := range map[string]struct {
		bad     reader
		wantErr string
	}{
		"fewer records": {stubReader(summary{4, 3, 300, 77}, nil), "loop read {records:4 keys:3 liveBytes:300 checksum:77} instead of {records:5 keys:3 liveBytes:300 checksum:77}"},
		"fewer keys":    {stubReader(summary{5, 2, 300, 77}, nil), "keys:2"},
		"other sizes":   {stubReader(summary{5, 3, 299, 77}, nil), "liveBytes:299"},
		"other values":  {stubReader(summary{5, 3, 300, 78}, nil), "checksum:78"},
		"no records":    {stubReader(summary{}, nil), "records:0"},
		"a failed read": {stubReader(summary{5, 3, 300, 77}, errors.New("broken")), "loop: broken"},
	} {
		t.Run(name, func(t *testing.T) {
			var out bytes.Buffer
			readers := []contestant{{"loop", c.bad}, {ours, good}}
			err := comparison{"case", dataset{records: 5, keys: 3}}.compare(t.Context(), bench.Env{Rounds: 1, Out: result.NewLines(&out), Progress: t.Logf}, readers, summary{5, 3, 300, 77})
			require.ErrorContains(t, err, c.wantErr)
			require.Empty(t, out.String())
		})
	}
}

func TestAChildWithAWrongResultFailsTheCase(t *testing.T) {
	got := childReport{Records: 5, Keys: 3, LiveBytes: 300, Checksum: 77, GoMemLimit: memoryLimit}
	require.NoError(t, got.check(summary{5, 3, 300, 77}))
	require.ErrorContains(t, got.check(summary{5, 3, 300, 78}), "checksum:77} instead of")
}

func TestDifferentStatesHaveDifferentSummaries(t *testing.T) {
	summaryOf := func(pairs ...string) summary {
		state := make(map[string][]byte)
		for i := 0; i < len(pairs); i += 2 {
			fold(state, []byte(pairs[i]), []byte(pairs[i+1]))
		}
		return summarize(0, state)
	}
	require.Equal(t, summaryOf("a", "1", "b", "2"), summaryOf("b", "2", "a", "0", "a", "1"))
	require.NotEqual(t, summaryOf("a", "1", "b", "2"), summaryOf("a", "2", "b", "1"))
	require.NotEqual(t, summaryOf("a", "1"), summaryOf("a", "2"))
}

func TestATombstoneDeletesItsKey(t *testing.T) {
	state := make(map[string][]byte)
	fold(state, []byte("a"), []byte("1"))
	fold(state, []byte("b"), []byte("22"))
	fold(state, []byte("b"), []byte{})
	fold(state, []byte("a"), nil)
	require.Equal(t, map[string][]byte{"b": {}}, state)
}

func TestAFailedChildReportsItsError(t *testing.T) {
	_, err := Child.Start(t.Context(), childSpec{Brokers: benchtest.Fake(t), Input: "missing", Snapshots: "state", Group: "g", Partitions: 1})
	require.ErrorContains(t, err, "the recovering process failed: exit status 1")
	require.ErrorContains(t, err, "missing")
}
