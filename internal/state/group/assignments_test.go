package group

import (
	"errors"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence/internal/kafka/kafkaopts"
	"github.com/kafkafence/persistence/internal/kafka/wire"
)

type testHandle struct{ id int32 }

func (h *testHandle) ID() int32 { return h.id }

func handle(id int32) *testHandle { return &testHandle{id: id} }

func newAssignments() *Assignments[*testHandle] {
	return NewAssignments[*testHandle](new(sync.WaitGroup))
}

// assign returns new handles for the partitions, or nil if a has not registered them.
func assign(a *Assignments[*testHandle], generation int32, ids ...int32) (handles []*testHandle) {
	for _, id := range ids {
		handles = append(handles, handle(id))
	}
	if !a.Assign(wire.Member{Generation: generation}, handles) {
		return nil
	}
	return handles
}

func TestHandleIsReplacedOnlyWhileItsPartitionIsAssigned(t *testing.T) {
	refusal := errors.New("refused")
	for name, c := range map[string]struct {
		then     func(a *Assignments[*testHandle], p *testHandle)
		replaced bool
	}{
		"assigned":                  {func(*Assignments[*testHandle], *testHandle) {}, true},
		"refused":                   {func(a *Assignments[*testHandle], p *testHandle) { a.Refuse(p, refusal) }, true},
		"another partition revoked": {func(a *Assignments[*testHandle], _ *testHandle) { a.Revoke([]int32{1}) }, true},
		"revoked":                   {func(a *Assignments[*testHandle], _ *testHandle) { a.Revoke([]int32{0}) }, false},
		"forgotten":                 {func(a *Assignments[*testHandle], p *testHandle) { a.Forget(p) }, false},
		"ending":                    {func(a *Assignments[*testHandle], _ *testHandle) { a.End() }, false},
		"already replaced":          {func(a *Assignments[*testHandle], p *testHandle) { a.Replace(p, handle(0)) }, false},
		"refused and revoked": {func(a *Assignments[*testHandle], p *testHandle) {
			a.Refuse(p, refusal)
			a.Revoke([]int32{0})
		}, false},
		"reassigned": {func(a *Assignments[*testHandle], _ *testHandle) {
			a.Revoke([]int32{0})
			assign(a, 2, 0)
		}, false},
	} {
		t.Run(name, func(t *testing.T) {
			a := newAssignments()
			p := assign(a, 1, 0, 1)[0]
			c.then(a, p)
			require.Equal(t, c.replaced, a.IsCurrent(p))
			next := handle(0)
			require.Equal(t, c.replaced, a.Replace(p, next))
			if c.replaced {
				found, err := a.Find(0)
				require.NoError(t, err)
				require.Same(t, next, found)
				require.False(t, a.Forget(p), "the partition has a newer handle")
				require.Same(t, next, a.Handles()[0])
			}
		})
	}
}

func TestRefusedPartitionKeepsItsErrorUntilRevoked(t *testing.T) {
	reason := errors.New("refused")
	a := newAssignments()
	handles := assign(a, 1, 0, 1)
	require.True(t, a.Refuse(handles[0], reason))
	_, err := a.Find(0)
	require.ErrorIs(t, err, reason)
	require.Equal(t, handles[1:], a.Handles())
	require.Equal(t, handles[1:], a.Revoke([]int32{0, 1}), "the refused partition's handle has already ended")
	p, err := a.Find(0)
	require.NoError(t, err, "the partition is no longer assigned")
	require.Nil(t, p)
	require.False(t, a.Refuse(handles[1], reason), "the partition is being revoked")
}

func TestAnEndingMemberGetsNoHandles(t *testing.T) {
	a := newAssignments()
	handles := assign(a, 1, 2, 0)
	require.Equal(t, []*testHandle{handles[1], handles[0]}, a.End())
	require.Empty(t, assign(a, 2, 3))
	require.True(t, a.Knows(2))
	require.False(t, a.Knows(1))
}

func TestConsecutiveFencesAreCounted(t *testing.T) {
	const session = 10 * time.Second
	a, at := newAssignments(), time.Unix(0, 0)
	p := assign(a, 1, 0)[0]
	count := func(after time.Duration, generation int32, served bool) int {
		at = at.Add(after)
		return a.CountFence(p, generation, served, at, session).Times
	}
	require.Equal(t, 1, count(0, 1, false), "in its first takeover")
	require.Equal(t, 1, count(time.Second, 1, false), "a fence before the partition is served again does not count")
	require.Equal(t, 2, count(time.Second, 1, true))
	require.Equal(t, 3, count(session, 1, true))
	require.Equal(t, 1, count(session+1, 1, true), "after more than a session timeout")
	require.Equal(t, 2, count(time.Second, 1, true))
	require.Equal(t, 1, count(time.Second, 2, true), "in another generation")
}

// Under KIP-848, a generation arrives together with its assignment. During an upgrade, brokers may advertise the
// protocol but reject it. The member then falls back to the classic protocol, where the assignment arrives
// later.
func TestClassicFallbackWaitsForTheAssignment(t *testing.T) {
	a := newAssignments()
	m := NewMember(Config{User: kafkaopts.User{ServerSide: true}, KnowsAssignment: a.Knows}, nil)
	require.True(t, m.KnowsAssignment(wire.Member{Generation: 1}))
	m.conns.OnBrokerE2E(kgo.BrokerMetadata{}, kmsg.JoinGroup.Int16(), kgo.BrokerE2E{})
	require.False(t, m.KnowsAssignment(wire.Member{Generation: 1}))
	a.Assign(wire.Member{Generation: 1}, nil)
	require.True(t, m.KnowsAssignment(wire.Member{Generation: 1}))
}

// askingHandle asks for the assignments whenever it is called.
type askingHandle struct{ a *Assignments[*askingHandle] }

func (h *askingHandle) ID() int32 {
	if !h.a.mu.TryLock() {
		panic("a handle is called under the lock")
	}
	h.a.mu.Unlock()
	return 0
}

func TestNoHandleIsCalledUnderTheLock(t *testing.T) {
	a := NewAssignments[*askingHandle](new(sync.WaitGroup))
	first, second := &askingHandle{a}, &askingHandle{a}

	require.True(t, a.Assign(wire.Member{Generation: 1}, []*askingHandle{first}))
	require.Equal(t, 1, a.CountFence(first, 1, true, time.Now(), time.Second).Times)
	a.ResetFences(first)
	require.True(t, a.Refuse(first, errors.New("refused")))
	require.True(t, a.Replace(first, second))
	require.True(t, a.IsCurrent(second))
	require.Len(t, a.End(), 1)
	require.True(t, a.Forget(second))
}

func TestAPartitionCountsUntilItIsRevokedAndReleased(t *testing.T) {
	a := newAssignments()
	handles := assign(a, 1, 0, 1, 2)
	a.Refuse(handles[2], errors.New("refused"))
	a.Revoke([]int32{0})
	require.Equal(t, 3, a.Len())

	a.Forget(handles[0])
	a.Revoke([]int32{2})
	require.Equal(t, 1, a.Len())
}
