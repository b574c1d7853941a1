package call

import (
	"context"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/failing"
	"github.com/kafkafence/persistence/internal/engine/eventtime/timing"
	"github.com/kafkafence/persistence/internal/engine/eventtime/watermark"
	"github.com/kafkafence/persistence/internal/engine/eventtime/wording"
	"github.com/kafkafence/persistence/internal/engine/failure"
	"github.com/kafkafence/persistence/internal/engine/keystate"
	"github.com/kafkafence/persistence/internal/engine/link"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/values/codecs"
)

// FoldFunc processes one event of a key.
type FoldFunc = func(ctx context.Context, k *Key, event *kgo.Record) error

// TimestampFunc returns an event's time, and its value if that had to be decoded; see Task.Decoded.
type TimestampFunc = func(event *kgo.Record) (at time.Time, decoded any, err error)

// Spec tells the engine what to run. flow.Spec documents the fields that both have. Package flow sets those for a flow, and package
// program for a job; each embedded group names its own writer. Other packages use WrapFold, WrapTimestamp and ForTestDriver.
// A spec is final once Prepare has applied the defaults to the engine's copy.
type Spec struct {
	Codec          codecs.Untyped      // encodes a key's state
	Fold           FoldFunc            // for the inputs that are in neither Folds nor Rekey
	Folds          map[string]FoldFunc // by input topic
	Rekey          []Rekey             // the inputs whose events are forwarded under another key instead of being folded
	Links          []string            // the output topics to which the flow announces its time
	Collections    []Collection
	Timer          func(ctx context.Context, k *Key, name string) error
	Tick           func(ctx context.Context, t Tick) error
	TickEvery      time.Duration
	Key            func(event *kgo.Record) []byte // returns the key of an event's state; by default the record's key
	Persist        Persist                        // when a change without outputs is written
	Poison         failure.Policy                 // retries and dead letters for events
	TimerPoison    failure.Policy                 // retries and dead letters for timers and ticks
	DeadLettered   func(cause *failure.Failure)   // called after a dead letter has committed; in a job, only the test driver sets it
	Time           timing.Policy                  // has the Clock, InOrder, Grace and LinkDelay of a flow.Spec
	Timestamp      TimestampFunc                  // nil selects the record's timestamp
	MaxClockSkew   time.Duration                  // how far an event's time may be in the future
	SkewFromRecord bool                           // MaxClockSkew counts from the record's timestamp instead of the member's clock
	TieOrder       []string                       // with InOrder, the order of the inputs among events of the same time
	IdleTimeout    time.Duration                  // how long a quiet input holds the watermark back; 0 for no limit
	LateTopic      string                         // gets the late events; may be empty
	Bounded        bool                           // the run stops at the end of its inputs
	LinkInputs     []string                       // the inputs that are links
	Workers        int                            // the limit on concurrent calls in the member
	MaxInFlight    int                            // the number of a partition's unfinished events at which polling pauses

	// IsTransform says that the spec only checks the times of a transform, whose user cannot change its settings.
	IsTransform bool
	// Samplers check the keys that the fold of a job's step computes. Package sampling sets them, and reads them with Key.Samplers.
	Samplers any

	// flow.Spec does not offer these settings. Each zero value gives the behavior that package flow documents.
	OperationSettings
	FoldPromises
	StepSettings
	MemberSettings

	NewKey  func(*Attempt) *Key          // allocates the Key of an attempt, and sets Attempt.State; see defaultNewKey
	AsError func(*failure.Failure) error // converts a Failure to a *flow.FoldError
}

// OperationSettings are chosen by the operation of a job's step, as are the FoldPromises. They are final when it returns its
// program.Program.
type OperationSettings struct {
	// NewestWins makes a delayed event late if its key has a newer one.
	NewestWins Versions

	// LinkDelayForDelayedEvents lets the link delay apply to the outputs of a delayed event too. Otherwise they get that event's
	// ordering time in the link, which keeps them in the order of their calls.
	LinkDelayForDelayedEvents bool

	// RanksInputs orders the outputs of one time by Spec.LinkInputs first, as a receiver would that read those inputs itself.
	RanksInputs bool

	// RowReader is set if the only input is a table's topic. The fold must then tell Key.MissingRows the outcome of each record.
	RowReader *RowReader

	// Recompute applies the present functions to a key in a backfill. It calls Key.Skip if that changes nothing. It is nil if the
	// step's keys need no visit for that. Like Resend, it runs in ticks, and only for keys that have a state.
	Recompute func(*Key) error
}

