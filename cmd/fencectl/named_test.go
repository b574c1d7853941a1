package main

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/format"
)

// holdLoop counts a key's records in the state "count", and keeps a value in "hold" for each record.
type holdLoop struct {
	deadline time.Time // of each new hold, unless it is zero
	plain    bool      // the loop also writes a snapshot
}

func (l *holdLoop) declare(m *persistence.Module) func(*kgo.Record) error {
	emit := func(r *kgo.Record, text string) error {
		return m.Emit(r.Context, &kgo.Record{Topic: "out", Key: r.Key, Value: []byte(text)})
	}
	counts, holds := m.State[int]("count"), m.State[int]("hold")
	holds.OnExpiry(func(r *kgo.Record, id string, _ int) error { return emit(r, "expired "+id) })

	return func(r *kgo.Record) error {
		n, _, err := counts.Get(r)
		n++
		err = errors.Join(err, counts.Put(r, n), emit(r, fmt.Sprintf("%s of %d", r.Value, n)))
		if l.plain {
			snapshot, _, recoverErr := m.Recover(r.Context, r.Key)
			err = errors.Join(err, recoverErr, m.Apply(r.Context, persistence.Batch{Snapshots: []persistence.Snapshot{snapshot.Update(r, []byte("raw"))}}))
		}

		hold := holds.Sub(fmt.Sprint("r", n))
		if l.deadline.IsZero() {
			return errors.Join(err, hold.Put(r, n))
		}
		return errors.Join(err, hold.PutUntil(r, n, l.deadline))
	}
}

// namedFixture runs a holdLoop.
type namedFixture struct {
	*repartitionFixture
	holdLoop
	input, snapshots string
}

func newNamedFixture(t *testing.T) *namedFixture {
	return &namedFixture{repartitionFixture: newRepartitionFixture(t, 2), input: "in", snapshots: "counts"}
}

// serveNamed runs the loop until the topic "out" has the given number of records.
func (s *namedFixture) serveNamed(outputs int) {
	s.Helper()
	s.cl = s.client() // a new client sees the added partitions
	m, err := persistence.New(
		persistence.Kafka(kgo.SeedBrokers(s.cluster.ListenAddrs()...), kgo.ConsumerGroup("g"), kgo.ConsumeTopics(s.input), kgo.FetchMaxWait(20*time.Millisecond)),
		persistence.SnapshotTopic(s.snapshots), persistence.TransactionalIDPrefix("p"), persistence.Logger(slog.New(slog.DiscardHandler)),
		persistence.OnMismatch(persistence.SnapshotsTruncated, persistence.Refuse)) // a drain locks the added partitions
	require.NoError(s, err)
	defer m.Close(context.Background())

	ctx, stop := context.WithCancel(s.ctx)
	defer stop()
	ended := make(chan error, 1)
	process := s.declare(m)
	go func() { ended <- m.ProcessSequentially(ctx, process) }()

	for len(s.outputs()) < outputs {
		select {
		case err := <-ended:
			s.Fatalf("the loop has ended after %d outputs: %v", len(s.outputs()), err)
		case <-time.After(20 * time.Millisecond):
		}
	}
	stop()
	require.NoError(s, <-ended)
}

// requireOutputs checks that each record was counted once.
func (s *namedFixture) requireOutputs() {
	s.Helper()
	want := make(map[string]int)
	for key, sent := range s.sent {
		for n := 1; n <= sent; n++ {
			want[fmt.Sprintf("%s %d of %d", key, n, n)] = 1
		}
	}
	require.Equal(s, want, s.outputs())
}

// requireNamedCommits checks that each partition's commit lists the named states, and has snapshot format 1.
func requireNamedCommits(t testing.TB, admin *kadm.Client, input string, partitions int) {
	t.Helper()
	committed, err := admin.FetchOffsets(t.Context(), "g")
	require.NoError(t, err)
	require.Len(t, committed[input], partitions)
	for _, commit := range committed[input] {
		meta, _ := format.ParseMetadata(commit.Metadata)
		require.Less(t, meta.Format, format.CollectionsFormat, commit.Metadata)
		require.Equal(t, []string{format.StateHash("count"), format.StateHash("hold")}, meta.States, commit.Metadata)
	}
}

// putHold writes a value of "hold" to the snapshot topic, or its tombstone.
func (s *namedFixture) putHold(partition int32, key, id string, value []byte, source int64) {
	s.Helper()
	r := &kgo.Record{Topic: s.snapshots, Partition: partition, Key: format.AppendNamedKey(nil, format.StatePrefix("hold"), []byte(key), id),
		Value: value, Headers: format.NewHeaders(1).WithSource(format.AppendNamedHeaders(nil, 0), source)}
	require.NoError(s, s.client().ProduceSync(s.ctx, r).FirstErr())
}

