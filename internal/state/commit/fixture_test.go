package commit

import (
	"context"
	"iter"
	"log/slog"
	"math"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/base/outage"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/cursor"
	"github.com/kafkafence/persistence/internal/kafka/offsets"
	"github.com/kafkafence/persistence/internal/kafka/wire"
	"github.com/kafkafence/persistence/internal/state/commit/flowmeta"
)

// fakeBroker simulates the member, the coordinator and the log of one group commit in memory. It fails the test
// on protocol violations: a transaction begun over an open one or with a failed producer, a commit of a partial
// batch, and concurrent calls.
//
// The on... hooks inject faults. Each receives the number of earlier calls. A nil hook or a nil error means
// success.
type fakeBroker struct {
	t testing.TB

	onMember    func(n int)
	onOffset    func(ctx context.Context, n int, m wire.Member) error
	onProduce   func(ctx context.Context, n int, records []*kgo.Record) []error
	onAmend     func(ctx context.Context, n int, m wire.Member) error
	onEnd       func(ctx context.Context, n int) (didCommit bool, err error)
	onRenew     func(ctx context.Context, n int) error
	onLast      func(ctx context.Context, n int) error
	onTxnStatus func(ctx context.Context, r *kgo.Record) (cursor.TxnStatus, error)

	members *commonMember
	busy    atomic.Bool
	singly  atomic.Bool // the last Produce call sent each record in its own batch
	mu      struct {
		sync.Mutex
		txn            *openTxn
		shared         *openTxn // this partition's part of a shared transaction
		producerFailed bool     // a call failed and the producer was not renewed since
		unanswered     bool
		end            int64 // log end of the snapshot partition, including aborted records and markers
		truncated      bool  // the log was truncated
		metadata       string
		log            []*kgo.Record // committed
		commits        []openTxn     // committed
		offsets        []wire.Member // the sender of each offset commit
		produced       map[string]int
		renewReasons   []error // the reason for each replacement of the producer
		calls          []string
		callCounts     map[string]int
	}
}

// commonMember is the group membership that the partitions of one member share.
type commonMember struct {
	mu     sync.Mutex
	member wire.Member
}

type openTxn struct {
	pos     *wire.Commit
	member  wire.Member
	records []*kgo.Record
	failed  bool
}

func (tx *openTxn) keys() []string { return keysOf(tx.records) }

func keysOf(records []*kgo.Record) []string {
	keys := []string{}
	for _, r := range records {
		keys = append(keys, string(r.Key))
	}
	return keys
}

func newFakeBroker(t testing.TB) *fakeBroker {
	l := &fakeBroker{t: t, members: &commonMember{member: wire.Member{Group: "group", ID: "member", Generation: 1}}}
	l.mu.produced = make(map[string]int)
	l.mu.callCounts = make(map[string]int)
	return l
}

// countCall counts a call and returns the number of earlier ones. If record is set, calls lists it.
func (l *fakeBroker) countCall(what string, record bool) int {
	l.mu.Lock()
	defer l.mu.Unlock()
	if record {
		l.mu.calls = append(l.mu.calls, what)
	}
	l.mu.callCounts[what]++
	return l.mu.callCounts[what] - 1
}

// requireSerial fails the test if another call starts before the returned function is called.
func (l *fakeBroker) requireSerial() func() {
	if !l.busy.CompareAndSwap(false, true) {
		l.t.Error("concurrent calls of the broker")
	}
	return func() { l.busy.Store(false) }
}

// failProducer marks the producer as unusable until it is replaced, and returns err.
func (l *fakeBroker) failProducer(err error) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.mu.producerFailed = true
	if l.mu.txn != nil {
		l.mu.txn.failed = true
	}
	return err
}

func (l *fakeBroker) member() wire.Member {
	if n := l.countCall("member", false); l.onMember != nil {
		l.onMember(n)
	}
	l.members.mu.Lock()
	defer l.members.mu.Unlock()
	return l.members.member
}