// Versions describes events that replace each other by their event times, as the rows of a table do.
type Versions struct {
	Inputs     []string
	Collection string // has what the fold has kept of those events; each entry starts with its time, as a varint
}

// RowReader lets a takeover bring back the rows whose records could not be decoded; see package missingrows. An error of KeyOf or
// Decode is not the record's fault, and is retried.
type RowReader struct {
	// KeyOf returns what the records of one row have in common, or "" for a record of no row.
	KeyOf RowKeyFunc
	// Decode returns why a record cannot be read, or nil. err is a failure that is not the record's fault.
	// With isStored, the row is not missing, and only its stored copies have to be readable.
	Decode func(record *kgo.Record, isStored bool) (cause, err error)
	// Apply is the fold for a readable record. It runs in a tick, with the key that Spec.Key returns.
	Apply func(*Key, *kgo.Record) error
	// Remove is like Apply for a record that can no longer be read. It makes the row a missing one, and emits its dead letter.
	Remove func(*Key, *kgo.Record) error
	// Resend is like Apply for a record that was folded before a new stream.Revision. It skips a deletion and a record that cannot be read.
	// It also skips and reports a record that may need an upgrade. It is nil if a later step stores the rows, and resends them.
	Resend func(*Key, *kgo.Record) (mayNeedUpgrade bool, err error)
}

// FoldPromises let the engine leave out precautions that an arbitrary fold needs.
type FoldPromises struct {
	// KeepsEvent says that the fold assigns to no field of its record.
	KeepsEvent bool

	// KeepsValue says that the fold never modifies the bytes of an event's value, so a rollback needs no copy of them.
	KeepsValue bool

	// AlwaysEncodes says that every state can be encoded, in a few bytes, so an undoable call need not check that.
	AlwaysEncodes bool

	// StaysEncoded says that the codec is cheap and exact, and that a decoded state shares no memory with its bytes. A key then keeps
	// only the bytes between its events. The commit needs the bytes anyway, and the garbage collector does not scan them. The codec
	// must not modify the bytes that it decodes; see keystate.Store.Freeze.
	StaysEncoded bool

	// FoldsInEventBatches says that there is one input, that Spec.Key is constant, and that the fold has no state and does not keep its
	// *kgo.Record. No event then overtakes another, and consecutive ones can share a call; see EventBatch.
	FoldsInEventBatches bool

	// FoldsInKeyBatches says that no result depends on the order between keys, that events are folded on arrival, and that the fold's
	// timers only send pages of outputs, or drop what no event can change. With HasLedger, the events of one key can then share a call;
	// see BatchedEvent.
	FoldsInKeyBatches bool
}

// StepSettings follow from the job's settings and the step's place in its graph. Package program sets them, and they are final when
// graph.Step.Build returns. Times are Unix milliseconds.
type StepSettings struct {
	// IsJob says that the spec belongs to a job. Spec.ManagedLinks and the four methods after it say what follows from that.
	IsJob   bool
	Wording *wording.Job // nil words the messages for a flow

	// CheckEvent gets each arriving event with its time and Task.Decoded, and the partition count of the inputs.
	// An error that is not transient ends the flow, whatever Spec.Poison says.
	CheckEvent func(event *kgo.Record, at int64, decoded any, partitions int) (newDecoded any, err error)

	// HasArrivalTime says that Spec.Timestamp reads a clock; see dispatch/arrival.go. An event that would be behind then gets the time of its input.
	HasArrivalTime bool

	// KeepsDeadlines says that events carry their arrival.Range, because the timers of this step or a later one are deadlines.
	KeepsDeadlines bool

	// CallsServices says that calls can be slow, or fail for a while. Their outputs then wait for no other key's, and calls can be
	// undone from the start, so that the first transient error needs no new takeover.
	CallsServices bool

	// LiveAge is the part of an event's age that is no sign of a backlog, because earlier steps have waited for that long.
	LiveAge time.Duration

	// LinkSource, if it is set, replaces the primary input as the sender's name in announcements. A link has only one sender, so a
	// step that takes the place of another must keep that name.
	LinkSource string

	// UntimedInputs have records that are folded on arrival, at the watermark, whatever their timestamps. Such an input is not
	// aligned, and keeps the watermark only from ending before it has ended itself. It requires WatermarkClock.
	UntimedInputs []string

	// UntimedLinks are among the UntimedInputs of their receivers, so they are told only of the end of time.
	UntimedLinks []string

	// Resend returns the records that give a key's row to some consumers, and must not change the key.
	Resend func(k *Key, topics []string) ([]*kgo.Record, error)

	// HidesKey says that user code never gets the Key, and that the fold keeps neither the Key nor a collection of it. Both then belong
	// to one attempt at a time: they expire when the attempt ends, and the next attempt overwrites them.
	HidesKey bool

	// IsRowUpdate, if not nil, reports whether an output makes the earlier ones with its topic and key needless. Such an output
	// must have another value than the previous one. A transaction then leaves some of them out.
	IsRowUpdate func(output *kgo.Record) bool
}

