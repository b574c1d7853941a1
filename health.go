package persistence

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/kafkafence/persistence/internal/commit"
	"github.com/kafkafence/persistence/internal/consumer"
	"github.com/kafkafence/persistence/internal/group"
	"github.com/kafkafence/persistence/internal/placement"
	"github.com/kafkafence/persistence/internal/wire"
)

// Stage is how far a member has come with a partition.
type Stage int

const (
	// StageTakeover: it was assigned, and is being taken over, or waits for the
	// same partition of another input to be assigned; Err says so then.
	StageTakeover Stage = iota
	// StageRecovery: the handler is running, and has not asked for events yet:
	// it recovers.
	StageRecovery
	// StageServing: the handler polls.
	StageServing
	// StageLeaving: it is being given up.
	StageLeaving
	// StageRefused: it is assigned, and was not taken over, or its handler has
	// refused it; Err says why.
	StageRefused
	// StageInterrupted: the handler polls, and for at least 30 s the input could
	// not be read; Err says why. It is tried again, and may pass.
	StageInterrupted
)

var stages = [...]string{"takeover", "recovery", "serving", "leaving", "refused", "interrupted"}

func (s Stage) String() string {
	if s < 0 || int(s) >= len(stages) {
		return fmt.Sprintf("Stage(%d)", int(s))
	}
	return stages[s]
}

// MarshalText makes a Stage readable in JSON.
func (s Stage) MarshalText() ([]byte, error) { return []byte(s.String()), nil }

// Health is the state of a member, for readiness and liveness endpoints, also as JSON, which has
// errors by their texts. It is read without asking Kafka.
type Health struct {
	Joined     bool              // a live member of the group, which has answered within the session timeout, and not stopping
	Partitions []PartitionHealth // those assigned to it, in order
	Err        error             // why Run ended, or is ending; nil while it runs, and after Close
	Missing    string            // what Ready says; empty: it is ready

	// Partitioner is an ErrPartitioner if sampled keys contradict InputPartitioner, and names the partitioner that
	// fits. It fails Ready only if two inputs use different partitioners, which makes joins wrong.
	Partitioner error `json:",omitempty"`
}

// PartitionHealth is the state of one assigned partition.
type PartitionHealth struct {
	Topic     string // input
	Partition int32
	Stage     Stage
	Waiting   int           // writes that are queued or in flight
	Recovery  *RecoveryInfo // the present or last recovery; nil if none began
	Err       error         // why it was refused or interrupted, or its recovery failed, or that its handler is stuck
	Why       string        // the text of Err
	Merge     *MergeHealth  `json:",omitempty"` // the merge of several inputs; nil with one input
}

// texted is an error that JSON shows by its text. Most errors have nothing else to show, and one of a handler may have
// fields that cannot be encoded, for which there would be no JSON at all.
type texted struct{ error }

func byText(err error) error {
	if err == nil {
		return nil
	}
	return texted{err}
}

func (e texted) Unwrap() error { return e.error }

func (e texted) MarshalText() ([]byte, error) { return []byte(e.Error()), nil }

// Health returns the member's present state. It does not block.
func (m *Module) Health() Health {
	member := m.group.Current()
	h := Health{Partitions: []PartitionHealth{}}
	ended := m.assigned.Each(func(a *group.Assignment[*Partition]) {
		if a.Refused != nil {
			h.Partitions = append(h.Partitions, PartitionHealth{Topic: a.Handle.Topic(), Partition: a.Handle.id, Stage: StageRefused, Err: a.Refused})
		} else {
			h.Partitions = append(h.Partitions, a.Handle.health())
		}
	})
	h.Partitions = append(h.Partitions, m.splitPartitions()...)
	_, lacking := m.incomplete()
	for _, id := range lacking {
		h.Partitions = append(h.Partitions, PartitionHealth{Topic: m.topics.Primary().Name, Partition: id, Stage: StageRefused,
			Err: fmt.Errorf("persistence: partition %d is not served because it does not exist in all inputs: %w", id, ErrPartitionMismatch)})
	}
	h.Joined = commit.Joined(member) && !ended && m.group.RespondedSince(time.Now().Add(-m.cfg.user.SessionTimeout))
	m.mu.Lock()
	h.Err = m.mu.failed
	m.mu.Unlock()
	slices.SortFunc(h.Partitions, func(a, b PartitionHealth) int { return cmp.Compare(a.Partition, b.Partition) })
	h.Err = byText(h.Err)
	h.Partitioner = byText(m.placement.monitor.Mismatch())
	for i := range h.Partitions {
		p := &h.Partitions[i]
		if p.Err != nil {
			p.Why, p.Err = p.Err.Error(), byText(p.Err)
		}
		if p.Recovery != nil && p.Recovery.Err != nil {
			shown := *p.Recovery
			shown.Err, p.Recovery = byText(shown.Err), &shown
		}
	}
	if err := h.Ready(); err != nil {
		h.Missing = err.Error()
	}
	return h
}