func TestTheReadingCommandsShowNamedValues(t *testing.T) {
	t.Parallel()
	s := newNamedFixture(t)
	s.deadline = time.Date(2100, 1, 2, 3, 4, 5, 0, time.UTC)
	s.send("bob", "bob")
	s.serveNamed(2)
	s.plain = true
	s.deadline = time.UnixMilli(format.EndOfTime) // JSON has no time for its year
	s.send("ann")
	s.serveNamed(3)

	text, _ := s.call(exitOK, "get", "bob", "--snapshots", "counts")
	require.Regexp(t, `^PARTITION +STATE +ID +DEADLINE +VALUE\n\d +count +- +- +2\n\d +hold +r1 +2100-01-02.* 1\n\d +hold +r2 +2100-01-02.* 2\n$`, text)
	text, _ = s.call(exitOK, "get", "ann", "--snapshots", "counts")
	require.Regexp(t, `VALUE\n\d +\(snapshot\) +- +- +raw\n\d +count `, text)

	text, _ = s.call(exitOK, "get", "ann", "--snapshots", "counts", "--format", "json")
	rows := s.objects(text)
	require.Len(t, rows, 3)
	require.NotContains(t, rows[0], "named_state")
	require.Subset(t, rows[2], map[string]any{"key": "ann", "named_state": "hold", "id": "r1", "deadline_ms": float64(format.EndOfTime), "value_base64": "MQ=="})

	text, _ = s.call(exitOK, "keys", "--snapshots", "counts")
	require.Equal(t, 3, strings.Count(text, "\n"), text)
	require.Regexp(t, `ann +5 .* count=1,hold=1\n`, text)
	require.Regexp(t, `bob +3 .* count=1,hold=2\n`, text)

	text, _ = s.call(exitOK, "history", "bob", "--snapshots", "counts")
	require.Regexp(t, `committed .* hold r2\n`, text)
	_, note := s.call(exitOK, "entries", "bob", "--snapshots", "counts")
	require.Contains(t, note, "found no entries")
	s.call(exitOK, "verify", "--group", "g", "--input", "in", "--snapshots", "counts")
	s.call(exitOK, "doctor", "--group", "g", "--input", "in", "--snapshots", "counts", "--prefix", "p")

	s.putHold(0, "eve", "r1", []byte("1"), 0)
	s.putHold(0, "eve", "r1", nil, 0)
	_, note = s.call(exitProblem, "get", "eve", "--snapshots", "counts")
	require.Contains(t, note, "was deleted")
	text, _ = s.call(exitOK, "keys", "--snapshots", "counts")
	require.NotContains(t, text, "eve")
}

func TestNamedValuesAndTheirDeadlinesSurviveRepartitions(t *testing.T) {
	withJobFixture(t, 2, func(f *jobFixture) {
		keys, partitions := keysUpTo(20), 2
		loop := holdLoop{deadline: time.Now().Add(10 * time.Minute)}
		var want []string
		serve := func() {
			m, err := persistence.New(append(f.options(), persistence.Kafka(kgo.ConsumerGroup("g"), kgo.ConsumeTopics(f.Input)),
				persistence.SnapshotTopic(f.State), persistence.TransactionalIDPrefix("p"))...)
			require.NoError(f, err)
			defer m.Close(context.Background())

			ctx, stop := context.WithCancel(f.Ctx)
			defer stop()
			time.AfterFunc(30*time.Second, stop)
			require.NoError(f, m.ProcessSequentially(ctx, loop.declare(m)))

			var outputs []string
			for _, r := range f.Read("out", 0) {
				outputs = append(outputs, string(r.Key)+" "+string(r.Value))
			}
			require.ElementsMatch(f, want, outputs)
		}
		process := func(round int) {
			producer := f.Client(kgo.RecordPartitioner(kgo.ManualPartitioner())) // a new client sees the added partitions
			for _, key := range keys {
				r := &kgo.Record{Topic: f.Input, Partition: murmur2([]byte(key), partitions), Key: []byte(key), Value: fmt.Append(nil, round)}
				require.NoError(f, producer.ProduceSync(f.Ctx, r).FirstErr())
				want = append(want, fmt.Sprintf("%s %d of %d", key, round, round))
			}
			serve()
		}

		for round, count := range []int{3, 5} {
			process(round + 1)
			partitions = count
			_, err := f.admin.UpdatePartitions(f.Ctx, count, f.Input)
			require.NoError(f, err)
			f.call(exitOK, fmt.Sprintf("repartition --group g --prefix p --input %s --snapshots %s --settled", f.Input, f.State))
			requireNamedCommits(f, f.admin, f.Input, count)
			loop.plain = true // the second move has keys with both kinds of state
		}

		time.Sleep(time.Until(loop.deadline))
		for _, key := range keys {
			want = append(want, key+" expired r1", key+" expired r2")
		}
		serve()
		loop.deadline = time.Time{}
		process(3)
	})
}