// MemberSettings depend on the cluster, so a test driver has none. Package member sets them just before it starts the step's flow.
type MemberSettings struct {
	NeedSettings

	// AwaitSenders returns once the flow's links have all that their senders make of the records that exist by now. Only timing.Expiring
	// needs it. It is nil if there are no senders, and must be safe for concurrent use.
	AwaitSenders func(context.Context) error

	// CommittedExpiries returns what the partitions of a step under timing.Expiring have committed. If it is nil, a quiet partition
	// follows only its own inputs. It must be safe for concurrent use.
	CommittedExpiries func(context.Context) ([]format.Expiry, error)

	// HasLedger lets the inputs have packs, and events wait in a queue instead of their keys; see package ledger. All inputs
	// must be links, and Spec.Key must be nil. The fold must not keep its *kgo.Record, which is used again. A partition that has
	// had this setting cannot run without it.
	HasLedger bool

	// PackedPartitions, if not nil, makes the links carry packs, and returns a link's partition count. Their receivers
	// need HasLedger.
	PackedPartitions func(link string) int

	// LinkReadableSince saves announcements; see link.Target.ReadableSince.
	LinkReadableSince func(link string) time.Time

	// LinkAwaits saves announcements too; see link.Target.IsAwaited.
	LinkAwaits func(topic string, a link.Advance) bool

	// IgnoredLinks save announcements too; see link.Target.IsIgnored.
	IgnoredLinks []string

	// IsAddedPartition returns link.Target.IsAdded. It is nil if the flow's input cannot grow.
	IsAddedPartition func(id int32) bool

	// IsAwaited says that a barrier takes the committed offsets as proof that the outputs of the earlier records are written.
	// Spec.Persist then does not apply.
	IsAwaited bool

	// BackfillPlan is called at each takeover. It is nil outside a job's member.
	BackfillPlan func() BackfillPlan

	// AwaitEarlierBackfills blocks until the step has processed what the backfills of earlier steps send, and fails only when ctx ends.
	// It is required with BackfillPlan.
	AwaitEarlierBackfills func(ctx context.Context) error
}

// NeedSettings make a flow that reads links say in its commits which times it waits for; see format.TimeNeed.
type NeedSettings struct {
	// DeclaresNoNeed says that only the expiry of a key can wait for the time.
	DeclaresNoNeed bool
	// QuietAfter is how long a partition must be unchanged before it declares its next timer, or 0 for never. Each such
	// declaration costs a transaction.
	QuietAfter time.Duration
}

// Tick gives Spec.Tick access to a partition's keys. flow.Tick documents the methods.
type Tick interface {
	Partition() int32
	Each(visit func(k *Key) error) error
	Emit(records ...*kgo.Record)
}

// Map is a *flow.Map of any key and value type. Its address identifies the collection.
type Map interface{ Name() string }

// Collection is an element of flow.Spec.Collections.
type Collection struct {
	Map       Map                           // nil if the element is nil
	Check     func() error                  // validates the Map
	KeyType   func() string                 // returns the name of the key type for format.EntryTag
	VersionOf func(tag string) (int, error) // codecs.VersionOf for the tag of an entry
	OwnCodec  func() codecs.Info            // returns the Map's codec
	Codec     codecs.Info                   // if not nil, a codec of the same type that replaces the Map's in this flow
}

// TimerRecords is the name of the collection that flow.TimerRecords returns.
const TimerRecords = "flow.TimerRecords"

func (s *Spec) hasTimerRecords() bool {
	return slices.ContainsFunc(s.Collections, func(c Collection) bool { return c.Map.Name() == TimerRecords })
}

// WrapFold makes the engine call around instead of Fold. It gets the replaced function.
func (s *Spec) WrapFold(around func(ctx context.Context, k *Key, event *kgo.Record, fold FoldFunc) error) {
	fold := s.Fold
	s.Fold = func(ctx context.Context, k *Key, event *kgo.Record) error { return around(ctx, k, event, fold) }
}

// RowKeyFunc is the type of RowReader.KeyOf.
type RowKeyFunc func(context.Context, *kgo.Record) (string, error)

