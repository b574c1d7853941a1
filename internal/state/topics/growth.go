package topics

import (
	"context"
	"fmt"
	"slices"
	"sync"
	"time"

	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/base/wait"
	"github.com/kafkafence/persistence/internal/kafka/wire"
)

// This file keeps a record's result from committing in a partition that does not have the state of the record's key.
//
// Say the input grows from 4 to 6 partitions. A key with the hash 6 moves from partition 2 to partition 0, where its state is empty.
// Among 8 partitions it moves to partition 6 instead, which has no snapshot partition and is not processed. So a service can continue
// with a multiple of the old count, unless it would miss the events that wait in the added partitions. It would in two cases:
//
//   - It has several inputs. An order waits in partition 6, while its payment still arrives in partition 2 of an input that has not grown.
//   - It uses time. A payment waits in partition 6, while the order's timeout fires in partition 2.
//
// A loop whose records have no keys, or whose keys determine no partition, continues with any count, because its states
// belong to their partitions.
//
// The invariant: a transaction commits only after a count of the inputs' partitions that began after its records were fetched. A producer
// learns of added partitions from the brokers, so that count includes all partitions that the records' producers knew of. The exception
// is a broker that receives the controller's metadata later than a producer's broker does, by more than a record's way to this member.

// leaderCountTimeout limits the first request of a count, which asks the partition's leader. That broker is known to be needed anyway.
const leaderCountTimeout = time.Second

// growth has the counts of a Set.
type growth struct {
	counter wire.PartitionCounter

	mu       sync.Mutex
	latest   *count // the last one that has begun; nil before the first
	reported int    // the highest partition count that was logged as an addition
}

// count is one count of the inputs' partitions.
type count struct {
	done   chan struct{} // closed once the other fields are set
	inputs map[string]int32
	err    error
}

// ServiceFacts has what decides whether a partition can continue after a growth.
type ServiceFacts struct {
	Partitions int  // the snapshot topic's count at the takeover
	Drained    int  // during fencectl repartition --drain, the number of partitions that are processed; otherwise 0
	UsesTime   bool // see format.Metadata.UsesTime
	HasNoKeys  bool // the partition has fetched records, and none has had a key that can move
}

// GrowthCheck checks the records that a partition had fetched when Set.NewGrowthCheck was called. It is not safe for concurrent use.
type GrowthCheck struct {
	set       *Set
	partition int32
	service   ServiceFacts
	tooEarly  *count // the latest count when the check was created
	count     *count // nil until Start
}

// NewGrowthCheck returns a check for one transaction of a partition. It sends nothing.
func (s *Set) NewGrowthCheck(partition int32, service ServiceFacts) *GrowthCheck {
	s.growth.mu.Lock()
	defer s.growth.mu.Unlock()
	return &GrowthCheck{set: s, partition: partition, service: service, tooEarly: s.growth.latest}
}

// Start begins a count, unless one has begun since the check was created. It does not block.
func (c *GrowthCheck) Start() {
	if c.count != nil {
		return
	}

	primary := c.set.Primary()
	leader, _, _ := primary.consumer.PartitionLeader(primary.Name, c.partition)
	if leader < 0 {
		c.joinCount(wire.AnyBroker, wire.LookupTimeout)
		return
	}
	c.joinCount(leader, leaderCountTimeout)
}

func (c *GrowthCheck) joinCount(broker int32, timeout time.Duration) {
	g := &c.set.growth
	g.mu.Lock()
	defer g.mu.Unlock()

	if g.latest == c.tooEarly {
		g.latest = &count{done: make(chan struct{})}
		go g.latest.request(c.set, broker, timeout)
	}
	c.count = g.latest
}

// request has no context of a caller, because other partitions may join the count. Closing the client ends it.
func (c *count) request(s *Set, broker int32, timeout time.Duration) {
	defer close(c.done)
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	c.inputs, c.err = s.growth.counter.Count(ctx, s.Reader, broker, s.cfg.User.Topics)
}

// HasGrown reports whether a new count finds more partitions in an input than the snapshot topic has. It retries until ctx ends.
func (s *Set) HasGrown(ctx context.Context) bool {
	_, snapshots := s.Partitions()
	check := s.NewGrowthCheck(0, ServiceFacts{})
	check.Start()
	hasGrown := func(input string) bool { return int(check.count.inputs[input]) > snapshots }
	return check.awaitCount(ctx) == nil && slices.ContainsFunc(s.cfg.User.Topics, hasGrown)
}

// Wait blocks until the partitions are counted, and asks other brokers if that fails. The error matches errdefs.ErrPartitionMismatch
// if the service cannot continue with the added partitions. Any other error means that ctx has ended.
func (c *GrowthCheck) Wait(ctx context.Context) error {
	c.Start()
	if err := c.awaitCount(ctx); err != nil {
		return err
	}
	if err := c.compare(c.count.inputs); err != nil {
		return err
	}

	if c.service.Drained > 0 && c.service.UsesTime {
		return c.checkAddedAreEmpty(ctx)
	}
	return nil
}

func (c *GrowthCheck) awaitCount(ctx context.Context) error {
	var lastErr error
	for range wait.Attempts(ctx, 5*time.Millisecond, time.Second) {
		if lastErr != nil {
			c.tooEarly = c.count
			c.joinCount(wire.AnyBroker, wire.LookupTimeout)
		}

		select {
		case <-c.count.done:
		case <-ctx.Done():
			continue
		}
		if lastErr = c.count.err; lastErr == nil {
			return nil
		}
	}
	return fmt.Errorf("counting the input's partitions: %w", errdefs.WithCause(context.Cause(ctx), lastErr))
}

