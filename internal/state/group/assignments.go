package group

import (
	"cmp"
	"slices"
	"sync"
	"time"

	"github.com/kafkafence/persistence/internal/kafka/wire"
)

// Handle identifies one ownership of a partition. Its zero value means no ownership.
type Handle interface {
	comparable
	ID() int32
}

func none[H Handle]() (zero H) { return zero }

// Assignments tracks the partitions assigned to this member and the handle of each one's latest
// ownership. It does no I/O and is safe for concurrent use. The transitions of a partition are:
//
//	assigned  Assign registers a handle, and a takeover begins.
//	fenced    Replace registers a new handle, unless the caller has counted MaxFences.
//	refused   Refuse records the reason, which stays until the caller retries with Replace.
//	revoked   The handle stays until Forget, and is not replaced.
//
// Callers wait before they replace a handle, and the partition may be revoked in the meantime. So
// Replace succeeds only if the old handle is still current; see IsCurrent.
//
// Code that holds other locks asks for the handles, so nothing is called under the lock, not even a handle's ID.
type Assignments[H Handle] struct {
	owners *sync.WaitGroup // see NewAssignments

	mu struct {
		sync.Mutex
		ended      bool   // set by End: no more handles are registered
		memberID   string // to which the latest assignment was made; empty if its session is lost
		generation int32  // latest generation whose assignment has arrived
		partitions map[int32]*Assignment[H]
	}
}

type Assignment[H Handle] struct {
	assigned bool  // the group has assigned the partition and has not begun to revoke it
	Handle   H     // handle of the latest ownership; zero if that has ended and will not be replaced
	Refused  error // why the partition is not being processed, or nil; if set, Handle's ownership has ended
	fences   fenceCount
}

// fenceCount counts a partition's consecutive fences: those in one generation, each within a session
// timeout of the previous one.
type fenceCount struct {
	Generation int32
	Times      int
	Last       time.Time
}

// MaxFences is the number of consecutive fences in one generation at which a member stops
// reacquiring a partition.
const MaxFences = 3

// NewAssignments returns Assignments without partitions. Assign adds 1 to owners for each handle that it registers, so a
// Wait after End covers all of them. The caller of Assign calls Done.
func NewAssignments[H Handle](owners *sync.WaitGroup) *Assignments[H] {
	a := &Assignments[H]{owners: owners}
	a.mu.partitions = make(map[int32]*Assignment[H])
	return a
}

// Assign registers the handles of the partitions that are newly assigned in member's generation. After End it registers
// none, and returns false.
func (a *Assignments[H]) Assign(member wire.Member, handles []H) bool {
	byID := make(map[int32]H, len(handles))
	for _, p := range handles {
		byID[p.ID()] = p
	}

	a.mu.Lock()
	defer a.mu.Unlock()
	a.mu.memberID = member.ID
	a.mu.generation = member.Generation
	if a.mu.ended {
		return false
	}

	for id, p := range byID {
		entry := a.mu.partitions[id]
		if entry == nil {
			entry = new(Assignment[H])
			a.mu.partitions[id] = entry
		}
		entry.assigned, entry.Refused, entry.Handle = true, nil, p
	}
	a.owners.Add(len(handles))
	return true
}

// Knows reports whether the latest assignment received is that of the given generation.
func (a *Assignments[H]) Knows(generation int32) bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.mu.generation == generation
}

// MarkSessionLost records that the group session has failed, so that the member has no assignment until the next Assign.
func (a *Assignments[H]) MarkSessionLost() {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.mu.memberID = ""
}

// Revoke marks partitions as no longer assigned and returns the handles that the caller must
// release.
func (a *Assignments[H]) Revoke(ids []int32) (handles []H) {
	a.mu.Lock()
	defer a.mu.Unlock()
	for _, id := range ids {
		entry := a.mu.partitions[id]
		if entry == nil {
			continue
		}
		if entry.Refused != nil {
			entry.Handle, entry.Refused = none[H](), nil // a refused partition's ownership has already ended
		}
		entry.assigned = false
		if entry.Handle != none[H]() {
			handles = append(handles, entry.Handle)
		}
	}
	return handles
}

// End stops the registration of handles, at shutdown, and returns those that the caller must release.
func (a *Assignments[H]) End() []H {
	a.mu.Lock()
	a.mu.ended = true
	a.mu.Unlock()
	return a.Handles()
}

func (a *Assignments[H]) HasEnded() bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.mu.ended
}

// IsCurrent reports whether p is the latest handle of a partition that is still assigned. It is
// false after End.
func (a *Assignments[H]) IsCurrent(p H) bool {
	id := p.ID()
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.currentLocked(id, p) != nil
}

