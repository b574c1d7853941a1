package format

import (
	"errors"
	"fmt"
	"math"
	"slices"
	"strconv"
	"strings"
)

// Metadata is the content of the metadata string of an offset commit. storedMetadata.table says how each field is stored.
type Metadata struct {
	// End is a lower bound of the snapshot partition's log end once this
	// commit is in effect: a later high watermark below it means that
	// acknowledged snapshots are gone. Unknown where there is no snapshot topic.
	End int64
	// Start is an offset of the snapshot log below which the state needs no record: a later log start above it means that snapshots
	// were deleted. It is set only in the commit of the primary input.
	Start    int64
	HasStart bool
	// Markers is the number of transaction markers that End or PrimaryEnd counts, although they may take no offset.
	Markers int64
	// NoMarkers is set if transaction markers may take no offset, and End counts none.
	NoMarkers bool
	// Offset repeats the committed offset, to reveal a tool that has moved the offset and kept the metadata. Only a job's source step
	// and a loop with state set HasOffset.
	Offset    int64
	HasOffset bool
	// Owner uniquely identifies the ownership that made the commit.
	Owner string
	// Transaction identifies the commit's transaction among those of Owner; empty for a
	// non-transactional commit. It resolves the outcome after a lost EndTxn response.
	Transaction string
	// Input and Snapshots are the IDs of the input and snapshot topics, as encoded by TopicID; empty on
	// brokers without topic IDs.
	Input, Snapshots string
	// InputsFrom is the snapshot log offset from which on each checkpoint must have the topic IDs of this commit's inputs. The snapshots
	// below it were checked, accepted or deleted. Read it with InputsApplyFrom. It is set only in the commit of the primary input.
	InputsFrom    int64
	HasInputsFrom bool
	// Generation is the group generation of the committing member; 0 if unknown.
	Generation int32
	// Since is the time of the takeover in Unix seconds, by the owner's clock; 0 if unknown.
	Since int64
	// Address is the address that the owning member advertises; empty if it has none.
	Address string
	// Shared is the name of the shared transactional ID under which the partition may commit (see
	// SharedTransactionalID), or empty. The next owner must fence that ID too.
	Shared string
	// Secondary lists the secondary input topics, and SecondaryIDs their topic IDs in the same order.
	Secondary, SecondaryIDs []string
	// Former lists the secondary inputs that were removed, each as TOPIC:ID. See RemovedInputs.
	Former []string
	// Primary names the primary input topic. It is set only in the commit of a secondary input: see
	// ForSecondary.
	Primary string
	// PrimaryEnd repeats, in the commit of a secondary input, the End of the primary input's commit. It
	// is 0 if there were no snapshots, or in a commit without this field.
	PrimaryEnd int64
	// StreamTime is the input's stream time at the committed offset, in milliseconds since 1970; 0 if
	// it has none.
	StreamTime int64
	// QuietSince is when the input's idle timeout began, in milliseconds since 1970 by an owner's clock; 0 if unknown.
	// It says nothing about the records from the committed offset on.
	QuietSince int64
	// Jump is an event time that becomes the stream time once the input is processed to its end, if it is higher; 0 if unknown.
	// With Source.ArrivalTime, it is the newest time that an event was given.
	Jump int64
	// ArrivalDelay is the most by which an event's arrival time has exceeded its timestamp, in milliseconds; 0 if unknown.
	ArrivalDelay int64
	// Backlog is zero once the committed offset has reached its end. A backlog with RebuiltAt stays, for fencectl redrive.
	Backlog Backlog
	// Watermark is the highest watermark by which a flow may have fired timers, in milliseconds since 1970; 0 if
	// there is none. It can be ahead of the committed offsets. An input that is added later starts at this time.
	Watermark int64
	// Timers says where a flow's wall-clock timers have stopped. It is zero if that is unknown.
	Timers TimerClock
	// TimerBacklog is the part of this input that those timers are waiting for. It is zero if there is none.
	TimerBacklog TimerBacklog
	// TimerLagEnd is where this input was known to end when those timers stopped, so later offsets are not lag. It is 0 if unknown.
	TimerLagEnd int64
	// Ticks is zero unless the owner is a loop with ticks. That loop also sets Timers.At, which every owner passes on.
	Ticks TickClock
	// Grace is how the owner decides which events are late, or nil if it leaves that to the application.
	Grace *Grace
	// Needs says which times of its links the owner is waiting for. It is set only in the commit of the primary input.
	Needs TimeNeed
	// Missing has the rows that a job's step could not decode, if its input is a table's topic.
	Missing MissingRows
	// Member is the MemberHash of the committing member, or empty if unknown. It is stored only with missing rows.
	Member string
	// Backfill is how far a job's step has applied deploys to its stored rows.
	Backfill Backfill
	// Tombstones locates those that a replay from the committed offsets needs. It is set only in the commit of the primary input.
	Tombstones NeededTombstones
	// Rebuilding is set while a rebuild has deleted only some of the snapshots. End is then written as
	// the largest offset, so that a reader which does not know this field refuses the partition.
	Rebuilding bool
	// History identifies the state since its last rebuild or other mismatch. A local copy that has missed
	// compacted records is valid only while it stays the same. Empty if no member with a local store has
	// committed since.
	History string
	// RecoversKeys is set if the owner's program uses Module.Recover. It is a hint that lets the next owner
	// read the snapshots before its first record arrives.
	RecoversKeys bool
	// States has the StateHash of each named state that the last owner with any has declared or dropped.
	States []string
	// Fields summarizes the JSON types of a flow's states and collections, or of a loop's named states; see codecs.CheckFields.
	Fields []string
	// Format is the snapshot format of the partition; 0 and 1 both mean the original one. It is set only in
	// the commit of the primary input. Any later format is stored with a sentinel; see hasSentinel.
	Format int
	// Bounded is the partition's part of a bounded run, or nil. It is set only in the commit of the primary input,
	// and is stored with a sentinel: an owner that ignored it would read past the ends, and find every event late.
	Bounded *BoundedRun
	// JobFormat2 says that the owner is a step of a job of format 2. It is set only in the commit of the primary input, and is
	// stored with a sentinel, which protects the partition even if the job's definition is lost.
	JobFormat2 bool
	// Progress is the input's progress list, as encoded by Progress.Encode. ProcessAtomically and ProcessSequentially
	// write it, and so do fencectl and Process of release 0.12. It is empty for other owners.
	Progress string
	// ProgressRoom is the number of bits that the runs of each progress list may take; 0 means the default. It is set only in
	// the commit of the primary input.
	ProgressRoom int
	// Partitions is the partition count by which the states are placed, or 0 if it is unknown. It is set only in the commit of the
	// primary input of a loop or flow with state.
	Partitions int
	// InitialPartitions is the value of Partitions before the first growth that no repartition has followed, or 0. The partitions
	// from this number on begin at their first record.
	InitialPartitions int
	// Keys says whether the records of the partition's inputs have had keys. It is set only together with Partitions.
	Keys KeyUse
	// Draining is set while the service processes a backlog for fencectl repartition, if later records could belong to states in other
	// partitions. The command has checked the records below DrainEnd.
	Draining bool
	DrainEnd int64
	// DrainEnds has the DrainEnd of each old partition. It is set only in the lock of the first added partition, by a drain that
	// must leave the commits of the old partitions unchanged.
	DrainEnds []int64
	// BacklogIn is the topic to which fencectl repartition --to-input has copied the unprocessed records. It is set only in a lock.
	BacklogIn string
	// BacklogEnd is the input offset at which that copy has ended.
	BacklogEnd    int64
	HasBacklogEnd bool
	// HasLinks is set if the owner is a flow with Links or Rekey, outside a job. It is set only in the commit of the primary input.
	HasLinks bool
	// Copy is set only by fencectl copy-state. No takeover inherits it.
	Copy StateCopy
}