func (l *fakeBroker) commitOffset(ctx context.Context, m wire.Member, pos wire.Commit) error {
	defer l.requireSerial()()
	n := l.countCall("offset", true)
	l.mu.Lock()
	l.mu.offsets = append(l.mu.offsets, m)
	if m.ID == "" || m.Generation <= 0 {
		l.t.Errorf("an offset was sent with member %q and generation %d, which no coordinator checks", m.ID, m.Generation)
	}
	if l.mu.txn == nil {
		l.mu.txn = new(openTxn)
	}
	if l.mu.txn.pos != nil {
		l.t.Error("a transaction was begun over an open one")
	}
	if l.mu.producerFailed {
		l.t.Error("a transaction was begun with a producer that had failed")
	}
	l.mu.Unlock()
	if l.onOffset != nil {
		if err := l.onOffset(ctx, n, m); err != nil {
			if !errdefs.IsMembershipError(err) {
				l.failProducer(err)
			}
			return err
		}
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	l.mu.txn.pos, l.mu.txn.member = &pos, m
	return nil
}

func (l *fakeBroker) produce(ctx context.Context, made iter.Seq[*kgo.Record], singly bool) []error {
	records := slices.Collect(made)
	defer l.requireSerial()()
	l.singly.Store(singly)
	n := l.countCall("produce", true)
	l.mu.Lock()
	if l.mu.txn == nil || l.mu.txn.pos == nil {
		l.t.Error("records were produced before the offset was accepted")
	}
	begin := l.mu.end
	for _, r := range records {
		l.mu.produced[string(r.Key)]++
		if r.Topic == "state" {
			l.mu.end++
		}
	}
	l.mu.txn.records = append(l.mu.txn.records, records...)
	l.mu.Unlock()
	if l.onProduce != nil {
		if errs := l.onProduce(ctx, n, records); len(errs) > 0 {
			_ = l.failProducer(errs[0])
			return errs
		}
	}
	for _, r := range records {
		if r.Topic == "state" {
			r.Offset = begin
			begin++
		}
	}
	return nil
}

func (l *fakeBroker) amendOffsets(ctx context.Context, m wire.Member, commits []wire.Commit) error {
	defer l.requireSerial()()
	n := l.countCall("amend", false)
	if l.onAmend != nil {
		if err := l.onAmend(ctx, n, m); err != nil {
			return l.failProducer(err)
		}
	}

	l.mu.Lock()
	defer l.mu.Unlock()
	if l.mu.txn != nil { // else it was aborted meanwhile
		l.mu.txn.pos = &commits[0]
	}
	return nil
}

func (l *fakeBroker) endTxn(ctx context.Context) error {
	defer l.requireSerial()()
	n := l.countCall("end", true)
	didCommit, err := true, error(nil)
	if l.onEnd != nil {
		didCommit, err = l.onEnd(ctx, n)
	}
	l.mu.Lock()
	tx := l.mu.txn
	if tx == nil && !didCommit && err != nil {
		l.mu.Unlock()
		return l.failProducer(err) // it was aborted meanwhile
	}
	if tx == nil || tx.pos == nil || tx.failed {
		l.t.Errorf("commit of an incomplete transaction: %+v", tx)
	}
	if didCommit {
		l.commitTxn(tx)
		l.mu.txn = nil
	}
	l.mu.Unlock()
	if errdefs.IsProducerFenced(err) {
		l.abort() // the epoch bump has aborted the open transaction
	}
	if err != nil {
		return l.failProducer(err)
	}
	return nil
}

// leaveGap skips an offset of the snapshot log, as some brokers do.
func (l *fakeBroker) leaveGap() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.mu.end++
}

