package explore

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/engine"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/eventtime/timing"
	"github.com/kafkafence/persistence/internal/engine/failure"
	"github.com/kafkafence/persistence/internal/engine/link"
	"github.com/kafkafence/persistence/internal/engine/link/pack"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/internal/testing/model"
	"github.com/kafkafence/persistence/internal/values/codecs"
)

// JobStep holds the parameters of a step that reads links.
type JobStep struct {
	HasLedger   bool // as in a job; without it, the step is a flow, and its links have no packs
	InOrder     bool
	Lead        int64 // by how many announcements an event can be ahead of its link's time
	Workers     int
	MaxInFlight int
	Persist     time.Duration
	Groups      bool // the events of a key can share a call; see NewGroupedStep
}

// NewJobStep returns the history of a seed in which the service is a keyed step of a job. The test writes its links.
func NewJobStep(seed uint64) History {
	r := rand.New(rand.NewPCG(seed, 20))
	h := newCluster(seed, r)
	h.Service = onJobStep
	h.Program = model.Program{Inputs: 1 + r.IntN(2)}
	h.Pace = max(h.Pace, 300*time.Millisecond)
	h.Partitions = min(h.Partitions, 2) // a link that is often quiet keeps no events in the queue
	h.JobStep = JobStep{
		HasLedger: r.IntN(5) > 0, InOrder: r.IntN(4) > 0, Lead: faketest.Pick[int64](r, 2, 6, 20),
		Workers: faketest.Pick(r, 1, 4), MaxInFlight: faketest.Pick(r, 3, 10_000), Persist: faketest.Pick(r, 0, 2*time.Second),
	}
	if h.Protocol == mixed { // would assign the inputs separately
		h.Protocol = "cooperative"
	}

	h.addFaults(r, 4)
	for _, do := range []string{crash, crash, faketest.Pick(r, crash, rewind, deleteOffsets)} {
		h.Steps = append(h.Steps, Step{At: h.anyTime(r), Do: do, Member: r.IntN(h.InitialMembers), Times: 1})
	}
	h.drop(grow) // a link keeps its partitions
	h.addStores(r)
	h.sortSteps()
	return h
}

// jobStepService counts the events of each key. Its outputs show each event's place in that count.
type jobStepService struct {
	*runner
	random *rand.Rand
	events int
	clock  int64 // the announced time of all links
	groups groupLog
}

// What the fold does with an event. That is the first byte of its value, and the event's number follows.
const (
	emitsCount  = 'e'
	onlyCounts  = 'c'
	onlyReads   = 'r'
	deletesKey  = 'd'
	failsInFold = 'f'
	isRejected  = 'x' // its output is too large
)

var oversized = make([]byte, 1<<20)

func (s *jobStepService) options() []persistence.Option {
	return []persistence.Option{persistence.Kafka(kgo.ConsumeTopics(s.inputs()...))}
}

func (s *jobStepService) drainTime() time.Duration { return 10 * time.Second }

// event only chooses a link. send gives it its events.
func (s *jobStepService) event(int32) *kgo.Record {
	return &kgo.Record{Topic: faketest.Pick(s.random, s.inputs()...)}
}

func (s *jobStepService) send(links ...*kgo.Record) error {
	var records []*kgo.Record
	for _, to := range links {
		records = append(records, s.drawRecords(to.Topic, to.Partition)...)
	}
	s.clock++
	return s.runner.send(append(records, s.announcements()...)...)
}

// drawRecords returns a pack, or some single events.
func (s *jobStepService) drawRecords(topic string, partition int32) (records []*kgo.Record) {
	packs := s.JobStep.HasLedger && s.random.IntN(5) > 0
	var b pack.Builder
	for range s.drawRecordCount(packs) {
		e := s.drawEvent(topic, partition)
		if packs {
			require.True(s.w, b.Add(&e))
		} else {
			records = append(records, link.Record(&kgo.Record{Topic: topic, Partition: partition, Key: e.Key, Value: e.Value}, e.Rekeyed, e.Order))
		}
	}

	if packs {
		records = append(records, b.Finish(topic))
		records[0].Partition = partition
	}
	return records
}