// KeyUse says whether added partitions can move a service's records away from their state. The highest value that applies is stored.
type KeyUse int32

const (
	KeysUnknown KeyUse = iota // no owner that stores this field has fetched a record
	NoKeys                    // no fetched record has had a key
	SomeKeys                  // a record has had a key, or the owner is a flow, which can take keys from the values
)

func (k KeyUse) encode() string {
	if k == NoKeys {
		return "0"
	}
	return "1"
}

func parseKeyUse(value string) KeyUse {
	if value == "0" {
		return NoKeys
	}
	return SomeKeys
}

// StateCopy describes a run of fencectl copy-state.
type StateCopy struct {
	Topic    string // the new snapshot topic
	ResumeAt string // how the operator has chosen the offset; empty if the input has kept its offset
	OldEnd   int64  // the offset after the last record of the old snapshot partition
	// FirstInDoubt is the input offset from which the state may lack events, or -1.
	FirstInDoubt int64
}

func (c StateCopy) encode() string {
	return c.Topic + "," + encodeNumbers(c.OldEnd, c.FirstInDoubt) + "," + c.ResumeAt
}

func parseStateCopy(value string) StateCopy {
	fields := append(strings.SplitN(value, ",", 4), "", "", "")
	return StateCopy{Topic: fields[0], OldEnd: parseOffset([]byte(fields[1])), FirstInDoubt: parseOffset([]byte(fields[2])), ResumeAt: fields[3]}
}

