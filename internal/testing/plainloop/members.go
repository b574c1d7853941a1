package plainloop

import (
	"context"
	"errors"
	"slices"
	"strings"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/base/wait"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/probe"
	"github.com/kafkafence/persistence/store"
)

const (
	sessionTimeout = 6 * time.Second
	revokeTimeout  = time.Second

	smallTransaction = 6000 // bytes; see maxEffects
)

// member is a running module.
type member struct {
	loop     loop
	hasTicks bool
	expires  bool // it calls OnExpiry
	start    int64
	states   map[string]*persistence.State[value] // by name
	module   *persistence.Module
	network  *kit.Network
	store    store.Store // nil for none
	cancel   context.CancelFunc
	ended    chan struct{}
	err      error // the result of the loop; read only after ended is closed
}

func (m *member) hasEnded() bool { return wait.IsClosed(m.ended) }

// start adds a member with one of the history's loops to the group. It may lack the ticks or the expiries.
func (r *run) start() {
	l := faketest.Pick(r.random, r.loops...)
	if len(r.members) > 0 { // a second member has the other loop, if there are two
		l = r.loops[(slices.Index(r.loops, r.members[0].loop)+1)%len(r.loops)]
	}

	isTimeless := l != sequential || (r.hasTimelessMembers && r.random.IntN(3) == 0)
	r.startMember(l, !isTimeless)
}

// startMember adds a member. If usesTime is true, it has the history's ticks or expiries.
func (r *run) startMember(l loop, usesTime bool) {
	r.started++
	log := r.log.Logger().With("member", r.started)
	log.Info("test: starting", "loop", l, "uses_time", usesTime)

	m := &member{
		loop:     l,
		hasTicks: usesTime && len(r.ticks) > 0,
		expires:  usesTime && r.hasDeadlines,
		start:    time.Now().UnixMilli(),
		network:  r.env.NewNetwork(),
		store:    r.takeStore(),
		ended:    make(chan struct{}),
	}
	m.network.SetRoundTrip(2 * time.Millisecond)
	module, err := persistence.New(append(r.options(m), persistence.Logger(log))...)
	require.NoError(r.env, err)

	m.module = module
	if r.hasNamedStates {
		r.declareStates(m)
	}
	if m.hasTicks {
		for index, k := range r.ticks {
			module.OnTick(k.every, func(record *kgo.Record) error { return r.callTick(m, index, record) })
		}
	}
	r.countMember(m, +1)

	method := module.ProcessSequentially
	if l == atomically {
		method = module.ProcessAtomically
	}

	ctx, cancel := context.WithCancel(r.env.Ctx)
	m.cancel = cancel
	stopProbes := probe.Module(r.seed+uint64(r.started), module)
	go func() {
		defer close(m.ended)
		defer stopProbes()
		m.err = method(ctx, func(record *kgo.Record) error { return r.callRecord(m, record) })
		_ = module.Close(context.Background()) // the loop has returned the same error
	}()
	r.env.Cleanup(func() { <-m.ended })
	r.members = append(r.members, m)
}

func (r *run) declareStates(m *member) {
	m.states = make(map[string]*persistence.State[value])
	for _, name := range stateNames {
		m.states[name] = m.module.State[value](name)
		if !m.expires {
			continue
		}

		m.states[name].OnExpiry(func(record *kgo.Record, id string, v value) error {
			return r.callExpiry(m, record, expiry{slot{string(record.Key), name, id}, v})
		})
	}
}

// takeStore returns the store of an earlier member, with its outdated copies, or a new store.
func (r *run) takeStore() store.Store {
	if !r.hasStore {
		return nil
	}
	if len(r.freeStores) == 0 {
		return r.NewStore(r.env.TB)
	}

	oldest := r.freeStores[0]
	r.freeStores = r.freeStores[1:]
	return oldest
}