func (p *Partition) health() PartitionHealth {
	h := PartitionHealth{Topic: p.Topic(), Partition: p.id, Waiting: p.unanswered(), Recovery: p.recovery.Load(), Merge: p.mergeHealth()}
	if h.Recovery != nil {
		h.Err = h.Recovery.Err
	}
	if e := p.stuck.Load(); e != nil {
		h.Err = e
	}
	blocked := p.blockingTransaction()
	interrupted := errors.Join(p.inputs.MergeStall(), blocked)
	for _, in := range p.inputs.All {
		interrupted = errors.Join(interrupted, in.Interrupted())
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	switch {
	case p.mu.state == revoking || p.mu.state == dead:
		h.Stage = StageLeaving
	case p.mu.polled && interrupted != nil:
		h.Stage, h.Err = StageInterrupted, errors.Join(interrupted, h.Err)
	case p.mu.polled:
		h.Stage = StageServing
	case p.mu.state == owned:
		h.Stage = StageRecovery
	}
	h.Err = cmp.Or(h.Err, blocked)
	return h
}

// Ready is nil when the member has joined and serves everything that is assigned
// to it, which may be nothing. Else it says what is missing.
func (h Health) Ready() error {
	switch {
	case h.Err != nil:
		return h.Err
	case !h.Joined:
		return errors.New("not a member of the group")
	}
	var missing []error
	if errors.Is(h.Partitioner, placement.ErrNotCopartitioned) {
		missing = append(missing, h.Partitioner)
	}
	for _, p := range h.Partitions {
		switch r := p.Recovery; {
		case p.Stage == StageServing:
		case p.Err != nil:
			missing = append(missing, fmt.Errorf("partition %d: %v: %w", p.Partition, p.Stage, p.Err))
		case (p.Stage == StageTakeover || p.Stage == StageRecovery) && r != nil && r.Target >= 0:
			missing = append(missing, fmt.Errorf("partition %d: %v: at offset %d of %d, %d snapshots", p.Partition, p.Stage, r.Position, r.Target, r.Records))
		default:
			missing = append(missing, fmt.Errorf("partition %d: %v", p.Partition, p.Stage))
		}
	}
	return errors.Join(missing...)
}

// Alive is nil while the member can still come to serve by itself: not after Run
// ended with an error, and not while a partition's recovery has failed for
// want of progress or its handler is stuck (see HandlerTimeout). A recovery that
// goes on is alive.
func (h Health) Alive() error {
	if h.Err != nil {
		return h.Err
	}
	for _, p := range h.Partitions {
		stalled, stuck := (*RecoveryStalledError)(nil), (*HandlerStuckError)(nil)
		if errors.As(p.Err, &stalled) || errors.As(p.Err, &stuck) {
			return p.Err
		}
	}
	return nil
}

// MergeHealth is the state of the timestamp merge of a partition with several inputs.
type MergeHealth struct {
	Waits       []MergeWaitInfo // the inputs that Poll is waiting for; short waits are normal
	Expired     int64           // how often MergeWait has expired during this ownership
	LastExpired *MergeWaitInfo  // the latest of those waits, or nil
}

// MergeWaitInfo describes an input partition that holds up the events of the other inputs.
type MergeWaitInfo struct {
	Topic     string
	Partition int32
	// Reason is "log end" until the leader has reported where the log ends, "fetch" while records below that end are
	// being fetched, and "open transaction" while a transaction blocks them. MergeWait limits only the last.
	Reason   string
	Position int64 // the next offset to read
	End      int64 // the offset to reach; -1 if it is not known yet
	Waited   time.Duration
}

// mergeHealth returns nil for a partition with one input.
func (p *Partition) mergeHealth() *MergeHealth {
	if len(p.inputs.All) == 1 {
		return nil
	}
	waits, expired, last := p.inputs.MergeStatus()
	h := &MergeHealth{Expired: expired}
	for _, w := range waits {
		h.Waits = append(h.Waits, MergeWaitInfo(w))
	}
	if expired > 0 {
		h.LastExpired = new(MergeWaitInfo(last))
	}
	return h
}

// Lag is how far the input of an assigned partition is ahead of what is done, in offsets. Markers
// of transactions take offsets too; those that were read count as done.
type Lag struct {
	Topic     string // input
	Partition int32  // with several inputs there is a Lag for each
	Start     int64  // of the log
	Done      int64  // the next event that is not done, as far as the partition is served; else what the group has committed, or -1
	Stable    int64  // the last stable offset: what comes from there on waits for an open transaction
	End       int64  // the high watermark
}

// Behind is how many offsets are not done, those of Open included. It comes down to 0.
func (l Lag) Behind() int64 { return l.End - min(max(l.Done, l.Start), l.End) }

// Open is how many offsets wait for an open transaction of the input's producers.
func (l Lag) Open() int64 { return l.End - l.Stable }

// Lag asks the brokers, in a few requests for all assigned partitions, and returns them in order. It
// blocks until they have answered or ctx ends. An error is about the partitions that are missing.
func (m *Module) Lag(ctx context.Context) ([]Lag, error) {
	var all []Lag
	var faults []error
	var mu sync.Mutex
	var asking sync.WaitGroup
	ask := func(in *consumer.InputPartition, owned bool) {
		asking.Go(func() {
			l, err := lagOf(ctx, in, owned)
			mu.Lock()
			defer mu.Unlock()
			if err != nil {
				faults = append(faults, fmt.Errorf("persistence: fetching the lag of %v: %w", in, err))
			} else {
				all = append(all, l)
			}
		})
	}
	handled := make(map[int32]bool)
	m.assigned.Each(func(a *group.Assignment[*Partition]) {
		handled[a.Handle.id] = true
		for _, in := range a.Handle.inputs.All {
			ask(in, a.Handle.isOwned())
		}
	})
	inputs := m.topics.Inputs()
	for _, id := range m.here.Incomplete(len(inputs)) { // until another input's is assigned here, too
		for _, topic := range inputs {
			if !handled[id] && m.here.Has(topic.Name, id) {
				ask(consumer.NewInputPartition(topic, id, nil, nil), false)
			}
		}
	}
	asking.Wait()
	slices.SortFunc(all, func(a, b Lag) int {
		return cmp.Or(cmp.Compare(a.Partition, b.Partition), cmp.Compare(a.Topic, b.Topic))
	})
	return all, errors.Join(faults...)
}

func lagOf(ctx context.Context, in *consumer.InputPartition, owned bool) (Lag, error) {
	done := in.Offsets.Committable().Offset // first: it may be at the end
	if !owned {
		last, err := in.Topic.Committed.Latest(ctx, in.ID)
		if err != nil {
			return Lag{}, err
		}
		done = last.Offset
	}
	b, err := wire.ReadBounds(ctx, in.Topic.List, in.Topic.Name, in.ID)
	if err != nil {
		return Lag{}, err
	}
	end := max(b.End, b.Stable) // which are asked for at the same time, while the log grows
	return Lag{Topic: in.Topic.Name, Partition: in.ID, Start: b.Start, Done: done, Stable: b.Stable, End: end}, nil
}
