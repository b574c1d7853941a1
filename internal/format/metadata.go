package format

import (
	"errors"
	"fmt"
	"math"
	"slices"
	"strconv"
	"strings"
)

// Metadata is the content of the metadata string of an offset commit.
type Metadata struct {
	// End is a lower bound of the snapshot partition's log end once this
	// commit is in effect: a later high watermark below it means that
	// acknowledged snapshots are gone. Unknown where there is no snapshot topic.
	End int64
	// Markers is the number of transaction markers that End or PrimaryEnd counts, although they may take no offset.
	Markers int64
	// NoMarkers is set if transaction markers may take no offset, and End counts none.
	NoMarkers bool
	// Offset repeats the committed offset, to reveal a tool that has moved the offset and kept the metadata. Only a job's source step
	// sets HasOffset.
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
	// is 0 if there were no snapshots, or if an earlier release made the commit.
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
	// Backlog is zero once the committed offset has reached its end. The backlog of a rebuild stays, for fencectl redrive.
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
	// the largest offset, so that releases which do not know this field refuse the partition.
	Rebuilding bool
	// History identifies the state since its last rebuild or other mismatch. A local copy that has missed
	// compacted records is valid only while it stays the same. Empty if no member with a local store has
	// committed since.
	History string
	// RecoversKeys is set if the owner's poll loop uses Module.Recover. It is a hint that lets the next owner
	// read the snapshots before its first record arrives.
	RecoversKeys bool
	// Format is the snapshot format of the partition; 0 and 1 both mean the original one. It is set only in
	// the commit of the primary input. Any later format is encoded so that earlier releases refuse the partition.
	Format int
	// Bounded is the partition's part of a bounded run, or nil. It is set only in the commit of the primary input,
	// and is encoded so that earlier releases refuse the partition: they would read past the ends, and find every
	// event late.
	Bounded *BoundedRun
	// JobFormat2 says that the owner is a step of a job of format 2. It is set only in the commit of the primary input, and is
	// encoded so that earlier releases refuse the partition, even if the job's definition is lost.
	JobFormat2 bool
	// Progress is the input's progress list, as encoded by Progress.Encode. Module.Process, ProcessAtomically and ProcessSequentially
	// write it, and so does fencectl. It is empty for other owners.
	Progress string
	// ProgressRoom is the total of RunBits that each progress list may have; 0 means MaxProgressBits. It is set only in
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

// StateCopy describes a run of fencectl copy-state.
type StateCopy struct {
	Topic    string // the new snapshot topic
	ResumeAt string // how the operator has chosen the offset; empty if the input has kept its offset
	OldEnd   int64  // the offset after the last record of the old snapshot partition
	// FirstInDoubt is the input offset from which the state may lack events, or -1.
	FirstInDoubt int64
}

func parseStateCopy(value string) StateCopy {
	fields := append(strings.SplitN(value, ",", 4), "", "", "")
	return StateCopy{Topic: fields[0], OldEnd: parseOffset([]byte(fields[1])), FirstInDoubt: parseOffset([]byte(fields[2])), ResumeAt: fields[3]}
}

// IsCopyLock reports whether the commit blocks takeovers until fencectl copy-state has finished. Its End is the largest
// offset, so that releases which do not know the lock also refuse the partition.
func (m Metadata) IsCopyLock() bool {
	return m.Copy.Topic != "" && m.Primary == "" && m.End == math.MaxInt64
}

// UsesTime reports whether the partition has had timers, expiry, ticks or event time. Its results can then depend on the absence of an event.
func (m Metadata) UsesTime() bool {
	return m.Timers.At > 0 || m.Ticks.Time > 0 || m.StreamTime > 0 || m.Watermark > 0
}

// InputsApplyFrom returns InputsFrom. Earlier releases and fencectl store none, so their commit vouches for the whole log before it.
func (m Metadata) InputsApplyFrom() int64 {
	if m.HasInputsFrom {
		return m.InputsFrom
	}
	return m.End
}

// DefaultMetadataLimit is the default of the brokers' offset.metadata.max.bytes.
const DefaultMetadataLimit = 4096

// PadMetadata extends encoded metadata to size bytes with empty fields, which every release skips. size must be at least
// the length of encoded.
func PadMetadata(encoded string, size int) string {
	return encoded + strings.Repeat(";", size-len(encoded))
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

// hasSentinel reports whether the metadata needs a sentinel: values that make earlier releases refuse the partition.
func (m Metadata) hasSentinel() bool {
	return m.Format >= CollectionsFormat || m.Bounded != nil || m.JobFormat2
}

// appendSentinel appends the fields that make earlier releases refuse a partition. Releases from eb5b0df on
// always refuse a first input that it does not consume. Release 1b02e0b knows only end and in: it finds two
// mismatches, and stops unless OnMismatch overrides both.
func (m Metadata) appendSentinel(b []byte) []byte {
	b = append(b, ";first="...)
	switch {
	case m.JobFormat2:
		b = strconv.AppendInt(append(b, jobSentinel+";format="...), int64(m.Format), 10)
	case m.Bounded == nil:
		b = append(strconv.AppendInt(append(b, sentinelPrefix...), int64(m.Format), 10), sentinelSuffix...)
	case m.Format >= CollectionsFormat:
		b = strconv.AppendInt(append(b, boundedSentinel+";format="...), int64(m.Format), 10)
	default:
		b = append(b, boundedSentinel...)
	}
	return append(b, ";end=9223372036854775807;in=none"...)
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
// lost. End is the largest offset, so that no release takes the partition over with this input as
// its primary one: the snapshots' source offsets refer to another topic.
func (m Metadata) ForSecondary(primary, inputID string, streamTime int64) Metadata {
	return Metadata{End: math.MaxInt64, Primary: primary, Input: inputID, Snapshots: m.Snapshots, PrimaryEnd: max(m.End, 0), Markers: m.Markers, StreamTime: streamTime}
}

const metadataV1 = "persistence:1"

// String encodes the metadata, for example
// "persistence:1;end=42;own=1h2k9q;txn=7;in=AAAAAAAAQACAAAAAAAAAAQ;snap=AAAAAAAAQACAAAAAAAAAAg".
func (m Metadata) String() string {
	b := make([]byte, 0, 128)
	b = append(b, metadataV1...)

	// The largest offset makes releases that do not know the field "rebuilding" refuse the partition.
	if m.Rebuilding {
		m.End = math.MaxInt64
	}

	// A sentinel fills the fields "first", "end" and "in" with values that earlier releases refuse. The real
	// end and input are then written under other names.
	endField, inputField := ";end=", ";in="
	if m.hasSentinel() {
		b = m.appendSentinel(b)
		endField, inputField, m.Primary = ";logend=", ";input=", ""
	}
	if m.End != Unknown {
		b = append(b, endField...)
		b = strconv.AppendInt(b, m.End, 10)
	}
	if m.HasOffset {
		b = append(b, ";offset="...)
		b = strconv.AppendInt(b, m.Offset, 10)
	}
	if m.Owner != "" {
		b = append(b, ";own="...)
		b = append(b, m.Owner...)
	}
	if m.Transaction != "" {
		b = append(b, ";txn="...)
		b = append(b, m.Transaction...)
	}
	if m.Input != "" {
		b = append(b, inputField...)
		b = append(b, m.Input...)
	}
	if m.Snapshots != "" {
		b = append(b, ";snap="...)
		b = append(b, m.Snapshots...)
	}
	if m.HasInputsFrom {
		b = append(b, ";infrom="...)
		b = strconv.AppendInt(b, m.InputsFrom, 10)
	}
	if m.Generation > 0 {
		b = append(b, ";gen="...)
		b = strconv.AppendInt(b, int64(m.Generation), 10)
	}
	if m.Since > 0 {
		b = append(b, ";since="...)
		b = strconv.AppendInt(b, m.Since, 10)
	}
	if m.Address != "" {
		b = append(b, ";addr="...)
		b = append(b, m.Address...)
	}
	if m.Shared != "" {
		b = append(b, ";shared="...)
		b = append(b, m.Shared...)
	}
	if len(m.Secondary) > 0 {
		b = append(b, ";further="...)
		b = append(b, strings.Join(m.Secondary, ",")...)
	}
	if len(m.SecondaryIDs) > 0 {
		b = append(b, ";ids="...)
		b = append(b, strings.Join(m.SecondaryIDs, ",")...)
	}
	if len(m.Former) > 0 {
		b = append(b, ";former="...)
		b = append(b, strings.Join(m.Former, ",")...)
	}
	if m.Primary != "" {
		b = append(b, ";first="...)
		b = append(b, m.Primary...)
	}
	if m.PrimaryEnd > 0 {
		b = append(b, ";firstend="...)
		b = strconv.AppendInt(b, m.PrimaryEnd, 10)
	}
	if m.StreamTime > 0 {
		b = append(b, ";time="...)
		b = strconv.AppendInt(b, m.StreamTime, 10)
	}
	if m.QuietSince > 0 {
		b = append(b, ";quiet="...)
		b = strconv.AppendInt(b, m.QuietSince, 10)
	}
	if m.Jump > 0 {
		b = append(b, ";jump="...)
		b = strconv.AppendInt(b, m.Jump, 10)
	}
	if m.ArrivalDelay > 0 {
		b = append(b, ";delay="...)
		b = strconv.AppendInt(b, m.ArrivalDelay, 10)
	}
	if m.Backlog != (Backlog{}) {
		b = append(b, ";backlog="...)
		b = append(b, m.Backlog.String()...)
	}
	if m.Watermark > 0 {
		b = append(b, ";watermark="...)
		b = strconv.AppendInt(b, m.Watermark, 10)
	}
	if m.Timers.At > 0 {
		b = append(b, ";timers="...)
		b = m.Timers.appendTo(b)
	}
	if m.TimerBacklog.TakenAt > 0 {
		b = append(b, ";timerbacklog="...)
		b = m.TimerBacklog.appendTo(b)
	}
	if m.TimerLagEnd > 0 {
		b = append(b, ";timerlag="...)
		b = strconv.AppendInt(b, m.TimerLagEnd, 10)
	}
	if m.Ticks.Time > 0 {
		b = append(b, ";ticks="...)
		b = m.Ticks.appendTo(b)
	}
	if m.Grace != nil {
		b = append(b, ";grace="...)
		b = append(b, m.Grace.String()...)
	}
	if m.Grace != nil && m.Grace.KeptFrom > 0 {
		b = append(b, ";kept="...)
		b = strconv.AppendInt(b, m.Grace.KeptFrom, 10)
	}
	if m.Grace != nil && m.Grace.Expiry != (Expiry{}) {
		b = append(b, ";expiry="...)
		b = append(b, m.Grace.Expiry.String()...)
	}
	if m.Needs.Kind != NeedsAll {
		b = append(b, ";needs="...)
		b = append(b, m.Needs.String()...)
	}
	if m.Missing.Count > 0 {
		b = append(b, ";missing="...)
		b = append(b, m.Missing.String()...)
	}
	if m.Missing.Count > 0 && m.Missing.IsListed {
		b = append(b, ";listed=1"...)
	}
	if m.Missing.Count > 0 && m.Missing.MayReturn {
		b = append(b, ";returning=1"...)
	}
	if m.Missing.Count > 0 && m.Member != "" {
		b = append(b, ";member="...)
		b = append(b, m.Member...)
	}
	if m.Backfill != (Backfill{}) {
		b = append(b, ";backfill="...)
		b = append(b, m.Backfill.String()...)
	}
	if m.Backfill.Revised > 0 {
		b = append(b, ";revised="...)
		b = strconv.AppendInt(b, int64(m.Backfill.Revised), 10)
	}
	if m.Tombstones.Exist() {
		b = append(b, ";tombstones="...)
		b = append(b, m.Tombstones.String()...)
	}
	if m.Tombstones.Exist() && len(m.Tombstones.Counts) > 0 {
		b = append(b, ";deleted="...)
		b = appendTombstoneCounts(b, m.Tombstones.Counts)
	}
	if m.History != "" {
		b = append(b, ";history="...)
		b = append(b, m.History...)
	}
	if m.Progress != "" {
		b = append(b, ";progress="...)
		b = append(b, m.Progress...)
	}
	if m.ProgressRoom > 0 {
		b = append(b, ";room="...)
		b = strconv.AppendInt(b, int64(m.ProgressRoom), 10)
	}
	if m.Markers > 0 {
		b = append(b, ";markers="...)
		b = strconv.AppendInt(b, m.Markers, 10)
	}
	if m.NoMarkers {
		b = append(b, ";nomarkers=1"...)
	}
	if m.RecoversKeys {
		b = append(b, ";recover=1"...)
	}
	if m.Partitions > 0 {
		b = append(b, ";partitions="...)
		b = strconv.AppendInt(b, int64(m.Partitions), 10)
	}
	if m.InitialPartitions > 0 {
		b = append(b, ";initial="...)
		b = strconv.AppendInt(b, int64(m.InitialPartitions), 10)
	}
	switch m.Keys {
	case NoKeys:
		b = append(b, ";keys=0"...)
	case SomeKeys:
		b = append(b, ";keys=1"...)
	}
	if m.Draining {
		b = append(b, ";drain="...)
		b = strconv.AppendInt(b, m.DrainEnd, 10)
	}
	separator := ";drainends="
	for _, end := range m.DrainEnds {
		b = append(b, separator...)
		b = strconv.AppendInt(b, end, 10)
		separator = ","
	}
	if m.BacklogIn != "" {
		b = append(b, ";backlogin="...)
		b = append(b, m.BacklogIn...)
	}
	if m.HasLinks {
		b = append(b, ";links=1"...)
	}
	if m.Copy.Topic != "" {
		b = fmt.Appendf(b, ";copy=%s,%d,%d,%s", m.Copy.Topic, m.Copy.OldEnd, m.Copy.FirstInDoubt, m.Copy.ResumeAt)
	}
	if m.Rebuilding {
		b = append(b, ";rebuilding=1"...)
	}
	if m.Bounded != nil {
		b = m.Bounded.appendFields(b)
	}
	return string(b)
}

// ParseMetadata parses the output of Metadata.String, skipping unknown fields. ok is false if the
// metadata records no snapshot log end, as when another program, an operator's tool or a stateless
// service committed the offset. For a stateless service, m still has the other fields.
func ParseMetadata(s string) (m Metadata, ok bool) {
	version, rest, _ := strings.Cut(s, ";")
	if version != metadataV1 {
		return Metadata{}, false
	}
	m.End = Unknown
	logEnd, input := m.End, "" // replace end and in after a sentinel has taken those
	var run BoundedRun
	var hasRun bool
	var keptFrom int64
	var expiry Expiry
	for field := range strings.SplitSeq(rest, ";") {
		switch name, value, _ := strings.Cut(field, "="); name {
		case "end":
			m.End = parseOffset([]byte(value))
		case "offset":
			m.HasOffset = true
			m.Offset = max(parseOffset([]byte(value)), 0)
		case "own":
			m.Owner = value
		case "txn":
			m.Transaction = value
		case "in":
			m.Input = value
		case "logend":
			logEnd = parseOffset([]byte(value))
		case "input":
			input = value
		case "snap":
			m.Snapshots = value
		case "infrom":
			m.HasInputsFrom = true
			m.InputsFrom = max(parseOffset([]byte(value)), 0)
		case "addr":
			m.Address = value
		case "shared":
			m.Shared = value
		case "further":
			m.Secondary = strings.Split(value, ",")
		case "ids":
			m.SecondaryIDs = strings.Split(value, ",")
		case "former":
			m.Former = strings.Split(value, ",")
		case "first":
			m.Primary = value
		case "firstend":
			m.PrimaryEnd = max(parseOffset([]byte(value)), 0)
		case "time":
			m.StreamTime = max(parseOffset([]byte(value)), 0)
		case "quiet":
			m.QuietSince = max(parseOffset([]byte(value)), 0)
		case "jump":
			m.Jump = max(parseOffset([]byte(value)), 0)
		case "delay":
			m.ArrivalDelay = max(parseOffset([]byte(value)), 0)
		case "backlog":
			m.Backlog = parseBacklog(value)
		case "watermark":
			m.Watermark = max(parseOffset([]byte(value)), 0)
		case "timers":
			m.Timers = parseTimerClock(value)
		case "timerbacklog":
			m.TimerBacklog = parseTimerBacklog(value)
		case "timerlag":
			m.TimerLagEnd = max(parseOffset([]byte(value)), 0)
		case "ticks":
			m.Ticks = parseTickClock(value)
		case "grace":
			m.Grace = parseGrace(value)
		case "kept":
			keptFrom = max(parseOffset([]byte(value)), 0)
		case "expiry":
			expiry = parseExpiry(value)
		case "needs":
			m.Needs = parseTimeNeed(value)
		case "missing":
			m.Missing = parseMissingRows(value)
		case "listed": // this field and the next two follow "missing"
			m.Missing.IsListed = m.Missing.Count > 0
		case "returning":
			m.Missing.MayReturn = m.Missing.Count > 0
		case "member":
			if m.Missing.Count > 0 {
				m.Member = value
			}
		case "backfill":
			m.Backfill = parseBackfill(value)
		case "revised": // this field follows "backfill"
			if n, err := strconv.ParseInt(value, 10, 32); err == nil {
				m.Backfill.Revised = max(int(n), 0)
			}
		case "tombstones":
			m.Tombstones = parseNeededTombstones(value)
		case "deleted": // this field follows "tombstones"
			if m.Tombstones.Exist() {
				m.Tombstones.Counts = parseTombstoneCounts(value)
			}
		case "rebuilding":
			m.Rebuilding = true
		case "markers":
			m.Markers = max(parseOffset([]byte(value)), 0)
		case "nomarkers":
			m.NoMarkers = true
		case "recover":
			m.RecoversKeys = true
		case "partitions":
			if n, err := strconv.ParseInt(value, 10, 32); err == nil {
				m.Partitions = max(int(n), 0)
			}
		case "initial":
			if n, err := strconv.ParseInt(value, 10, 32); err == nil {
				m.InitialPartitions = max(int(n), 0)
			}
		case "keys":
			m.Keys = SomeKeys
			if value == "0" {
				m.Keys = NoKeys
			}
		case "drain":
			m.Draining = true
			m.DrainEnd = max(parseOffset([]byte(value)), 0)
		case "drainends":
			for end := range strings.SplitSeq(value, ",") {
				m.DrainEnds = append(m.DrainEnds, max(parseOffset([]byte(end)), 0))
			}
		case "backlogin":
			m.BacklogIn = value
		case "links":
			m.HasLinks = true
		case "copy":
			m.Copy = parseStateCopy(value)
		case "progress":
			m.Progress = value
		case "room":
			if n, err := strconv.ParseUint(value, 10, 16); err == nil {
				m.ProgressRoom = int(n)
			}
		case "history":
			m.History = value
		case "format":
			m.Format = int(max(parseOffset([]byte(value)), 0))
		case "bounded", "newest", "stage":
			run.parseField(name, value)
			hasRun = true
		case "since":
			m.Since = max(parseOffset([]byte(value)), 0)
		case "gen":
			if n, err := strconv.ParseInt(value, 10, 32); err == nil {
				m.Generation = max(int32(n), 0)
			}
		}
	}
	if m.Grace != nil {
		m.Grace.KeptFrom = keptFrom
		m.Grace.Expiry = expiry
	}

	// Instead of a topic, the field "first" may hold a sentinel, which names a format that earlier releases
	// must refuse; see appendSentinel.
	switch m.Primary {
	case jobSentinel:
		m.JobFormat2 = true
		if hasRun {
			m.Bounded = new(run)
		}
	case boundedSentinel:
		m.Bounded = new(run)
	default:
		m.Format = parseSentinel(m.Primary)
	}
	if m.hasSentinel() {
		m.Primary, m.End, m.Input = "", logEnd, input
	}
	if m.Rebuilding {
		m.End = math.MaxInt64
	}
	return m, m.End != Unknown
}

// parseNumbers stores the comma-separated numbers of a metadata field in order. It takes a missing or malformed number as 0.
func parseNumbers(value string, numbers ...*int64) {
	for _, number := range numbers {
		var text string
		text, value, _ = strings.Cut(value, ",")
		*number = max(parseOffset([]byte(text)), 0)
	}
}
