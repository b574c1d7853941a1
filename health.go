package persistence

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/base/outage"
	"github.com/kafkafence/persistence/internal/base/wait"
	"github.com/kafkafence/persistence/internal/kafka/placement"
	"github.com/kafkafence/persistence/internal/kafka/wire"
	"github.com/kafkafence/persistence/internal/state/commit"
	"github.com/kafkafence/persistence/internal/state/consumer"
	"github.com/kafkafence/persistence/internal/state/group"
	"github.com/kafkafence/persistence/internal/state/group/standby"
	"github.com/kafkafence/persistence/internal/state/ownership"
	"github.com/kafkafence/persistence/internal/state/watchdog"
)

// This file reports a member's status: readiness and liveness from local state, and consumer lag from
// the brokers. It ends with the watchdog, whose findings are part of that status.

// Health returns the member's current status. It sends no requests and does not block.
func (m *Module) Health() Health {
	if err := m.watchdog.Deadlock(); err != nil { // the rest of the status needs the locks
		return Health{Partitions: []PartitionHealth{}, Missing: err.Error(), blocked: err}
	}

	member := m.group.Current()
	partitions, assignment := m.partitionsHealth()
	ended := assignment.Ended
	h := Health{Partitions: partitions}

	// kgo has a generation before the assignment arrives, and can keep it after an eviction. Without partitions or standbys
	// to wait for, such a member would look like a spare that is ready.
	isMember := commit.Joined(member) && assignment.MemberID == member.ID
	h.Joined = isMember && !ended && m.group.RespondedSince(time.Now().Add(-m.cfg.user.SessionTimeout))
	h.blocked = m.watchdog.BlockedCallback()
	if h.blocked != nil {
		h.Joined = false
	}

	m.mu.Lock()
	failure := m.mu.fatalErr
	m.mu.Unlock()
	h.Err = asTextError(failure)
	if report, ok := m.outages.Member.Current(); ok && !ended {
		h.Outage = m.outageInfo(report)
	}

	h.Store = m.storeHealth()
	if m.standbys != nil {
		h.WarmingUp, h.HandingOver = m.standbys.State()
		h.HandingOver = h.HandingOver && !ended
	}
	h.Partitioner = asTextError(m.placement.Mismatch())
	h.SplitKeys = m.placement.Splits.Finding()
	h.OtherCluster = asTextError(m.outages.Brokers.Cluster().OtherCluster())
	h.Throttled = m.outages.Brokers.Throttling().Quotas()

	if err := h.Ready(); err != nil {
		h.Missing = err.Error()
	}
	return h
}

// partitionsHealth returns Health.Partitions, and the status of the assignment at the same moment.
func (m *Module) partitionsHealth() (all []PartitionHealth, assignment group.Status) {
	all = []PartitionHealth{} // in JSON, an empty list instead of null
	assigned, assignment := m.assigned.List()
	for _, a := range assigned {
		if a.Refused != nil {
			all = append(all, PartitionHealth{Topic: a.Handle.Topic(), Partition: a.Handle.id, Stage: StageRefused, Err: a.Refused})
		} else {
			all = append(all, a.Handle.health())
		}
	}

	all = append(all, m.splitPartitions()...)
	_, notInAllInputs := m.incompletePartitions()
	for _, id := range notInAllInputs {
		err := errdefs.AlsoMatching(fmt.Errorf("persistence: partition %d is not served because it does not exist in all inputs", id), ErrPartitionMismatch)
		all = append(all, PartitionHealth{Topic: m.topics.Primary().Name, Partition: id, Stage: StageRefused, Err: err})
	}
	slices.SortFunc(all, func(a, b PartitionHealth) int { return cmp.Compare(a.Partition, b.Partition) })

	for i := range all {
		p := &all[i]
		if p.Err != nil {
			p.Why = p.Err.Error()
			p.Err = asTextError(p.Err)
		}
		if p.Recovery != nil && p.Recovery.Err != nil {
			recovery := *p.Recovery // other callers share the original
			recovery.Err = asTextError(recovery.Err)
			p.Recovery = &recovery
		}
	}
	return all, assignment
}