// IsCopyLock reports whether the commit blocks takeovers until fencectl copy-state has finished. Its End is the largest
// offset, so that a reader which does not know the lock also refuses the partition.
func (m Metadata) IsCopyLock() bool {
	return m.Copy.Topic != "" && m.Primary == "" && m.End == math.MaxInt64
}

// UsesTime reports whether the partition has had timers, expiry, ticks or event time. Its results can then depend on the absence of an event.
func (m Metadata) UsesTime() bool {
	return m.Timers.At > 0 || m.Ticks.Time > 0 || m.StreamTime > 1 || m.Watermark > 0 // the time 1 only marks a link; see chain.RestartGuard
}

// InputsApplyFrom returns InputsFrom. A commit without this field, such as fencectl's, vouches for the whole log before it.
func (m Metadata) InputsApplyFrom() int64 {
	if m.HasInputsFrom {
		return m.InputsFrom
	}
	return m.End
}

// CollectionsFormat is the snapshot format that adds collections, and the highest that this release knows.
const CollectionsFormat = 2

// ErrNewerFormat means that a commit names a snapshot format above CollectionsFormat.
var ErrNewerFormat = errors.New("unknown snapshot format")

// CheckFormat returns an error that matches ErrNewerFormat if this release does not know m.Format.
func (m Metadata) CheckFormat() error {
	if m.Format > CollectionsFormat {
		return fmt.Errorf("%w %d: a newer release wrote it, and this one reads formats up to %d; upgrade the library", ErrNewerFormat, m.Format, CollectionsFormat)
	}
	return nil
}

// The sentinel of a snapshot format is these two texts around its number. It is no valid topic name or ID.
const (
	sentinelPrefix = "(snapshot format "
	sentinelSuffix = ": upgrade the library)"
)

// jobSentinel replaces the other sentinels for Metadata.JobFormat2.
const jobSentinel = "(job format 2: upgrade the library)"

// hasSentinel reports whether the metadata needs a sentinel: values that make a reader refuse the partition unless it knows them.
func (m Metadata) hasSentinel() bool {
	return m.Format >= CollectionsFormat || m.Bounded != nil || m.JobFormat2
}

// writeSentinel fills the fields "first", "end" and "in". To a reader that does not know the sentinel, they name a primary input
// that it does not consume, and two mismatches. The real end and input are stored under other names.
func (m Metadata) writeSentinel(c *fieldCodec) {
	c.out.WriteString(";first=")
	switch {
	case m.JobFormat2:
		c.out.WriteString(jobSentinel + ";format=")
		c.writeNumber(int64(m.Format))
	case m.Bounded == nil:
		c.out.WriteString(sentinelPrefix)
		c.writeNumber(int64(m.Format))
		c.out.WriteString(sentinelSuffix)
	case m.Format >= CollectionsFormat:
		c.out.WriteString(boundedSentinel + ";format=")
		c.writeNumber(int64(m.Format))
	default:
		c.out.WriteString(boundedSentinel)
	}
	c.out.WriteString(";end=9223372036854775807;in=none")
}

// parseSentinel returns the snapshot format that the value of the field "first" names, or 0.
func parseSentinel(first string) int {
	number, hasPrefix := strings.CutPrefix(first, sentinelPrefix)
	number, hasSuffix := strings.CutSuffix(number, sentinelSuffix)
	if !hasPrefix || !hasSuffix {
		return 0
	}
	if n, err := strconv.Atoi(number); err == nil && n >= CollectionsFormat {
		return n
	}
	return 0
}