func (r *run) options(m *member) []persistence.Option {
	kafka := []kgo.Opt{m.network.Opt(), kgo.SessionTimeout(sessionTimeout), kgo.HeartbeatInterval(2 * time.Second), kgo.FetchMaxWait(5 * time.Second)}
	standbys := 1
	if r.isServerSide {
		kafka = append(kafka, kgo.ServerSideBalancer())
		standbys = persistence.AllMembers
	}

	opts := r.env.Options(kafka,
		persistence.WithTrace(persistence.Trace{CallRepeated: r.noteRepeat}),
		persistence.RevokeTimeout(revokeTimeout),
		persistence.TransactionTimeout(10*time.Second),
		persistence.CommitInterval(faketest.Pick(r.random, 50*time.Millisecond, 2*time.Second)))
	if r.hasNamedStates { // otherwise each partition has the same keys
		opts = append(opts, persistence.OnMismatch(persistence.SplitKey, persistence.Fail))
	}
	if m.store != nil {
		opts = append(opts, persistence.LocalStore(m.store))
	}
	if r.hasStandbys {
		opts = append(opts, persistence.Standbys(standbys))
	}
	if r.hasSmallBudget {
		opts = append(opts, persistence.MemoryBudget(1<<20))
	}
	if r.hasSmallTransactions {
		opts = append(opts, persistence.MaxBytesPerTransaction(smallTransaction))
	}
	if r.maxOutstanding > 0 {
		opts = append(opts, persistence.MaxOutstandingRecords(r.maxOutstanding))
	}
	if r.maxCalls > 0 {
		opts = append(opts, persistence.MaxConcurrentCalls(r.maxCalls))
	}

	// These options decide where the member's tables are cut.
	if limit := faketest.Pick(r.random, 0, 0, 1, 3, 10); limit > 0 {
		opts = append(opts, persistence.MaxWritesPerTransaction(limit))
	}
	return append(opts,
		persistence.TransactionInterval(faketest.Pick(r.random, 0, 20*time.Millisecond, 50*time.Millisecond, 300*time.Millisecond)),
		persistence.TransactionLinger(faketest.Pick(r.random, 0, 0, 10*time.Millisecond)))
}

// remove ends a member, and returns the result of its loop.
func (r *run) remove(m *member) error {
	m.cancel()
	select {
	case <-m.ended:
	case <-time.After(kit.Timeout):
		r.env.Fatalf("%s has not returned within %v", m.loop, kit.Timeout)
	}

	r.members = slices.DeleteFunc(r.members, func(other *member) bool { return other == m })
	r.countMember(m, -1)
	if m.store != nil {
		r.freeStores = append(r.freeStores, m.store)
	}
	return m.err
}

// crash ends a member without a final commit.
func (r *run) crash(m *member) {
	if m.hasEnded() {
		r.stop(m)
		return
	}

	r.logf("crashing a member under %s", m.loop)
	m.network.Cut()
	_ = r.remove(m) // any error can be a result of the cut
}

// stop ends a member gracefully. The member may also have ended by itself.
func (r *run) stop(m *member) {
	r.logf("stopping a member under %s", m.loop)
	if err := r.remove(m); err != nil && !isOnlyLate(err) && !errors.Is(err, errPlanned) {
		r.env.Fatalf("unexpected error of %s: %v", m.loop, err)
	}
}

// isOnlyLate reports whether err says only that a write or a call has outlasted RevokeTimeout.
func isOnlyLate(err error) bool {
	unflushed, isUnflushed := errors.AsType[*persistence.UnflushedError](err)
	for line := range strings.SplitSeq(err.Error(), "\n") {
		isLateWrite := isUnflushed && line == unflushed.Error()
		isLateCall := strings.Contains(line, "did not return during shutdown")
		if !isLateWrite && !isLateCall {
			return false
		}
	}
	return true
}

// replaceEnded starts a member for each member that has ended by itself.
func (r *run) replaceEnded() {
	for _, m := range slices.Clone(r.members) {
		if m.hasEnded() {
			require.Error(r.env, m.err, "%s has returned without a reason", m.loop)
			r.stop(m)
			r.start()
		}
	}
}

// isMixed reports whether members of both loops own partitions.
func (r *run) isMixed() bool {
	owners := make(map[loop]bool)
	for _, m := range r.members {
		for partition := range r.partitions {
			if _, err := m.module.Partition(partition); err == nil {
				owners[m.loop] = true
			}
		}
	}
	return len(owners) > 1
}