// Health is the status of a member at one moment, for readiness and liveness probes. It can be
// encoded as JSON, in which errors appear as strings.
type Health struct {
	// Joined is true if the member is active in its group: it has received an assignment, possibly empty, in
	// its current group session, and has heard from the coordinator within the session timeout. Joined is false
	// while the member is blocked in a callback or is shutting down.
	Joined     bool
	Partitions []PartitionHealth // the assigned partitions, in ascending order
	Err        error             // the fatal error that ended or is ending Run; nil otherwise
	Missing    string            // text of the error from Ready; empty if the member is ready

	// Outage is set while an outage keeps the member from starting, or from reaching its group coordinator. An
	// outage that affects a partition is reported in PartitionHealth.Outage.
	Outage *OutageInfo `json:",omitempty"`

	// OtherCluster is set for a minute after a broker's address or a seed has led to another cluster than the one in
	// which the member started. The error names the address and both cluster IDs. The member treats that broker as
	// unreachable, so readiness is affected only if the member needs the broker.
	//
	// Run fails once every seed has led to another cluster for a minute, unless a broker of the member's own cluster
	// still accepts connections.
	OtherCluster error `json:",omitempty"`

	// Throttled lists the quotas to look for if a broker has throttled a request in the last 30 s: "consumer_byte_rate"
	// for fetches, "producer_byte_rate" for writes, "controller_mutation_rate" for new topics and partitions, and
	// "request_percentage" for other requests. Brokers do not name the quota, and request_percentage can throttle every
	// kind of request. The steps of a job usually have the same list. Throttled does not affect readiness.
	//
	// The member adapts to each quota:
	//
	//   - Under consumer_byte_rate, it asks for less in each fetch, until the throttling ends. It cannot split a
	//     record batch. A batch must fit into what other fetches leave of ten seconds of quota, so allow at least
	//     200 kB/s above the live traffic for batches of 1 MB.
	//   - Under producer_byte_rate, it makes its transactions smaller. It cannot split a single write. If a write
	//     cannot complete within [TransactionTimeout], write less at a time, or raise the timeout.
	//   - Under controller_mutation_rate, it waits until it may create its topics.
	//   - Under request_percentage, it waits before its next request.
	//
	// A quota that is lowered during heavy traffic can delay a member's heartbeats once, and so cause a rebalance.
	Throttled []string `json:",omitempty"`

	// Partitioner is set if the sampled keys contradict InputPartitioner. The error matches ErrPartitioner, and
	// names the partitioner that fits the keys. It makes Ready fail only if joins would be wrong: two inputs
	// use different partitioners, and the same key was seen in different partitions of the two inputs.
	Partitioner error `json:",omitempty"`

	// SplitKeys is set once the member has seen a key in two partitions, so that the key has two states. The text names the key
	// and the remedy. It stays set until the member stops, and does not affect readiness.
	//
	// The member compares a sample of 256 keys whose records have changed their own state with each other, and with a sample of the
	// recovered states. In a loop, it sees the snapshots of [Snapshot.Update] and [NewSnapshot]. It does not check a flow with
	// Spec.Key, or the keys for which a loop's or flow's [InputPartitioner] returns -1, as [AnyPartition] does.
	//
	// These are the splits that [SplitKey] has not prevented. A member that lacks some partitions may never see a key twice,
	// but fencectl doctor compares all partitions.
	SplitKeys string `json:",omitempty"`

	// Store describes the local copies of the state. It is nil if the member keeps no copies, or has not opened
	// them yet.
	Store *StoreHealth `json:",omitempty"`

	// WarmingUp lists the partitions whose copies a new member with Standbys is still waiting for. Once all the
	// copies have been warm, or WarmUpTimeout has expired, the list stays empty.
	WarmingUp []int32 `json:",omitempty"`
	// HandingOver is true while a stopping member waits for other members to take its partitions over.
	HandingOver bool `json:",omitempty"`

	blocked error // set while a callback of the application or a deadlock holds up the whole member
}