// currentLocked returns the entry of p's partition if p is current, and nil otherwise.
func (a *Assignments[H]) currentLocked(id int32, p H) *Assignment[H] {
	if entry := a.mu.partitions[id]; entry != nil && entry.assigned && entry.Handle == p && !a.mu.ended {
		return entry
	}
	return nil
}

// Replace registers next as the successor of p, whose ownership has ended, and clears any refusal. It does nothing and
// returns false if p is not current.
func (a *Assignments[H]) Replace(p, next H) bool {
	id := p.ID()
	a.mu.Lock()
	defer a.mu.Unlock()
	entry := a.currentLocked(id, p)
	if entry != nil {
		entry.Handle, entry.Refused = next, nil
	}
	return entry != nil
}

// Refuse records why p's partition stays assigned without being processed. p's ownership must have
// ended. Refuse does nothing and returns false if p is not current.
func (a *Assignments[H]) Refuse(p H, reason error) bool {
	id := p.ID()
	a.mu.Lock()
	defer a.mu.Unlock()
	entry := a.currentLocked(id, p)
	if entry != nil {
		entry.Refused = reason
	}
	return entry != nil
}

// Forget removes a handle whose ownership has ended, and reports whether it was the partition's
// latest.
func (a *Assignments[H]) Forget(p H) bool {
	id := p.ID()
	a.mu.Lock()
	defer a.mu.Unlock()
	entry := a.mu.partitions[id]
	if entry == nil || entry.Handle != p {
		return false
	}
	entry.Handle = none[H]()
	return true
}

// CountFence records that p was fenced and returns the updated count. served is false for a fence
// during the takeover, which is counted as part of the previous fence if there is one.
//
// The count restarts in a new generation, and when a served partition is fenced more than sessionTimeout after
// the previous fence.
func (a *Assignments[H]) CountFence(p H, generation int32, served bool, now time.Time, sessionTimeout time.Duration) fenceCount {
	id := p.ID()
	a.mu.Lock()
	defer a.mu.Unlock()
	entry := a.mu.partitions[id]
	if entry == nil {
		return fenceCount{}
	}

	hasLapsed := served && now.Sub(entry.fences.Last) > sessionTimeout
	if entry.fences.Generation != generation || hasLapsed {
		entry.fences = fenceCount{Generation: generation}
	}
	if served || entry.fences.Times == 0 {
		entry.fences.Times++
		entry.fences.Last = now
	}
	return entry.fences
}

// ResetFences makes the next fence of p's partition the first.
func (a *Assignments[H]) ResetFences(p H) {
	id := p.ID()
	a.mu.Lock()
	defer a.mu.Unlock()
	if entry := a.currentLocked(id, p); entry != nil {
		entry.fences = fenceCount{}
	}
}

// Find returns a partition's handle, or the reason why it is refused. Both are zero if the partition
// has no handle.
func (a *Assignments[H]) Find(id int32) (H, error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	switch entry := a.mu.partitions[id]; {
	case entry == nil:
		return none[H](), nil
	case entry.Refused != nil:
		return none[H](), entry.Refused
	default:
		return entry.Handle, nil
	}
}

// Handles returns the handles of all partitions that are not refused, sorted by partition.
func (a *Assignments[H]) Handles() []H {
	entries, _ := a.List()
	var all []H
	for _, entry := range entries {
		if entry.Refused == nil {
			all = append(all, entry.Handle)
		}
	}
	slices.SortFunc(all, func(a, b H) int { return cmp.Compare(a.ID(), b.ID()) })
	return all
}

// Len returns the number of the member's partitions, including those that are refused or being released.
func (a *Assignments[H]) Len() (count int) {
	a.mu.Lock()
	defer a.mu.Unlock()
	for _, entry := range a.mu.partitions { // the entry of a released partition stays
		if entry.assigned || entry.Handle != none[H]() {
			count++
		}
	}
	return count
}

// Status says who has received the latest assignment, and whether further ones are accepted.
type Status struct {
	MemberID string // empty before the first Assign, and from MarkSessionLost until the next one
	Ended    bool   // End was called
}

// List returns a copy of every partition that has a handle, and the status at the same moment.
func (a *Assignments[H]) List() ([]Assignment[H], Status) {
	a.mu.Lock()
	defer a.mu.Unlock()

	entries := make([]Assignment[H], 0, len(a.mu.partitions))
	for _, entry := range a.mu.partitions {
		if entry.Handle != none[H]() {
			entries = append(entries, *entry)
		}
	}
	return entries, Status{MemberID: a.mu.memberID, Ended: a.mu.ended}
}