func TestAnInterruptedMoveOfNamedValuesResumes(t *testing.T) {
	setSnapshotsPerTransaction(t, 1)
	s := newNamedFixture(t)
	keys := []string{keyWith(t, "a", map[int]int32{2: 0, 3: 2}), keyWith(t, "b", map[int]int32{2: 1, 3: 0})}
	s.send(keys...)
	s.serveNamed(2)
	s.expand("in", 3)

	text, _ := s.repartition(exitOK, "--settled", "--dry-run", "--format", "json")
	require.EqualValues(t, 1, s.objects(text)[0]["leave"], "a key counts once")
	s.interruptMove(2)
	s.repartition(exitOK, "--settled")

	s.send(keys...)
	s.serveNamed(4)
	s.requireOutputs()
}

func TestANamedValueInTheTargetBlocksAMove(t *testing.T) {
	t.Parallel()
	for _, id := range []string{"r1", "other"} {
		s := newNamedFixture(t)
		key := keyWith(t, "moves", map[int]int32{2: 1, 3: 0})
		s.send(key, keyWith(t, "stays", map[int]int32{2: 0, 3: 0}))
		s.serveNamed(2)
		s.expand("in", 3)
		s.putHold(0, key, id, []byte("1"), 0)

		_, note := s.repartition(exitProblem, "--settled")
		require.Contains(t, note, "key "+key+" has a snapshot in partition 1 of counts and a snapshot in 0")
	}
}

func TestAMoveOfNamedValuesAheadOfTheOffsetCountsTheirTombstones(t *testing.T) {
	t.Parallel()
	s := newNamedFixture(t)
	key := keyAt(t, "moves", 0, 2)
	s.send(key)
	s.serveNamed(1)
	s.send(key)
	s.putHold(0, key, "r2", []byte("2"), 1)

	// Without a progress list, only the value shows that the second record is processed.
	committed, err := s.adm().FetchOffsets(s.ctx, "g")
	require.NoError(t, err)
	meta, _ := format.ParseMetadata(committed["in"][0].Metadata)
	meta.Progress = ""
	var offsets kadm.Offsets
	offsets.Add(kadm.Offset{Topic: "in", At: 1, LeaderEpoch: -1, Metadata: meta.String()})
	require.NoError(t, s.adm().CommitAllOffsets(s.ctx, "g", offsets))

	s.expand("in", 4)
	s.repartition(exitOK, "--settled")
	committed, err = s.adm().FetchOffsets(s.ctx, "g")
	require.NoError(t, err)
	meta, _ = format.ParseMetadata(committed["in"][0].Metadata)
	require.Len(t, meta.Tombstones.Counts, 1)
	require.EqualValues(t, 1, meta.Tombstones.Counts[0].Ahead)
}

func TestNamedValuesWithoutDeadlinesAllowADrain(t *testing.T) {
	t.Parallel()
	s := newNamedFixture(t)
	keys := keysUpTo(8)
	s.send(keys...)
	s.serveNamed(8)
	s.send(keys...)
	s.expand("in", 4)

	s.repartition(exitOK, "--settled", "--drain")
	s.serveNamed(16)
	s.repartition(exitOK, "--settled")
	s.send(keys...)
	s.serveNamed(24)
	s.requireOutputs()
}

func TestNamedValuesWithDeadlinesAreCopiedInsteadOfDrained(t *testing.T) {
	t.Parallel()
	s := newNamedFixture(t)
	s.deadline = time.Now().Add(time.Hour)
	keys := keysUpTo(8)
	s.send(keys...)
	s.serveNamed(8)
	s.send(keys...)
	s.expand("in", 4)
	s.send(keys...)
	s.repartition(exitProblem, "--settled", "--drain")

	require.NoError(t, s.cluster.CreateTopic("new", 2, nil))
	s.repartition(exitOK, "--settled", "--to-input", "new")
	text, _ := s.call(exitOK, "copy-state", "--group", "g", "--prefix", "p", "--input", "in", "--snapshots", "counts",
		"--to-input", "new", "--to-snapshots", "copied", "--resume-at", "start")
	require.Contains(t, text, "8 keys and 0 entries")

	s.input, s.snapshots = "new", "copied"
	requireNamedCommits(t, s.adm(), "new", 2)
	text, _ = s.call(exitOK, "get", keys[0], "--snapshots", "copied", "--format", "json")
	require.EqualValues(t, s.deadline.UnixMilli(), s.objects(text)[1]["deadline_ms"])
	s.serveNamed(24)
	s.requireOutputs()
}
