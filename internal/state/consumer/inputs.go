package consumer

import (
	"context"
	"fmt"
	"log/slog"
	"slices"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/stall"
	"github.com/kafkafence/persistence/internal/base/wait"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/barrier"
	"github.com/kafkafence/persistence/internal/state/topics"
)

// Config contains the options and callbacks of one ownership's inputs. All functions are required.
type Config struct {
	Logger        *slog.Logger
	MergeWait     time.Duration
	TieOrder      []string
	ReleaseReason func() error // returns nil until the partition is to be released
	OnProgress    func()       // called whenever Poll has looked for records
	OnMergeExpiry func(MergeWaitInfo)
	Barrier       *barrier.Barrier // nil unless some inputs wait for a table
	Meter         *Meter           // may be nil
}

// Input describes one input of an ownership to a flow.
type Input struct {
	Topic  string
	Resume int64 // the offset at which this ownership started consuming
}

// Inputs contains the same partition of every input topic, for one ownership.
type Inputs struct {
	hasDerivedKeys atomic.Bool // see DeriveKeys

	Primary *InputPartition   // All[0]
	All     []*InputPartition // the primary input first; never changes
	Merging atomic.Bool       // set by Poll while it waits for another input

	cfg   Config
	ctx   context.Context // ends when the partition is to be released
	id    int32           // the partition number
	log   *slog.Logger    // the primary input's logger
	merge mergeState      // orders the records of several inputs; has its own locks; unused for a single input without a pacer
	wake  chan struct{}   // signaled when there may be records to take, to wake Poll

	// pacer limits the records of one Poll, and chooses the inputs whose buffered records Poll holds back. A flow sets
	// it through Pace. It is nil otherwise.
	pacer atomic.Pointer[pacer]
	// pauseReason is why the pacer holds records back, if Poll has nothing else to return. It is nil otherwise. Each
	// mergeStep writes it. Poll then looks again periodically, and the Sampler reports it as a wait.
	pauseReason atomic.Pointer[stall.Wait]
	// waitsForTable is set while events are held back until their table has been read. Each mergeStep writes it.
	waitsForTable atomic.Bool

	advanced chan struct{} // signaled by the inputs' trackers when a committable offset has moved
}

// NewInputs returns the inputs of a new ownership. ctx must end when the partition is to be released.
func NewInputs(ctx context.Context, inputs []*topics.InputTopic, id int32, cfg Config) *Inputs {
	ins := &Inputs{cfg: cfg, ctx: ctx, id: id, wake: make(chan struct{}, 1), advanced: make(chan struct{}, 1)}
	for _, topic := range inputs {
		in := NewInputPartition(topic, id, cfg.Logger.With("topic", topic.Name, "partition", id), ins.wake)
		in.Offsets.Advanced = ins.advanced
		ins.All = append(ins.All, in)
	}
	ins.Primary, ins.log = ins.All[0], ins.All[0].log
	return ins
}

func (ins *Inputs) Meter() *Meter { return ins.cfg.Meter }

// DeriveKeys declares that the handler gives each record a key, even if the record has none in Kafka.
func (ins *Inputs) DeriveKeys() { ins.hasDerivedKeys.Store(true) }

// Keys says whether the records that this ownership has fetched have had keys. It does not block.
func (ins *Inputs) Keys() (use format.KeyUse) {
	if ins.hasDerivedKeys.Load() {
		return format.SomeKeys
	}

	for _, in := range ins.All {
		use = max(use, format.KeyUse(in.keys.Load()))
	}
	return use
}

// InputOf returns the input that a record came from, or an error if it belongs to another topic or
// partition.
func (ins *Inputs) InputOf(r *kgo.Record) (*InputPartition, error) {
	if i := ins.indexOf(r); i >= 0 {
		return ins.All[i], nil
	}
	return nil, fmt.Errorf("record of partition %d of %s does not belong to %v", r.Partition, r.Topic, ins.Primary)
}

// indexOf returns the index in All of the input that a record came from, or -1.
func (ins *Inputs) indexOf(r *kgo.Record) int {
	return slices.IndexFunc(ins.All, func(in *InputPartition) bool { return in.Topic.Name == r.Topic && in.ID == r.Partition })
}

func (ins *Inputs) pauseDraining() {
	for _, in := range ins.All {
		in.pauseIfDraining()
	}
}

// Poll blocks until there are records, reading has failed, the partition is being released, or ctx ends.
func (ins *Inputs) Poll(ctx context.Context) ([]*kgo.Record, error) {
	for {
		if err := ins.cfg.ReleaseReason(); err != nil {
			return nil, err
		}
		records, err := ins.take(ctx)
		ins.cfg.OnProgress()
		if ins.waitsForTable.Load() {
			ins.logTableWait()
		}
		if len(records) > 0 || err != nil {
			return records, err
		}
		var recheck <-chan time.Time
		if ins.pauseReason.Load() != nil || ins.waitsForTable.Load() {
			recheck = time.After(pollRecheckInterval)
		}
		select {
		case <-ins.wake:
		case <-recheck: // the end of a pause sends no signal
		case <-ins.ctx.Done(): // the next iteration returns the reason for the release
		case <-ctx.Done():
			return nil, context.Cause(ctx)
		}
	}
}

// pollRecheckInterval is how often a Poll asks again about the inputs that are paused.
const pollRecheckInterval = 100 * time.Millisecond

// WakePoll makes a blocked Poll look for records again.
func (ins *Inputs) WakePoll() { wait.Notify(ins.wake) }

// OnAdvance calls do after a committable offset has moved, until the partition is to be released. The ownership must not track
// its records with Outstanding, which waits for the same signal.
func (ins *Inputs) OnAdvance(do func()) {
	for {
		select {
		case <-ins.advanced:
			do()
		case <-ins.ctx.Done():
			return
		}
	}
}

// Backlog returns the number of records buffered for the handler, and the earliest time since which
// an input's buffer has been non-empty.
func (ins *Inputs) Backlog() (records int, since time.Time) {
	for _, in := range ins.All {
		n, from := in.backlog()
		if n > 0 && (records == 0 || from.Before(since)) {
			since = from
		}
		records += n
	}
	ins.merge.mu.Lock()
	defer ins.merge.mu.Unlock()
	if ins.merge.merger != nil {
		records += ins.merge.merger.Buffered()
	}
	return records, since
}

// CommittedSum returns the sum of the inputs' highest committed offsets.
func (ins *Inputs) CommittedSum() (sum int64) {
	for _, in := range ins.All {
		sum += in.Offsets.HighestCommitted()
	}
	return sum
}