// Ready is the readiness check. It returns nil if the member has joined the group and is serving all
// its assigned partitions, even if there are none. Otherwise the error lists what is not ready.
//
// With [Standbys], a new member is ready only after its copies have become warm, so that a rolling deploy
// does not stop the next member too early. A copy that falls behind later does not affect readiness.
func (h Health) Ready() error {
	switch {
	case h.Err != nil:
		return h.Err
	case h.blocked != nil:
		return h.blocked
	case h.HandingOver:
		return errors.New("handing partitions over before stopping")
	case !h.Joined && h.Outage != nil:
		return fmt.Errorf("not a member of the group; %w", h.Outage.asError())
	case !h.Joined && len(h.WarmingUp) > 0:
		return fmt.Errorf("not a member of the group; warming up the copies of partitions %v", h.WarmingUp)
	case !h.Joined:
		return errors.New("not a member of the group")
	}
	var missing []error
	if len(h.WarmingUp) > 0 {
		missing = append(missing, fmt.Errorf("warming up the copies of partitions %v", h.WarmingUp))
	}
	if errors.Is(h.Partitioner, placement.ErrNotCopartitioned) {
		missing = append(missing, h.Partitioner)
	}
	for _, p := range h.Partitions {
		switch r := p.Recovery; {
		case p.Stage == StageServing: // it is ready, so nothing is missing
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

// Alive is the liveness check. It returns an error if Run has failed, a recovery has failed with a
// [*RecoveryStalledError], a handler is stuck (see [HandlerTimeout]), or the member is deadlocked (see [ProgressTimeout]).
// A member counts as alive during a long recovery that is making progress, and while it waits for an outage to end.
//
// Read the error before you restart a member manually, because a restart does not help if the cause is in the
// cluster.
func (h Health) Alive() error {
	if h.Err != nil {
		return h.Err
	}
	if errors.Is(h.blocked, watchdog.ErrDeadlock) {
		return h.blocked
	}
	for _, p := range h.Partitions {
		stalled, stuck := (*RecoveryStalledError)(nil), (*HandlerStuckError)(nil)
		hasFailedRecovery := errors.As(p.Err, &stalled) && !isStalledByOutage(stalled)
		if hasFailedRecovery || errors.As(p.Err, &stuck) {
			return p.Err
		}
	}
	return nil
}

// PartitionHealth is the status of one assigned partition.
type PartitionHealth struct {
	Topic     string // primary input topic
	Partition int32
	Stage     Stage
	Waiting   int           // number of writes and submitted batches queued or in flight
	Recovery  *RecoveryInfo // the current or last recovery; nil if none has started
	Err       error         // why the partition is refused, blocked or interrupted, or the error of a failed recovery or stuck handler
	Why       string        // the text of Err
	Merge     *MergeHealth  `json:",omitempty"` // the merge of several inputs; nil with one input
	Stall     *StallInfo    `json:",omitempty"` // set while the partition is stalled
	Outage    *OutageInfo   `json:",omitempty"` // set while a transient fault of the cluster holds the partition up
	Failing   *FailingInfo  `json:",omitempty"` // set while nearly all events fail, or many have unknown schema IDs

	// SlowCall is set while a call of your code has been running for at least a sixth of [ProgressTimeout].
	SlowCall *SlowCallInfo `json:",omitempty"`

	// TimerWait is set while a flow's wall-clock timers from before the takeover are due, but are waiting for the
	// backlog; see flow.WallClock. The text says how many events are left. TimerWait does not affect readiness.
	TimerWait string `json:",omitempty"`

	// Tick is set if the module has ticks or deadlines, once the partition has been taken over; see [Module.OnTick] and [State.OnExpiry].
	Tick *TickHealth `json:",omitempty"`

	// Queued is the number of events that a job's step has read from its links (the topics between steps), and
	// holds in memory until event time reaches them. The committed offsets stay behind these events for up to 3
	// minutes, which counts as neither a stall nor lag.
	Queued int `json:",omitempty"`

	// MissingRows is the number of rows of a job's table that are missing or outdated, because records in this
	// partition of the table's topic could not be decoded. A row is restored once a member can decode its
	// record, or a newer record arrives for its key. MissingRows does not affect readiness.
	MissingRows int `json:",omitempty"`

	// TableWait is set while the events of a job's step have been waiting for a table for at least a second.
	TableWait *TableWaitInfo `json:",omitempty"`

	// EventTime is set once a flow with flow.WatermarkClock has recovered the partition. A job's tables have no
	// event time, so EventTime omits the inputs that are tables, and is nil for a step that reads only tables.
	EventTime *EventTimeHealth `json:",omitempty"`
	// External is set for a partition of a sink or relay of package postgres.
	External *ExternalHealth `json:",omitempty"`
}

// OutageInfo describes a transient fault of the cluster that has held work up for at least 5 s. The member keeps retrying, and
// counts as alive; see [OutageTimeout].
type OutageInfo struct {
	// Lasted is the duration of the outage so far. If the outage has forced a new takeover, Lasted includes the
	// step of the takeover that is currently running. If that step succeeds, its time does not count toward
	// OutageTimeout, so Lasted can decrease.
	Lasted time.Duration
	// Brokers has the IDs of the brokers that currently refuse this member's connections or do not respond. It is empty if the
	// fault is an error response, such as NOT_ENOUGH_REPLICAS.
	Brokers []int32 `json:",omitempty"`
	Err     error   // wraps the first failure and the latest
}

// interruptedAfter is how long an outage lasts before a partition that is being served counts as interrupted.
const interruptedAfter = 30 * time.Second

// outageInfo converts a report for Health. It returns nil if the outage is too short to mention.
func (m *Module) outageInfo(report outage.Report) *OutageInfo {
	if !report.IsNoticeable() {
		return nil
	}
	brokers := m.outages.Brokers
	return &OutageInfo{Lasted: report.Lasted, Brokers: brokers.Unreachable(), Err: asTextError(brokers.Explain(report.Cause()))}
}

func (o *OutageInfo) asError() error {
	brokers := ""
	if len(o.Brokers) > 0 {
		brokers = fmt.Sprintf(" (unreachable brokers: %v)", o.Brokers)
	}
	return fmt.Errorf("waiting for the cluster for %v%s: %w", o.Lasted.Round(time.Second), brokers, o.Err)
}

// TickHealth describes the ticks and deadlines of a partition. It affects neither readiness nor liveness.
type TickHealth struct {
	Time time.Time `json:",omitzero"` // the partition's time, up to which all ticks have run; zero until it is known, and without ticks
	Next time.Time `json:",omitzero"` // when the next tick or deadline may be due; zero if none is, or that is not known yet

	// Reason is set if Next is at least a second ago, or is not known yet. It is one of:
	//
	//   - "backlog": earlier records have yet to be processed.
	//   - "open transaction": a producer's transaction blocks those records.
	//   - "brokers": the leader of an input has not answered.
	//   - "recovery": the partition's states are being loaded.
	//   - "running": the tick or the expiries have begun, and have not finished.
	Reason     string `json:",omitempty"`
	WaitingFor string `json:",omitempty"` // a description of Reason; the wording may change
}

// TableWaitInfo describes events that are waiting for a table to catch up with the rows that were written
// before the events. Waiting is normal while the table is loading. It affects readiness only after Stuck has
// been true for [ProgressTimeout].
type TableWaitInfo struct {
	Table string // the step that sends the table's rows
	// Step is the step that is lagging: either Table, or a step upstream of Table. It is empty if this
	// partition itself has yet to read the rows.
	Step string
	// Topic is the input on which the step is lagging. Topic and Step are empty until the brokers have
	// responded.
	Topic     string
	Remaining int64 // the offsets of Topic that are left; in a link, one offset can hold many rows
	Waited    time.Duration
	Unchanged time.Duration // how long the table has made no progress
	Stuck     bool          // Unchanged has reached 30 s
	Err       error         // why the last request has failed, or nil; it is retried
}

// EventTimeHealth describes the event time of a partition. It is refreshed twice a second, and includes events
// that have been read but not committed yet. It affects neither readiness nor liveness.
//
// In a job, the event time of downstream steps can lag while no result is waiting for it: by up to 15 s for
// each link on the way, and by up to 30 s if the source is idle.
type EventTimeHealth struct {
	Watermark time.Time         `json:",omitzero"`  // the lowest event time of all inputs; zero if any input has no time yet, or if Ended
	Ended     bool              `json:",omitempty"` // all inputs have ended, as in a bounded run
	Unchanged time.Duration     // how long the watermark has been unchanged during this ownership
	Slowest   string            `json:",omitempty"` // the topic of the input whose time is the watermark; empty if Ended
	NextTimer time.Time         `json:",omitzero"`  // the watermark that the earliest timer or window waits for; zero if there is none
	Inputs    []InputTimeHealth // the primary input first

	// Delayed is how long the watermark has been unchanged while events keep arriving that are past NextTimer. It is 0
	// if no newer event has arrived for 10 s, or if the flow's own IdleTimeout has yet to pass. A few seconds are normal.
	Delayed time.Duration `json:",omitempty"`

	// HeldBack is true if a stalled watermark is delaying a result. The watermark must have been unchanged for
	// a minute, plus any IdleTimeout that applies. In addition, one of these conditions must have held for a
	// minute:
	//
	//   - Another input, another source partition or the arriving events have reached NextTimer.
	//   - No newer events arrive, and the wall clock has reached NextTimer. The slowest input has either never
	//     had an event time, or is a link whose senders are silent.
	//   - Newer events arrive, and the flow has Links, so downstream steps are waiting for its watermark.
	HeldBack bool   `json:",omitempty"`
	Remedy   string `json:",omitempty"` // what to do if HeldBack; the wording may change
}

// InputTimeHealth describes the event time of one input of a partition.
type InputTimeHealth struct {
	Topic string
	Time  time.Time `json:",omitzero"`  // zero until the input has a time, and if Ended
	Ended bool      `json:",omitempty"` // a bounded run has finished the input, or all its sources

	// SlowestSource is the upstream partition that holds back the event time of a link or rekeyed topic. It is
	// nil for other kinds of input. It is also nil until this ownership has read a watermark record, and once
	// Ended is true.
	SlowestSource *SourcePartition `json:",omitempty"`

	// Late is set if at least 5 recent events, and at least 10% of the recent events, were late. Recent means
	// the last 5 seconds, extended to up to a minute if that is needed to cover 100 events.
	Late *LatenessInfo `json:",omitempty"`
}

// SourcePartition identifies a partition of an upstream step that writes to a link or rekeyed topic.
type SourcePartition struct {
	Source    string // the step's primary input; for a Rekey, its From topics joined by "+"
	Partition int32
}

// LatenessInfo describes the recent late events of one input partition.
type LatenessInfo struct {
	Events int64 // the number of recent events
	Late   int64 // the number of recent events that were late
	// Cause is the likely reason for most of the late events: "disorder", "clock ahead", "earlier step", "idle
	// timeout" or "added input". During a backlog the first two cannot be told apart, and are reported as
	// "disorder or clock ahead".
	Cause  string
	Behind time.Duration // the furthest that an event with this cause was behind the time of its input
	// MovedBy is the record that had advanced the input to the event time from which Behind is measured. After
	// a Rekey, MovedBy is the original record if this member forwarded it. MovedBy is nil if the event time
	// came from an earlier ownership, another partition of an upstream step, or an idle timeout.
	MovedBy *RecordTime `json:",omitempty"`
	Remedy  string      // what to do; the wording may change
}

// RecordTime locates a record, and gives its event time.
type RecordTime struct {
	Topic     string
	Partition int32
	Offset    int64
	Time      time.Time
	// Forwarded is true for a rekeyed copy or a record in a link. LatenessInfo.Remedy then names its source.
	Forwarded bool `json:",omitempty"`
}

// StallInfo describes a served partition that has readable input but has made no progress for
// [ProgressTimeout].
//
// A stalled partition is normally in [StageInterrupted], so the member is not ready. The stage does not change
// if the handler keeps polling or committing while it leaves an older record unfinished, because the handler
// may be holding that record back on purpose.
type StallInfo struct {
	Stalled time.Duration // how long input has been waiting without a higher committed offset
	// Reasons classifies what the partition is waiting for: "backpressure", "commit", "fetch", "handler", "merge",
	// "store", "table" or "unknown". It is sorted and not empty.
	Reasons    []string
	WaitingFor string // a description of Reasons, with offsets and limits
}

// SlowCallInfo describes the longest-running call of a flow, a job or a loop's function.
// It is refreshed twelve times per [ProgressTimeout], and affects neither readiness nor liveness.
type SlowCallInfo struct {
	Doing   string // such as `folding event 12, key "a"`; the wording may change
	Running time.Duration
}

// FailingInfo describes a partition whose events keep failing. It affects neither readiness nor liveness; see
// [DeadLetterLimit]. It is reported in two cases:
//
//   - A series of failures has produced at least 20 dead letters, and more than 2 in 3 attempts have failed. It
//     takes at most 12 consecutive successes to clear the report.
//   - At least 20 dead letters had an unknown schema ID, regardless of how many events succeeded. Err then
//     names the likely causes. The report is cleared after five minutes without another dead letter of this
//     kind.
type FailingInfo struct {
	What     string // such as "events of orders" or "timers"; the wording may change
	Since    time.Time
	Failures int64
	Err      error // the most recent error
}

// Stage is the lifecycle stage of an assigned partition.
type Stage int

const (
	// StageTakeover means that the partition is being taken over, or that the member is waiting to be assigned
	// the same partition of another input. PartitionHealth.Err says so if the member is waiting for another
	// input, or if an outage is delaying the takeover.
	StageTakeover Stage = iota
	// StageRecovery means that the state is being loaded. Either the handler is running but has not called Poll
	// yet, normally because it is recovering, or the snapshots for Module.Recover have not been read yet.
	StageRecovery
	// StageServing means that the handler has started polling.
	StageServing
	// StageLeaving means that the partition is being released.
	StageLeaving
	// StageRefused means that the partition is assigned but not served, because the takeover or the
	// handler refused it. PartitionHealth.Err gives the reason.
	StageRefused
	// StageInterrupted means that the partition currently cannot make progress. PartitionHealth.Err gives the
	// reason, and the module keeps retrying. Once the handler has started polling, the possible reasons are:
	//
	//   - An input has been unreadable, or commits have failed, for at least 30 s.
	//   - A hanging transaction blocks the partition.
	//   - The partition is stalled; see StallInfo.
	//   - An external system is holding the partition up; see ExternalHealth. This reason also applies before
	//     the first poll.
	StageInterrupted
)

var stageNames = [...]string{"takeover", "recovery", "serving", "leaving", "refused", "interrupted"}

func (s Stage) String() string {
	if s < 0 || int(s) >= len(stageNames) {
		return fmt.Sprintf("Stage(%d)", int(s))
	}
	return stageNames[s]
}

// MarshalText encodes the Stage as its String value.
func (s Stage) MarshalText() ([]byte, error) { return []byte(s.String()), nil }

// MergeHealth is the state of the timestamp merge of a partition with several inputs.
type MergeHealth struct {
	Waits       []MergeWaitInfo // the inputs that Poll is waiting for; short waits are normal
	Expired     int64           // how often MergeWait has expired during this ownership
	LastExpired *MergeWaitInfo  // the last wait that expired, or nil
}

// MergeWaitInfo describes an input partition that is delaying the events of the other inputs.
type MergeWaitInfo struct {
	Topic     string
	Partition int32
	// Reason says what Poll is waiting for:
	//
	//   - "log end": the leader has not yet reported where the log ends.
	//   - "fetch": records below the log end are being fetched.
	//   - "open transaction": a transaction blocks those records. MergeWait limits only this wait.
	Reason   string
	Position int64 // the next offset to read
	End      int64 // the offset to reach; -1 if it is not known yet
	Waited   time.Duration

	// Transaction describes an open transaction after a wait of 10 s. It has the transactional ID if the ACLs allow Describe on that.
	Transaction string `json:",omitempty"`
}

// Lag is the consumer lag of one assigned partition of one input. It is measured in offsets, not
// records: transaction markers take up offsets too, and count as processed once they have been read.
type Lag struct {
	Topic     string // input topic
	Partition int32
	Start     int64 // log start offset
	Done      int64 // next offset to process if the partition is owned; otherwise the committed offset, or -1
	Stable    int64 // last stable offset; an open transaction blocks the records from here on
	End       int64 // high watermark

	// Correction is the amount that Behind adds to the distance from Done to End. It is nonzero only for an
	// owned partition of a link (a topic between the steps of a job). In a link, one offset can
	// hold many events, and Done stays behind the events that are queued in memory.
	Correction int64 `json:",omitempty"`
}

// Behind returns the number of unprocessed offsets, including the offsets counted by [Lag.Open]. It is 0 when
// the partition has caught up.
//
// For a job's link, where one record can hold many events, the result is an estimate. Each event counts as one
// offset, and the events in [PartitionHealth].Queued count as processed.
func (l Lag) Behind() int64 { return l.End - min(max(l.Done, l.Start), l.End) + l.Correction }

// Open returns the number of offsets blocked by an open transaction on the input.
func (l Lag) Open() int64 { return l.End - l.Stable }

// Lag returns the consumer lag of each assigned partition of each input, sorted by partition and
// topic. It sends a few batched requests, and blocks until the brokers respond or ctx is canceled.
// If some lookups fail, it returns the other results together with an error that names the failed
// partitions.
func (m *Module) Lag(ctx context.Context) ([]Lag, error) {
	var lags []Lag
	var errs []error
	var mu sync.Mutex
	var wg sync.WaitGroup
	lookUp := func(in *consumer.InputPartition, owner *Partition) {
		wg.Go(func() {
			l, err := lagOf(ctx, in, owner)
			mu.Lock()
			defer mu.Unlock()
			if err != nil {
				errs = append(errs, fmt.Errorf("persistence: fetching the lag of %v: %w", in, err))
			} else {
				lags = append(lags, l)
			}
		})
	}
	hasHandle := make(map[int32]bool)
	assigned, _ := m.assigned.List()
	for _, a := range assigned {
		hasHandle[a.Handle.id] = true
		var owner *Partition
		if a.Handle.ownership.IsOwned() {
			owner = a.Handle
		}
		for _, in := range a.Handle.inputs.All {
			lookUp(in, owner)
		}
	}
	inputs := m.topics.Inputs()
	for _, id := range m.copartitions.Incomplete(len(inputs)) { // partitions assigned in only some inputs have no handle
		for _, topic := range inputs {
			if !hasHandle[id] && m.copartitions.Has(topic.Name, id) {
				lookUp(consumer.NewInputPartition(topic, id, nil, nil), nil)
			}
		}
	}
	wg.Wait()
	slices.SortFunc(lags, func(a, b Lag) int {
		return cmp.Or(cmp.Compare(a.Partition, b.Partition), cmp.Compare(a.Topic, b.Topic))
	})
	return lags, errors.Join(errs...)
}

// textError makes encoding/json encode an error as its message. Most errors have no exported fields,
// and a handler's error may have fields that would make the encoding fail.
type textError struct{ error }

func asTextError(err error) error {
	if err == nil {
		return nil
	}
	return textError{err}
}

func (e textError) Unwrap() error { return e.error }

func (e textError) MarshalText() ([]byte, error) { return []byte(e.Error()), nil }

func (p *Partition) health() PartitionHealth {
	progress, loadErr := p.recovery.Progress()
	h := PartitionHealth{
		Topic:     p.Topic(),
		Partition: p.id,
		Waiting:   p.tracker.PendingWrites(),
		Recovery:  (*RecoveryInfo)(progress),
		Merge:     p.mergeHealth(),
		Tick:      (*TickHealth)(p.tracker.TickStatus()),
		Failing:   (*FailingInfo)(p.failing.Report()),
		TableWait: (*TableWaitInfo)(p.inputs.TableWait()),

		MissingRows: p.flowFields.MissingRows().Count,
	}
	if h.TableWait != nil {
		h.TableWait.Err = asTextError(h.TableWait.Err)
	}
	if h.Recovery != nil {
		h.Err = h.Recovery.Err
	}
	if h.Failing != nil {
		h.Failing.Err = asTextError(h.Failing.Err)
	}
	if eventTime := p.eventTime.Load(); eventTime != nil {
		h.EventTime = (*eventTime)()
	}
	if backlog := p.backlog.Load(); backlog != nil {
		h.Queued = (*backlog).Queued()
	}
	h.TimerWait, _ = p.timerWait.Load().(string)
	h.SlowCall = (*SlowCallInfo)(p.watchdog.SlowCall())
	if e := p.watchdog.Stuck(); e != nil {
		h.Err = (*HandlerStuckError)(e)
	}

	// Collect everything that keeps the partition from being served.
	blocked := p.blockingTransaction()
	if lease := p.ownership.Lease.Load(); lease != nil {
		blocked = cmp.Or(blocked, lease.Blocked())
	}
	var external error
	if report := p.external.Load(); report != nil {
		h.External = new(*report)
		external = report.Err
	}
	interrupted := errors.Join(external, p.inputs.MergeStall(), blocked)
	for _, in := range p.inputs.All {
		interrupted = errors.Join(interrupted, in.Interrupted())
	}
	h.Outage = p.m.outageInfo(p.ownership.LongestOutage())
	var waitsForCluster error
	if report, _ := p.ownership.Outage.Current(); report.IsNoticeable() { // the inputs have reported their own errors above
		waitsForCluster = p.m.outageInfo(report).asError()
		if report.Lasted >= interruptedAfter {
			interrupted = errors.Join(waitsForCluster, interrupted)
		}
	}
	if r := p.watchdog.Stall(); r != nil {
		h.Stall = &StallInfo{Stalled: r.Stalled, Reasons: slices.Clone(r.Reasons), WaitingFor: r.WaitingFor}
		if !r.Consuming {
			stalled := fmt.Errorf("persistence: %v is stalled: it has made no progress for %v, and is waiting for %s",
				p, r.Stalled.Round(time.Second), r.WaitingFor)
			interrupted = errors.Join(interrupted, stalled)
		}
	}

	h.Err = cmp.Or(h.Err, loadErr)
	state, polled := p.ownership.Status()
	servingInterrupted := polled && interrupted != nil
	switch reason := p.ownership.ReleaseReason(); {
	case errors.Is(reason, ownership.ErrOutage): // the partition stays, and its next takeover is about to begin
		h.Stage = StageTakeover
		h.Err = reason
	case state == ownership.Releasing || state == ownership.Ended:
		h.Stage = StageLeaving
	case p.tracker.Loading():
		h.Stage = StageRecovery
	case servingInterrupted || external != nil:
		h.Stage = StageInterrupted
		h.Err = errors.Join(interrupted, h.Err)
	case polled:
		h.Stage = StageServing
	case state == ownership.Owned:
		h.Stage = StageRecovery
	}

	h.Err = cmp.Or(h.Err, blocked)
	isStarting := h.Stage == StageTakeover || h.Stage == StageRecovery
	if isStarting && waitsForCluster != nil {
		h.Err = errors.Join(waitsForCluster, h.Err)
	}
	return h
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

// lagOf looks up the lag of one input partition. If owner is nil, the lag is measured from the
// group's committed offset.
func lagOf(ctx context.Context, in *consumer.InputPartition, owner *Partition) (Lag, error) {
	done := in.Offsets.Committable().Offset // read before the log end, so that it cannot exceed it
	if owner == nil {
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
	end := max(b.End, b.Stable) // the two are fetched concurrently, so Stable can be newer than End
	l := Lag{Topic: in.Topic.Name, Partition: in.ID, Start: b.Start, Done: done, Stable: b.Stable, End: end}

	offsets := l.Behind()
	if owner == nil || offsets == 0 {
		return l, nil
	}
	if backlog := owner.backlog.Load(); backlog != nil {
		l.Correction = (*backlog).Lag(l.Topic, end-offsets, end) - offsets
	}
	return l, nil
}

// StoreHealth is the status of a member's local store.
type StoreHealth struct {
	DiskBytes int64
	// CacheHits and CacheMisses count a flow's lookups in its cache of decoded states. BlockHits and
	// BlockMisses count the lookups in the store's own cache.
	CacheHits, CacheMisses int64
	BlockHits, BlockMisses int64
	Copies                 []CopyHealth // in ascending order
}

// CopyHealth is the status of the local copy of one snapshot partition. A copy that is neither owned nor a
// standby is not updated, and is removed after [KeepUnusedCopies].
type CopyHealth struct {
	Partition int32
	Owned     bool
	Standby   bool          // the member follows the partition without owning it
	Warm      bool          // the copy is followed, and a takeover would not wait for it
	Restoring bool          // the first read of the partition is not complete
	Start     int64         // the log's start offset
	Position  int64         // the next offset to read
	End       int64         // the last high watermark seen
	Behind    time.Duration // how long ago the copy last had every committed snapshot; -1 if it has not caught up yet
	Keys      int64         // keys with a state; estimated if there are more than 20,000
	Discards  int           // times that this process has discarded the copy
	Err       error         // the error of the last request, which is retried
}

// Lag returns the number of offsets that the copy is known to lack.
func (c CopyHealth) Lag() int64 { return c.End - c.Position }

func (m *Module) storeHealth() *StoreHealth {
	copies := m.copies.Load()
	if copies == nil {
		return nil
	}
	stats, hits, misses := copies.Stats()
	h := &StoreHealth{DiskBytes: stats.DiskBytes, CacheHits: hits, CacheMisses: misses, BlockHits: stats.BlockHits, BlockMisses: stats.BlockMisses}
	for _, s := range copies.Status() {
		c := CopyHealth{Partition: s.Partition, Owned: s.Leased, Standby: s.Standby && !s.Leased, Warm: standby.IsWarm(s, time.Now()), Restoring: s.Loading,
			Start: s.Start, Position: s.Position, End: s.End, Behind: -1, Keys: s.Keys, Discards: s.Discards, Err: asTextError(s.Err)}
		if !s.Reached.IsZero() {
			c.Behind = time.Since(s.Reached)
		}
		h.Copies = append(h.Copies, c)
	}
	return h
}

// The rest of this file detects a member that has stopped making progress without an error. It connects the module to
// internal/state/watchdog, which enforces the timeouts:
//
//	a handler is stuck, or a partition is stalled   HandlerTimeout, ProgressTimeout   initWatchdog
//	the cluster is unavailable                      OutageTimeout                     newStart, watchOutages
//	another cluster has replaced the cluster                                          watchCluster
//	an input topic was deleted                                                        watchInputs
//
// The deadline of a recovery is in deadline.go.

// StuckChoice selects what [HandlerTimeout] does about a stuck handler.
type StuckChoice int

const (
	// Report logs an error, calls Trace.HandlerStuck, and makes Health.Alive fail.
	Report StuckChoice = iota
	// EndRun does the same as Report, and also shuts Run down with a *HandlerStuckError. All partitions
	// are released, because a member cannot return a single partition to the group.
	EndRun
)

func (c StuckChoice) String() string {
	if c < 0 || int(c) >= len(stuckChoiceNames) {
		return fmt.Sprintf("StuckChoice(%d)", int(c))
	}
	return stuckChoiceNames[c]
}

var stuckChoiceNames = [...]string{"Report", "EndRun"}

// HandlerStuckError reports that a handler made no progress for [HandlerTimeout].
type HandlerStuckError struct {
	Topic     string
	Partition int32
	Records   int           // lower bound on the number of records waiting for the handler
	Stuck     time.Duration // time since the last progress, or since the work in Doing began
	Doing     string        // the stuck call of a fold or of a loop's function, or empty
}

func (e *HandlerStuckError) Error() string {
	stuck := e.Stuck.Round(time.Millisecond)
	detail := fmt.Sprintf("%d records are waiting, and it has not polled, advanced or written for %v", e.Records, stuck)
	if e.Doing != "" {
		detail = fmt.Sprintf("%s has taken %v so far", e.Doing, stuck)
	}
	return fmt.Sprintf("persistence: the handler of partition %d of %s is stuck: %s; "+
		"take a goroutine dump (SIGQUIT or net/http/pprof) to see where it is blocked", e.Partition, e.Topic, detail)
}

// initWatchdog gives the watchdog the module's timeouts and partitions, and tells it what to do about a stuck handler.
func (m *Module) initWatchdog() {
	cfg := &m.cfg
	m.watchdog = watchdog.Watchdog{
		HandlerTimeout:  cfg.handlerTimeout,
		ProgressTimeout: cfg.progressTimeout,
		RevokeTimeout:   cfg.revokeTimeout,
		CommitInterval:  cfg.commitInterval,
		FetchMaxWait:    cfg.user.InputFetchWait(cfg.mergeWait),
		StuckChoice:     cfg.stuckChoice,
		Logger:          cfg.logger,
		Throttling:      cfg.user.Brokers().Throttling().Finding,
		Partitions: func() (all []*watchdog.Partition) {
			for _, p := range m.assigned.Handles() {
				all = append(all, p.watchdog)
			}
			return all
		},
		ReadHealth: func() { m.Health() },
		OnStuck:    func(s watchdog.Stuck) { cfg.trace.HandlerStuck(HandlerStuckError(s)) },
		AfterStuck: func(s *watchdog.Stuck) {
			if cfg.stuckChoice == EndRun {
				m.fail((*HandlerStuckError)(s))
			}
		},
	}
}

// initOutages gives the outage watch access to the member's group, brokers and ownerships.
func (m *Module) initOutages() {
	m.outages.Group = m.group
	m.outages.Brokers = m.cfg.user.Brokers()
	m.outages.Log = m.cfg.logger.With("group", m.cfg.user.Group)
	m.outages.Brokers.LogTo(m.cfg.logger)
	m.outages.Ownerships = func() (all []*ownership.Ownership) {
		for _, p := range m.assigned.Handles() {
			all = append(all, p.ownership)
		}
		return all
	}
}

// outageTimeout returns the limit on an outage, or 0 for none.
func (m *Module) outageTimeout() time.Duration {
	return outage.Timeout(m.cfg.outageLimit(), m.bounded != nil)
}

// newStart returns the retry loop for the checks before the member joins.
func (m *Module) newStart() *outage.Start {
	brokers := m.outages.Brokers
	start := &outage.Start{
		Tracker:        &m.outages.Member,
		Log:            m.outages.Log,
		Timeout:        m.outageTimeout(),
		SuspectTimeout: m.cfg.stallTimeout,
		Unreachable:    brokers.Unreachable,
	}

	// If no broker has ever responded, the address is probably wrong, so the start fails early. It waits only if
	// the user has asked for that, or if the address is known to work.
	waitsForFirstAnswer := m.cfg.outageTimeout != nil || m.cfg.extension.HasReachedCluster
	if !waitsForFirstAnswer {
		start.HasReachedCluster = func(ctx context.Context) bool { return brokers.HasReachedCluster(ctx, m.reader) }
	}
	return start
}

// watchOutages reviews the outages every second, until ctx ends or an outage has exceeded OutageTimeout. An
// outage does not fail a module that is already shutting down, because the shutdown has its own deadline.
func (m *Module) watchOutages(ctx context.Context) {
	for wait.Sleep(ctx, time.Second) {
		err := m.outages.Brokers.Explain(m.outages.Review(m.outageTimeout()))
		if err != nil && m.shutdownCtx.Err() == nil {
			m.fail(err)
			return
		}
	}
}

// watchCluster ends Run if another cluster replaces the member's before ctx ends. failStart interrupts the checks before the member joins.
func (m *Module) watchCluster(ctx context.Context, failStart context.CancelCauseFunc) {
	if m.cfg.extension.IsPartOfJob {
		return // the job's member watches for all its steps
	}

	if err := m.outages.Brokers.AwaitReplacement(ctx); err != nil && m.shutdownCtx.Err() == nil {
		err = fmt.Errorf("persistence: %w", err)
		m.fail(err)
		failStart(err)
	}
}

// watchInputs ends Run if an input is deleted before ctx ends. Fetch errors alone would not reveal the
// deletion, because the member may have no partition to fetch.
func (m *Module) watchInputs(ctx context.Context) {
	if err := m.topics.AwaitDeletion(ctx, m.poller.FetchesAllInputs); err != nil && m.shutdownCtx.Err() == nil {
		m.fail(err)
	}
}