func (c *GrowthCheck) compare(counts map[string]int32) error {
	s := c.set
	for _, input := range s.cfg.User.Topics {
		count := int(counts[input])
		if count <= c.service.Partitions {
			continue
		}
		if harm := c.harmOf(count); harm != "" {
			return fmt.Errorf("persistence: input topic %s has grown from %d to %d partitions, so %s: %w; "+
				"no result was committed for such a key; %s", input, c.service.Partitions, count, harm, errdefs.ErrPartitionMismatch, s.growthRemedy())
		}
		if s.reportGrowth(input, count, c.service.Partitions) {
			s.Primary().consumer.ForceMetadataRefresh() // the group then assigns the added partitions, whose refusal shows in Health
		}
	}
	return nil
}

// harmOf says why the partition cannot continue with an input that has grown to count partitions. It returns "" if it can.
func (c *GrowthCheck) harmOf(count int) string {
	switch {
	case c.service.HasNoKeys:
		return ""
	case count%c.service.Partitions != 0:
		return "keys have moved away from their state"
	case len(c.set.Inputs()) > 1:
		return "keys have moved away from their events in the other inputs"
	case c.service.UsesTime:
		return "the timers, ticks or windows of the keys that have moved would miss their events"
	}
	return ""
}

// checkAddedAreEmpty keeps the time of a drain from passing the events that wait in the added partitions.
func (c *GrowthCheck) checkAddedAreEmpty(ctx context.Context) error {
	input := c.set.Primary()
	for id := c.service.Drained; id < c.service.Partitions; id++ {
		end, err := awaitEnd(ctx, input, int32(id))
		if err != nil {
			return err
		}
		if end > 0 {
			return fmt.Errorf("persistence: the added partition %d of %s has records, which the timers, ticks or windows of their keys would miss "+
				"during a drain: %w; no result was committed without those records; stop all producers and members, and run fencectl repartition, "+
				"with --to-input if it finds a backlog", id, input.Name, errdefs.ErrPartitionMismatch)
		}
	}
	return nil
}

// awaitEnd returns the high watermark of a partition. It retries until ctx ends.
func awaitEnd(ctx context.Context, input *InputTopic, partition int32) (end int64, err error) {
	for range wait.Attempts(ctx, 5*time.Millisecond, time.Second) {
		if end, err = input.End(ctx, partition, false); err == nil {
			return end, nil
		}
	}
	return 0, fmt.Errorf("listing the end of an added partition: %w", errdefs.WithCause(context.Cause(ctx), err))
}

// Refusal replaces the GrowthCheck of a transaction that must not commit, whatever the present count.
type Refusal struct{ err error }

func (Refusal) Start() {}

// Wait always returns an error that matches errdefs.ErrPartitionMismatch.
func (r Refusal) Wait(context.Context) error { return r.err }

// RefuseUncheckedRecords is for a partition that has fetched records which fencectl repartition --drain has not checked.
func (s *Set) RefuseUncheckedRecords(partition int32) Refusal {
	return Refusal{fmt.Errorf("persistence: partition %d of %s has received records since fencectl repartition --drain, and their keys' states may be "+
		"in other partitions: %w; no result was committed for those records; stop all producers and members, and run fencectl repartition --dry-run",
		partition, s.Primary().Name, errdefs.ErrPartitionMismatch)}
}

// RefuseFirstKey is for a service that has continued after a growth because its records had no keys, and has now fetched a key.
func (s *Set) RefuseFirstKey(from, to int) Refusal {
	return Refusal{fmt.Errorf("persistence: a record has a key, whose state may be in another partition, because the topics have grown from %d to %d partitions "+
		"while the records had no keys: %w; no result was committed for that record; %s", from, to, errdefs.ErrPartitionMismatch, s.growthRemedy())}
}

func (s *Set) growthRemedy() string {
	remedy := "stop the producers and all members, and move the state with fencectl repartition (see docs/operate/runbooks.md#more-partitions-for-the-input)"
	if len(s.Inputs()) > 1 {
		remedy = SeveralInputsRemedy
	}
	return remedy + "; if your producers keep each key in its partition, add the partitions to the snapshot topic too, " +
		"and set OnMismatch(PartitionCountChanged, Accept)"
}

// reportGrowth logs that an input has more partitions than the snapshot topic, and reports whether that count is new.
func (s *Set) reportGrowth(topic string, inputs, snapshots int) (isNew bool) {
	s.growth.mu.Lock()
	isNew = inputs > s.growth.reported
	s.growth.reported = max(s.growth.reported, inputs)
	s.growth.mu.Unlock()
	if !isNew {
		return false
	}

	log := s.cfg.Logger.With("topic", topic, "partitions", inputs, "snapshot_partitions", snapshots)
	switch {
	case len(s.Inputs()) > 1:
		log.Error("partitions were added to the input topic: " + SeveralInputsRemedy)
	case snapshots > 0 && inputs%snapshots != 0:
		log.Error("partitions were added to the input topic, and the new count is not a multiple of the old one: " +
			"keys have moved between the existing partitions; stop the service and run fencectl repartition")
	default:
		log.Warn("partitions were added to the input topic: the new partitions are not processed until their keys' state is moved; " +
			"run fencectl repartition, first with --dry-run")
	}
	return true
}