// commitTxn appends a transaction to the log. The caller holds the lock.
func (l *fakeBroker) commitTxn(tx *openTxn) {
	for _, r := range tx.records {
		if r.Topic == "state" {
			l.mu.end++ // the marker
			break
		}
	}
	if n := len(l.mu.commits); n > 0 && tx.pos.Offset < l.mu.commits[n-1].pos.Offset {
		l.t.Errorf("offset %d is committed after %d", tx.pos.Offset, l.mu.commits[n-1].pos.Offset)
	}
	l.mu.log = append(l.mu.log, tx.records...)
	l.mu.commits = append(l.mu.commits, *tx)
	l.mu.metadata = tx.pos.Metadata
	meta, ok := format.ParseMetadata(tx.pos.Metadata)
	if !ok || meta.Owner == "" || meta.Transaction == "" {
		l.t.Errorf("the metadata %q does not name the owner and the transaction", tx.pos.Metadata)
	}
	if meta.End > l.mu.end && !l.mu.truncated {
		l.t.Errorf("a commit records log end %d, but the log ends at %d", meta.End, l.mu.end)
	}
	for _, r := range tx.records {
		if r.Topic == "state" && r.Offset >= meta.End {
			l.t.Errorf("a commit records log end %d, so the loss of its snapshot at offset %d would go unnoticed", meta.End, r.Offset)
		}
	}
}

func (l *fakeBroker) renew(ctx context.Context, reason error) error {
	defer l.requireSerial()()
	n := l.countCall("renew", true)
	l.mu.Lock()
	l.mu.renewReasons = append(l.mu.renewReasons, reason)
	l.mu.Unlock()
	if reason == nil {
		l.t.Error("the producer was replaced for no reason")
	}
	if l.onRenew != nil {
		if err := l.onRenew(ctx, n); err != nil {
			return l.failProducer(err)
		}
	}
	l.abort()
	l.mu.Lock()
	defer l.mu.Unlock()
	l.mu.producerFailed = false
	return nil
}

// abort ends the open transaction, as the next InitProducerID or the
// coordinator's timeout does.
func (l *fakeBroker) abort() {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.mu.txn != nil && len(l.mu.txn.records) > 0 {
		l.mu.end++ // the marker
	}
	l.mu.txn = nil
}

func (l *fakeBroker) lastCommit(ctx context.Context) (wire.Commit, error) {
	defer l.requireSerial()()
	n := l.countCall("last", true)
	if l.onLast != nil {
		if err := l.onLast(ctx, n); err != nil {
			return wire.Commit{}, err
		}
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.mu.txn != nil && l.mu.txn.pos != nil || l.mu.shared != nil {
		return wire.Commit{}, kerr.UnstableOffsetCommit
	}
	return wire.Commit{Metadata: l.mu.metadata}, nil
}

// latest is left out of calls, because it neither changes nor waits for anything.
func (l *fakeBroker) latest(context.Context) (wire.Commit, error) {
	defer l.requireSerial()()
	l.countCall("latest", false)
	l.mu.Lock()
	defer l.mu.Unlock()
	return wire.Commit{Metadata: l.mu.metadata}, nil
}

// txnStatus tells the truth about a produced record, unless onTxnStatus is set. Once another owner has committed, it reports that
// compaction has removed the record. It reports the same for any other record.
func (l *fakeBroker) txnStatus(ctx context.Context, r *kgo.Record) (cursor.TxnStatus, error) {
	if l.onTxnStatus != nil {
		return l.onTxnStatus(ctx, r)
	}

	l.mu.Lock()
	defer l.mu.Unlock()
	last, _ := format.ParseMetadata(l.mu.metadata)
	isIn := func(tx *openTxn) bool { return tx != nil && slices.Contains(tx.records, r) }
	switch {
	case last.Owner == "another" || r.ProducerID == cursor.AnyProducer:
		return cursor.Gone, nil
	case slices.Contains(l.mu.log, r):
		return cursor.Committed, nil
	case isIn(l.mu.txn) || isIn(l.mu.shared):
		return cursor.Open, nil
	}
	return cursor.Aborted, nil
}

func (l *fakeBroker) hasUnansweredRequest() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	was := l.mu.unanswered
	l.mu.unanswered = false
	return was
}