// WrapRowKey makes the engine call around instead of RowReader.KeyOf, if there is a RowReader. It gets the replaced function.
func (s *Spec) WrapRowKey(around func(ctx context.Context, record *kgo.Record, keyOf RowKeyFunc) (string, error)) {
	if reader := s.RowReader; reader != nil {
		s.RowReader = new(*reader) // other members share the original
		s.RowReader.KeyOf = func(ctx context.Context, record *kgo.Record) (string, error) {
			return around(ctx, record, reader.KeyOf)
		}
	}
}

// WrapTimestamp makes the engine call around instead of Timestamp. It gets the replaced function.
func (s *Spec) WrapTimestamp(around func(event *kgo.Record, timeOf TimestampFunc) (time.Time, any, error)) {
	timeOf := s.Timestamp
	s.Timestamp = func(event *kgo.Record) (time.Time, any, error) { return around(event, timeOf) }
}

// ForTestDriver removes what depends on a cluster. The test decides when time advances and when the input ends.
func ForTestDriver(spec Spec) Spec {
	spec.Time = spec.Time.ForTestDriver()
	spec.IdleTimeout = 0
	spec.Bounded = false
	return spec
}

// foldOf returns the fold function for a topic, or nil if it has none.
func (s *Spec) foldOf(topic string) FoldFunc {
	if fold := s.Folds[topic]; fold != nil {
		return fold
	}
	return s.Fold
}

// KeyTypeOf returns the key type of the collection that an entry's record belongs to, or "" if the spec does not list it.
func (s *Spec) KeyTypeOf(recordKey []byte) string {
	id, _, _ := format.ParseKey(format.KindEntry, recordKey)
	for _, c := range s.Collections {
		if c.Map.Name() == id.Name && c.KeyType != nil {
			return c.KeyType()
		}
	}
	return ""
}

// UsesCollections reports whether the flow needs snapshot format 2.
func (s *Spec) UsesCollections() bool {
	return len(s.Collections) > 0 || s.Time.InOrder() || s.HasLedger || s.RowReader != nil
}

// ManagedLinks reports whether each link has no other sender, keeps its records until they are processed, and never gets an event
// twice. Its receiver judges outputs that are older than the link delay allows. The engine checks none of that.
func (s *Spec) ManagedLinks() bool { return s.IsJob }

// EmitsNewRecords reports whether each output is a new record, which the fold does not use again.
func (s *Spec) EmitsNewRecords() bool { return s.IsJob }

// FailsWithUpdate reports whether the fold fails if it begins a collection.Update and does not store it.
func (s *Spec) FailsWithUpdate() bool { return s.IsJob }

// AcceptsMissingTimestamp reports whether a record without a timestamp is checked against the member's clock. In a flow, SkewFromRecord rejects it.
func (s *Spec) AcceptsMissingTimestamp() bool { return s.IsJob }

// GrowsInBacklog reports whether due changes wait briefly for further ones, while there are many old events.
func (s *Spec) GrowsInBacklog() bool { return s.IsJob }

// NoTime is the clock of a step with timing.Rows.
const NoTime = watermark.NoTime

func (s *Spec) IsUntimed(topic string) bool { return slices.Contains(s.UntimedInputs, topic) }

// HasTimedLinks reports whether a later step waits for the flow's time.
func (s *Spec) HasTimedLinks() bool { return len(s.Links) > len(s.UntimedLinks) }

// PlaceholderKey is a result of Spec.Key for the records that need no state. Errors show the record's own key instead.
const PlaceholderKey = "(none)"

// ReportedKey returns the key for the failure of an event, given that of its state.
func ReportedKey(key []byte, event *kgo.Record) []byte {
	if string(key) == PlaceholderKey && event != nil && len(event.Key) > 0 {
		return slices.Clone(event.Key)
	}
	return key
}

// FailingPositionOf returns the key and offset under which the outcome of an event counts toward
// persistence.DeadLetterLimit. t is nil for a timer.
func (s *Spec) FailingPositionOf(key string, t *Task) failing.Position {
	at := failing.Position{Unordered: !s.FoldsInEventBatches, Key: key, Offset: -1}
	if t != nil && t.HasInternalKey {
		at.Key = ""
	}

	switch {
	case t == nil:
		// A timer has no offset.
	case !s.HasLedger:
		at.Offset = t.Source.Offset
	case t.Position != keystate.NoPosition: // the events of a pack share their offset, so one bad key would seem to fill it
		at.Offset = t.Position.Offset
	}
	return at
}