func (s *jobStepService) drawEvent(topic string, partition int32) pack.Event {
	r := s.random
	s.events++
	does := faketest.Pick(r, emitsCount, emitsCount, emitsCount, onlyCounts, onlyCounts, onlyReads, deletesKey)
	if r.IntN(25) == 0 {
		does = faketest.Pick(r, failsInFold, isRejected, isRejected)
	}

	if does == onlyReads && s.repeatsReads() {
		does = emitsCount
	}

	key := fmt.Appendf(nil, "%d-%d", partition, r.IntN(2*s.Keys))
	if !s.JobStep.InOrder { // only the events of one link then have an order
		key = append(key, topic...)
	}
	at := s.clock + r.Int64N(s.JobStep.Lead)
	return pack.Event{
		EventTime: at, SourceTime: at, Order: link.EventOrder("source", r.Int32N(3), int64(s.events)),
		Key: key, Value: fmt.Appendf(nil, "%c#%d;", does, s.events),
	}
}

// repeatsReads reports whether an event that writes no snapshot can have its output twice. Without a ledger or a queue, only the
// committed offset prevents that, and the history's operator accepts its loss.
func (s *jobStepService) repeatsReads() bool {
	reliesOnOffset := !s.JobStep.HasLedger && !s.JobStep.InOrder
	return reliesOnOffset && s.has(rewind, deleteOffsets)
}

func (s *jobStepService) announcements() (records []*kgo.Record) {
	w := format.Watermark{Source: "source", Partitions: 1, Time: s.clock}
	for _, topic := range s.inputs() {
		for id := range s.Partitions {
			records = append(records, &kgo.Record{Topic: topic, Partition: id, Headers: []kgo.RecordHeader{{Key: format.FlowWatermark, Value: w.Bytes()}}})
		}
	}
	return records
}

// sendLastEvents makes all events due.
func (s *jobStepService) sendLastEvents() {
	s.clock += s.JobStep.Lead + 1
	require.NoError(s.w, s.runner.send(s.announcements()...))
}

func (s *jobStepService) serve(ctx context.Context, m *persistence.Module, l *member) error {
	step := s.JobStep
	spec := call.Spec{
		Codec: codecs.Erase(codecs.JSON[int](1)), Time: timing.Flow(timing.WatermarkClock, step.InOrder, 0, 0), LinkInputs: s.inputs(),
		Workers: step.Workers, MaxInFlight: step.MaxInFlight, Persist: call.Every(step.Persist), Poison: failure.DeadLetters(s.topic("dead")),
		AsError: func(f *failure.Failure) error { return f.Err },
		Fold: func(ctx context.Context, k *call.Key, e *kgo.Record) error {
			if e.Key[2] == '0' { // the other keys pass this one
				s.waitWhileStalled(ctx, l)
				time.Sleep(10 * time.Millisecond)
			}
			return s.fold(k, e, l)
		},

		HasLedger:         step.HasLedger,
		FoldsInKeyBatches: step.Groups,
	}
	if step.InOrder {
		spec.TieOrder = s.inputs()
	}

	f, err := engine.New(spec)
	require.NoError(s.w, err)
	return f.Run(ctx, m)
}

func (s *jobStepService) fold(k *call.Key, e *kgo.Record, l *member) error {
	count := k.State.(*int)
	output := &kgo.Record{Topic: s.topic("out"), Key: e.Key, Value: fmt.Appendf(nil, "%s%d", e.Value, *count)}
	output.Headers = []kgo.RecordHeader{{Key: "member", Value: []byte(l.name)}}
	if s.JobStep.Groups {
		s.groups.observe(k, e.Value[0], output)
	}
	if e.Value[0] != onlyReads {
		*count++
	}

	switch e.Value[0] {
	case onlyCounts:
		return nil
	case failsInFold:
		return errors.New("a bad event")
	case onlyReads:
		k.Unchanged()
	case deletesKey:
		k.Delete()
	case isRejected:
		output.Value = oversized
	}
	k.Emit(output)
	return nil
}