func (l *fakeBroker) setUnanswered() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.mu.unanswered = true
}

func (l *fakeBroker) setMember(id string, generation int32) {
	l.members.mu.Lock()
	defer l.members.mu.Unlock()
	l.members.member.ID, l.members.member.Generation = id, generation
}

// foreignCommit is another owner's commit of the group's offset.
func (l *fakeBroker) foreignCommit() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.mu.metadata = format.Metadata{End: l.mu.end, Owner: "another", Transaction: "1"}.String()
}

func (l *fakeBroker) calls() []string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return slices.Clone(l.mu.calls)
}

func (l *fakeBroker) count(what string) int {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.mu.callCounts[what]
}

func (l *fakeBroker) committed() []string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return keysOf(l.mu.log)
}

func (l *fakeBroker) commits() []openTxn {
	l.mu.Lock()
	defer l.mu.Unlock()
	return slices.Clone(l.mu.commits)
}

// batches are the keys of each committed transaction.
func (l *fakeBroker) batches() [][]string {
	var all [][]string
	for _, c := range l.commits() {
		if len(c.records) > 0 {
			all = append(all, c.keys())
		}
	}
	return all
}

// fixture is a partition that is owned and writes to a fakeBroker.
type fixture struct {
	assignmentUnknown atomic.Bool // the live generation's assignment is not known
	*fakeBroker
	*testPartition
	traced struct {
		sync.Mutex
		transactions []TransactionInfo
		survived     []FenceInfo
		fenced       []FenceInfo
	}
	fatal struct {
		sync.Mutex
		errs []error
	}
}

const (
	testTimeout   = 10 * time.Second
	testFenceWait = 3 * time.Second
)

// newFixture returns a group commit that runs until the test ends.
func newFixture(t testing.TB, tweak ...func(*GroupCommit)) *fixture {
	r := newUnstartedFixture(t, tweak...)
	go r.run()
	t.Cleanup(func() {
		r.kill(errdefs.ErrClosed)
		<-r.over
	})
	return r
}

// newUnstartedFixture returns a group commit as it is during the takeover, before Run.
func newUnstartedFixture(t testing.TB, tweak ...func(*GroupCommit)) *fixture {
	r := &fixture{fakeBroker: newFakeBroker(t), testPartition: newTestPartition()}
	hooks := Hooks{
		Committed:        func([]*Write) {},
		OutcomeUnknown:   func() {},
		OffsetsCommitted: func(OffsetsInfo) {},
		WriteError:       func(generation int32, err error) error { return &writeError{generation, err} },
		RefusedError:     func(records []RefusedRecord) error { return &refusedError{records} },
		ErrTruncated:     errTruncated,
		Transaction: func(i TransactionInfo) {
			r.traced.Lock()
			defer r.traced.Unlock()
			r.traced.transactions = append(r.traced.transactions, i)
		},
		FenceSurvived: func(i FenceInfo) {
			r.traced.Lock()
			defer r.traced.Unlock()
			r.traced.survived = append(r.traced.survived, i)
		},
		Fenced: func(i FenceInfo) {
			r.traced.Lock()
			defer r.traced.Unlock()
			r.traced.fenced = append(r.traced.fenced, i)
		},
	}
	r.commit = NewGroupCommit(Config{
		Topic: "in", Partition: 0, SnapshotTopic: "state",
		MaxRecords: math.MaxInt, MaxBytes: 32 << 20,
		Timeout: testTimeout, FenceWait: testFenceWait,
		Queue: r.queue, Offsets: Trackers{&r.tracker}, FlowFields: flowmeta.New(2, func() {}), Log: slog.New(slog.DiscardHandler), Owner: "owner", Inherited: wire.Commit{Metadata: "inherited"}, Member: wire.Member{ID: "member", Generation: 1},
		Broker: Broker{
			EndIfCoordinatorLost: func(time.Time) {},
			Interrupt:            func(cause error) error { return cause },
			RefreshAtEnd:         func() bool { return false },
			Member:               r.fakeBroker.member, CheckOwned: r.open,
			Txn: Txn{CommitOffsets: func(ctx context.Context, m wire.Member, of []wire.Commit) error { return r.commitOffset(ctx, m, of[0]) }, Produce: r.produce, AmendOffsets: r.amendOffsets, End: r.endTxn, Leave: func() {}}, ReplaceProducer: r.renew, StableCommit: r.lastCommit, LatestCommit: r.latest, TxnStatus: r.txnStatus, HasUnansweredRequest: r.hasUnansweredRequest, KnowsAssignment: func() bool { return !r.assignmentUnknown.Load() },
		},
		Hooks: hooks, Outage: new(outage.Tracker),
		EndOwnership: func(err error) {
			r.fatal.Lock()
			r.fatal.errs = append(r.fatal.errs, err)
			r.fatal.Unlock()
			r.kill(err)
		},
	})
	for _, f := range tweak {
		f(r.commit)
	}
	r.fakeBroker.mu.metadata = "inherited"
	r.tracker.Start(offsets.Position{Offset: 0, Epoch: -1})
	return r
}

