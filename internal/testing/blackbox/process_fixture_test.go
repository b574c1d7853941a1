package blackbox

import (
	"context"
	"errors"
	"regexp"
	"strconv"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/base/wait"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

// processFunc is the function of a loop, with its module.
type processFunc func(*persistence.Module, *kgo.Record) error

// processor is a module that is driven by a processMethod.
type processor struct {
	*persistence.Module
	log    faketest.Log
	cancel context.CancelFunc
	ended  chan struct{}
	err    error // the result of the loop, once ended is closed
}

// processTest runs test in virtual time. The topic "out" has one partition.
func processTest(t *testing.T, partitions int32, test func(t *testing.T, w *kit.Env)) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		backend, _ := kit.Virtual(t)
		test(t, newProcessEnv(t, backend, partitions))
	})
}

func newProcessEnv(t *testing.T, backend kit.Backend, partitions int32) *kit.Env {
	w := kit.NewEnv(t, backend, partitions)
	w.Ctx = t.Context()
	w.CreateTopic("out", 1, nil)
	return w
}

func startAtomic(w *kit.Env, process processFunc, opts ...persistence.Option) *processor {
	return startWith(w, (*persistence.Module).ProcessAtomically, process, opts...)
}

func startSequential(w *kit.Env, process processFunc, opts ...persistence.Option) *processor {
	return startWith(w, (*persistence.Module).ProcessSequentially, process, opts...)
}

// startFunc is startAtomic or startSequential.
type startFunc func(*kit.Env, processFunc, ...persistence.Option) *processor

var loops = map[string]startFunc{"sequential": startSequential, "concurrent": startAtomic}

// run runs a member until it has committed that many records.
func (start startFunc) run(t *testing.T, w *kit.Env, records int64, process processFunc, opts ...persistence.Option) *processor {
	t.Helper()
	p := start(w, process, opts...)
	w.Eventually("all records are committed", func() bool {
		time.Sleep(100 * time.Millisecond) // each check is a request, so check less often than Eventually does
		return w.Committed(0).Offset == records || p.hasEnded()
	})
	require.NoError(t, p.stop(t))
	return p
}

// loopTest is processTest with one partition, for ProcessSequentially and for ProcessAtomically.
func loopTest(t *testing.T, test func(t *testing.T, w *kit.Env, start startFunc)) {
	t.Parallel()
	for name, start := range loops {
		t.Run(name, func(t *testing.T) {
			processTest(t, 1, func(t *testing.T, w *kit.Env) { test(t, w, start) })
		})
	}
}

// processMethod is one of the methods of Module that call a function for each record.
type processMethod func(*persistence.Module, context.Context, func(*kgo.Record) error) error

func startWith(w *kit.Env, method processMethod, process processFunc, opts ...persistence.Option) *processor {
	p := &processor{ended: make(chan struct{})}
	opts = append([]persistence.Option{persistence.Logger(p.log.Logger())}, opts...)
	var err error
	p.Module, err = persistence.New(w.Options(quietOptions(false), opts...)...)
	require.NoError(w, err)

	ctx, cancel := context.WithCancel(w.Ctx)
	p.cancel = cancel
	go func() {
		defer close(p.ended)
		p.err = method(p.Module, ctx, func(r *kgo.Record) error { return process(p.Module, r) })
		p.Close(context.Background())
	}()
	w.Cleanup(func() { <-p.ended })
	return p
}

func (p *processor) hasEnded() bool { return wait.IsClosed(p.ended) }

// result waits for the end of the loop.
func (p *processor) result(t *testing.T) error {
	t.Helper()
	select {
	case <-p.ended:
	case <-time.After(time.Minute):
		t.Fatalf("the loop has not returned; log:\n%s", &p.log)
	}
	return p.err
}

func (p *processor) stop(t *testing.T) error {
	t.Helper()
	p.cancel()
	return p.result(t)
}

// produceKeys writes a record for each of the keys, which are separated by spaces. "-" stands for no key.
func produceKeys(w *kit.Env, partition int32, keys string) {
	var records []*kgo.Record
	for key := range strings.FieldsSeq(keys) {
		r := &kgo.Record{Topic: w.Input, Partition: partition, Value: []byte(key)}
		if key != "-" {
			r.Key = []byte(key)
		}
		records = append(records, r)
	}
	require.NoError(w, w.Admin.ProduceSync(w.Ctx, records...).FirstErr())
}

// distinctKeys returns n keys for produceKeys.
func distinctKeys(n int) string {
	var keys strings.Builder
	for i := range n {
		keys.WriteString(" k" + strconv.Itoa(i))
	}
	return keys.String()
}

func plusOne(state persistence.Snapshot) []byte {
	n, _ := strconv.Atoi(string(state.Value))
	return []byte(strconv.Itoa(n + 1))
}

// countRecord counts a record in the state of its key, unless that state contains it.
func countRecord(m *persistence.Module, r *kgo.Record) error {
	state, _, err := m.Recover(r.Context, r.Key)
	if err != nil || state.Contains(r) {
		return err
	}
	return m.Write(r.Context, state.Update(r, plusOne(state)))
}