// maxFormer limits Metadata.Former, so that the metadata fits the brokers' default limit of 4,096
// bytes even with the longest topic names.
const maxFormer = 4

// knownInputs returns the current and then the former secondary inputs, as TOPIC:ID. Inputs without
// an ID are omitted.
func (m Metadata) knownInputs() (all []string) {
	for i, id := range m.SecondaryIDs {
		if i < len(m.Secondary) && id != "" {
			all = append(all, m.Secondary[i]+":"+id)
		}
	}
	return append(all, m.Former...)
}

// IDOf returns the ID that a topic had when it was last a secondary input, or "" if unknown.
func (m Metadata) IDOf(topic string) string {
	for _, in := range m.knownInputs() {
		if name, id, _ := strings.Cut(in, ":"); name == topic {
			return id
		}
	}
	return ""
}

// RemovedInputs returns the value of Former for later commits that have the given inputs, most
// recently removed first. Snapshots keep the offsets of a removed input, so its ID is needed to
// detect that the topic was recreated before it is added again.
func (m Metadata) RemovedInputs(inputs []string) (former []string) {
	for _, in := range m.knownInputs() {
		if name, _, _ := strings.Cut(in, ":"); !slices.Contains(inputs, name) && len(former) < maxFormer {
			former = append(former, in)
		}
	}
	return former
}

// ForSecondary returns the metadata of a secondary input's commit, given that of the primary input
// in the same transaction. It repeats enough to check the snapshot log if the primary's offset is
// lost. End is the largest offset, so that no member takes the partition over with this input as
// its primary one: the snapshots' source offsets refer to another topic.
func (m Metadata) ForSecondary(primary, inputID string, streamTime int64) Metadata {
	return Metadata{End: math.MaxInt64, Primary: primary, Input: inputID, Snapshots: m.Snapshots, PrimaryEnd: max(m.End, 0), Markers: m.Markers, StreamTime: streamTime}
}

const metadataV1 = "persistence:1"

// String encodes the metadata, for example
// "persistence:1;end=42;own=1h2k9q;txn=7;in=AAAAAAAAQACAAAAAAAAAAQ;snap=AAAAAAAAQACAAAAAAAAAAg".
func (m Metadata) String() string {
	c := fieldCodec{mode: writing}
	c.out.Grow(192) // enough for a loop's commit
	c.out.WriteString(metadataV1)

	s := storedMetadata{Metadata: m, logEnd: Unknown}
	if m.Rebuilding {
		s.End = math.MaxInt64
	}
	if m.hasSentinel() {
		m.writeSentinel(&c)
		s.logEnd, s.input = s.End, s.Input
		s.End, s.Input, s.Primary = Unknown, "", ""
	}
	if m.Grace != nil {
		s.keptFrom, s.expiry = m.Grace.KeptFrom, m.Grace.Expiry
	}
	if m.Bounded != nil {
		s.run = *m.Bounded
	}

	s.table(&c)
	return c.out.String()
}

// ParseMetadata parses the output of Metadata.String, skipping unknown fields. ok is false if the
// metadata records no snapshot log end, as when another program, an operator's tool or a stateless
// service committed the offset. For a stateless service, m still has the other fields.
func ParseMetadata(encoded string) (m Metadata, ok bool) {
	version, fields, _ := strings.Cut(encoded, ";")
	if version != metadataV1 {
		return Metadata{}, false
	}

	s := storedMetadata{End: Unknown, logEnd: Unknown}
	c := fieldCodec{mode: parsing}
	c.parse(fields, &s)

	m = s.Metadata
	if m.Grace != nil {
		m.Grace.KeptFrom, m.Grace.Expiry = s.keptFrom, s.expiry
	}

	// Instead of a topic, the field "first" may hold a sentinel.
	switch m.Primary {
	case jobSentinel:
		m.JobFormat2 = true
		if c.rules&ofBoundedRun != 0 {
			m.Bounded = new(s.run)
		}
	case boundedSentinel:
		m.Bounded = new(s.run)
	default:
		m.Format = parseSentinel(m.Primary)
	}
	if m.hasSentinel() {
		m.Primary, m.End, m.Input = "", s.logEnd, s.input
	}
	if m.Rebuilding {
		m.End = math.MaxInt64
	}
	return m, m.End != Unknown
}