func (r *fixture) fatals() []error {
	r.fatal.Lock()
	defer r.fatal.Unlock()
	return slices.Clone(r.fatal.errs)
}

func (r *fixture) survived() []FenceInfo {
	r.traced.Lock()
	defer r.traced.Unlock()
	return slices.Clone(r.traced.survived)
}

func (r *fixture) fenced() []FenceInfo {
	r.traced.Lock()
	defer r.traced.Unlock()
	return slices.Clone(r.traced.fenced)
}

func (r *fixture) transactions() []TransactionInfo {
	r.traced.Lock()
	defer r.traced.Unlock()
	return slices.Clone(r.traced.transactions)
}

func input(offset int64) *kgo.Record {
	return &kgo.Record{Topic: "in", Partition: 0, Offset: offset, LeaderEpoch: 7}
}

// put writes a snapshot of each key in one batch. through is the input offset that the batch completes, or -1.
func (r *fixture) put(ctx context.Context, through int64, keys ...string) error {
	b := testBatch{}
	for _, k := range keys {
		b.Snapshots = append(b.Snapshots, Snapshot{Key: []byte(k), Value: []byte("v"), SourceOffset: 1})
	}
	if through >= 0 {
		b.Through = input(through)
	}
	return r.Apply(ctx, b)
}

func (r *fixture) write(keys ...string) error { return r.put(context.Background(), -1, keys...) }

// pendingWrite is a write that runs in its own goroutine.
type pendingWrite struct{ err chan error }

func (r *fixture) start(ctx context.Context, through int64, keys ...string) *pendingWrite {
	o := &pendingWrite{make(chan error, 1)}
	go func() { o.err <- r.put(ctx, through, keys...) }()
	synctest.Wait() // until the write is queued or in flight
	return o
}

// returned reports whether the write has returned.
func (o *pendingWrite) returned() bool {
	synctest.Wait()
	return len(o.err) == 1
}

// gate blocks the first transaction in EndTxn until open is called, so that later writes queue up.
func (r *fixture) gate(t testing.TB) (open func()) {
	hold := make(chan struct{})
	r.onEnd = func(ctx context.Context, n int) (bool, error) {
		if n == 0 {
			<-hold
		}
		return true, nil
	}
	first := r.start(context.Background(), -1, "gate")
	require.False(t, first.returned())
	return func() {
		close(hold)
		require.NoError(t, <-first.err)
	}
}

// requireNotCommitted asserts an error that promises that nothing was written.
func requireNotCommitted(t testing.TB, err error) {
	t.Helper()
	require.Error(t, err)
	require.NotErrorIs(t, err, errdefs.ErrUnknownOutcome)
	var we *writeError
	require.ErrorAs(t, err, &we)
}