// outputValues returns the committed values of the topic "out".
func outputValues(w *kit.Env) (values []string) {
	for _, r := range w.Read("out", 0) {
		values = append(values, string(r.Value))
	}
	return values
}

var progressField = regexp.MustCompile(";progress=[^;]*")

// removeProgressLists commits the group's offsets again without their progress lists, as a handler would. The group must be empty.
func removeProgressLists(w *kit.Env) {
	rewriteMetadata(w, func(_, metadata string) string { return progressField.ReplaceAllString(metadata, "") })
}

func rewriteMetadata(w *kit.Env, rewrite func(topic, metadata string) string) {
	admin := kadm.NewClient(w.Admin)
	fetched, err := admin.FetchOffsets(w.Ctx, w.Group)
	require.NoError(w, err)

	var stripped kadm.Offsets
	for _, commit := range fetched.Sorted() {
		commit.Metadata = rewrite(commit.Topic, commit.Metadata)
		stripped.Add(commit.Offset)
	}
	require.NoError(w, admin.CommitAllOffsets(w.Ctx, w.Group, stripped))
}

// processOnlyUnderRun processes the record at one offset and finishes none. It stores no progress list and no writers.
func processOnlyUnderRun(t *testing.T, w *kit.Env, offset int64, process processFunc) {
	m := w.Start(false, persistence.RevokeTimeout(time.Second))
	records := m.Own().Events(t, int(offset)+1)
	require.NoError(t, process(m.Module, records[offset]))
	require.NoError(t, m.Stop())
}

// callLog records the calls of a function. It is safe for concurrent use.
type callLog struct {
	mu      sync.Mutex
	offsets []int64 // in the order in which the calls began
	running int
	peak    int
}

func (l *callLog) around(process processFunc) processFunc {
	return func(m *persistence.Module, r *kgo.Record) error {
		l.mu.Lock()
		l.offsets = append(l.offsets, r.Offset)
		l.running++
		l.peak = max(l.peak, l.running)
		l.mu.Unlock()

		defer func() {
			l.mu.Lock()
			defer l.mu.Unlock()
			l.running--
		}()
		return process(m, r)
	}
}

func (l *callLog) began() []int64 {
	l.mu.Lock()
	defer l.mu.Unlock()
	return append([]int64(nil), l.offsets...)
}

func (l *callLog) mostAtOnce() int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.peak
}

var errInjected = errors.New("injected failure")

// produceCommands writes a record to partition 0 of a topic for each "KEY VALUE", with increasing timestamps.
func produceCommands(w *kit.Env, topic string, commands ...string) {
	for _, command := range commands {
		key, value, _ := strings.Cut(command, " ")
		require.NoError(w, w.Admin.ProduceSync(w.Ctx, &kgo.Record{Topic: topic, Key: []byte(key), Value: []byte(value)}).FirstErr())
		time.Sleep(time.Millisecond)
	}
}

func addSecondInput(w *kit.Env) (topic string) {
	w.Secondary = []string{w.Input + "-secondary"}
	w.CreateTopic(w.Secondary[0], 1, nil)
	return w.Secondary[0]
}

// countUnderKeys counts a record in each of the states that does not contain it yet, in one batch.
func countUnderKeys(m *persistence.Module, r *kgo.Record, keys ...string) error {
	var next []persistence.Snapshot
	for _, key := range keys {
		state, _, err := m.Recover(r.Context, []byte(key))
		if err != nil {
			return err
		}
		if !state.Contains(r) {
			next = append(next, state.Update(r, plusOne(state)))
		}
	}
	return m.Write(r.Context, next...)
}

func offsetOutput(r *kgo.Record) []*kgo.Record {
	return []*kgo.Record{{Topic: "out", Value: []byte(strconv.FormatInt(r.Offset, 10))}}
}

// runForAllInputs gives a member time for the records of all inputs, and checks the committed offset of the primary input.
func (start startFunc) runForAllInputs(t *testing.T, w *kit.Env, records int64, process processFunc, opts ...persistence.Option) {
	t.Helper()
	p := start(w, process, opts...)
	time.Sleep(10 * time.Second)
	require.NoError(t, p.stop(t))
	require.Equal(t, records, w.Committed(0).Offset)
}

// rewindToStart resets the offsets of all inputs, as a tool would. The group must be empty.
func rewindToStart(w *kit.Env) {
	var start kadm.Offsets
	for _, input := range append([]string{w.Input}, w.Secondary...) {
		start.AddOffset(input, 0, 0, -1)
	}
	require.NoError(w, kadm.NewClient(w.Admin).CommitAllOffsets(w.Ctx, w.Group, start))
}

// acceptReset makes a loop replay the records after rewindToStart. By default, it would resume at the snapshots.
var acceptReset = persistence.OnMismatch(persistence.OffsetBehind, persistence.Accept)
