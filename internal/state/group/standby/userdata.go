package standby

import (
	"cmp"
	"errors"
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kbin"

	"github.com/kafkafence/persistence/internal/state/group/spread"
)

// This file encodes the user data of the group protocol; docs/internals/format.md specifies it. The coordinator
// stores the data of all members in one record of about 1 MB, so a large group abridges it: it encodes most
// partitions as runs of consecutive numbers, in trailing fields.

// ProtocolName is the group protocol of members with standbys. It must not change, because members of
// different releases share a group.
const ProtocolName = "copartition-warm"

// userDataVersion stays the same when flags or trailing fields are added, because parsers ignore those.
const userDataVersion = 1

// Report is the user data of a member's JoinGroup request.
type Report struct {
	Process  int64     // random; identifies the process that sent the report
	Time     time.Time // when the report was made, in milliseconds
	Standbys int32     // the number of standbys that the member wants for each partition
	Leaving  bool      // the member is stopping, and serves its partitions until they are revoked
	Copies   []Copy    // in ascending order

	ReadsRuns bool // the process can parse abridged Orders
	// Abridged omits the positions and lags of standbys and unused copies. It requires Orders.Members.
	Abridged bool

	Key spread.Key // 0 outside a job, and in a report without this field
}

// Copy describes a member's local copy of a partition.
type Copy struct {
	Partition int32
	Flags     CopyFlags
	Position  int64 // the next offset to read; 0 if the copy is empty; see also unreportedPosition
	Lag       int64 // offsets behind the high watermark; -1 if unknown
}

// unreportedPosition is the Position of a complete copy in an abridged Report. An incomplete one has 1, or 0 if it
// is empty.
const unreportedPosition = -1

type CopyFlags uint8

// The values are part of the protocol.
const (
	Warm       CopyFlags = 1 << iota // see IsWarm
	Recovering                       // the first read of the log is not complete
	Standby                          // listed in Orders.Standby
	Incoming                         // listed in Orders.IncomingOnceWarm
	Promised                         // listed in Orders.PromisedInSecondRound
	Overdue                          // still catching up after the time limit, and to be owned nevertheless
	Owned                            // the member owns the partition; an owner's report may lack this flag
)

// nonEmpty marks a run of copies that have a position.
const nonEmpty CopyFlags = 1 << 7

// Has reports whether any of the flags is set.
func (c Copy) Has(flags CopyFlags) bool { return c.Flags&flags != 0 }

// Orders is the user data of a member's assignment. Its lists are ascending and disjoint.
type Orders struct {
	// Process repeats Report.Process. A static member that restarts receives its predecessor's orders.
	Process int64
	Layout  uint32 // a checksum of the group's topics and their partition counts

	SecondRound bool // some member must release partitions, so another rebalance follows
	Alone       bool // no other member consumes these inputs
	Leaving     bool // repeats Report.Leaving
	AllLeaving  bool // no member stays to take partitions over

	PromisedInSecondRound []int32 // partitions that the member receives in the second round
	IncomingOnceWarm      []int32 // partitions that the member receives once its copies are warm
	Standby               []int32 // partitions to follow in case their owner fails

	Members int32 // the size of the group; 0 in orders without this field, which rule out an abridged Report
	// Abridged encodes Standby as runs, and requires Report.ReadsRuns.
	Abridged bool
}

func (r Report) Encode() []byte {
	listed := r.Copies
	var runs []run
	if r.Abridged {
		listed = nil
		for _, c := range r.Copies {
			switch {
			case c.Has(Owned | Incoming | Promised | Overdue):
				listed = append(listed, c)
			case c.Position == 0:
				runs = addToRuns(runs, c.Partition, c.Flags&^nonEmpty)
			default:
				runs = addToRuns(runs, c.Partition, c.Flags|nonEmpty)
			}
		}
	}
	b := kbin.AppendInt64([]byte{userDataVersion, packFlags(r.Leaving, r.ReadsRuns, r.Abridged, r.Key != 0)}, r.Process)
	b = kbin.AppendInt64(b, r.Time.UnixMilli())
	b = kbin.AppendVarint(b, r.Standbys)
	b = kbin.AppendVarint(b, int32(len(listed)))
	for _, c := range listed {
		b = append(kbin.AppendVarint(b, c.Partition), byte(c.Flags))
		b = kbin.AppendVarlong(kbin.AppendVarlong(b, c.Position), c.Lag)
	}
	if r.Abridged {
		b = appendRuns(b, runs, true)
	}
	if r.Key != 0 {
		b = kbin.AppendInt64(b, int64(r.Key))
	}
	return b
}

func ParseReport(data []byte) (Report, error) {
	var r Report
	var hasKey bool
	p := newParser(data, &r.Leaving, &r.ReadsRuns, &r.Abridged, &hasKey)
	r.Process = p.Int64()
	r.Time = time.UnixMilli(p.Int64())
	r.Standbys = p.Varint()
	p.require(r.Standbys >= 0)

	p.eachPartition(func(id int32) {
		c := Copy{Partition: id, Flags: CopyFlags(p.Int8()), Position: p.Varlong(), Lag: p.Varlong()}
		p.require(c.Position >= 0 && c.Lag >= -1)
		r.Copies = append(r.Copies, c)
	})

	if r.Abridged {
		p.eachInRuns(true, func(id int32, flags CopyFlags) {
			c := Copy{Partition: id, Flags: flags &^ nonEmpty, Lag: -1}
			if flags&nonEmpty != 0 {
				c.Position = unreportedPosition
				if c.Has(Recovering) {
					c.Position = 1 // incomplete, but not empty
				}
			}
			p.require(!c.Has(Owned | Incoming | Promised | Overdue))
			r.Copies = append(r.Copies, c)
		})
		slices.SortFunc(r.Copies, func(x, y Copy) int { return cmp.Compare(x.Partition, y.Partition) })
		for i := 1; i < len(r.Copies); i++ {
			p.require(r.Copies[i-1].Partition < r.Copies[i].Partition)
		}
	}

	if hasKey {
		r.Key = spread.Key(p.Int64())
	}

	if err := p.finish(); err != nil {
		return Report{}, err
	}
	return r, nil
}

func (o Orders) Encode() []byte {
	listed := o.Standby
	var runs []run
	if o.Abridged {
		listed = nil
		for _, id := range o.Standby {
			runs = addToRuns(runs, id, 0)
		}
	}

	// Abridged orders always set the first flag, so that a parser that ignores the runs rejoins to get its standbys. The last
	// flag has the true value of SecondRound.
	flags := packFlags(o.SecondRound || o.Abridged, o.Alone, o.Leaving, o.AllLeaving, o.Members > 0, o.Abridged, o.Abridged && o.SecondRound)
	b := kbin.AppendUint32(kbin.AppendInt64([]byte{userDataVersion, flags}, o.Process), o.Layout)
	for _, ids := range [][]int32{o.PromisedInSecondRound, o.IncomingOnceWarm, listed} {
		b = kbin.AppendVarint(b, int32(len(ids)))
		for _, id := range ids {
			b = kbin.AppendVarint(b, id)
		}
	}
	if o.Members > 0 {
		b = kbin.AppendVarint(b, o.Members)
	}
	if o.Abridged {
		b = appendRuns(b, runs, false)
	}
	return b
}

func ParseOrders(data []byte) (Orders, error) {
	var o Orders
	var hasMembers, abridgedSecondRound bool
	p := newParser(data, &o.SecondRound, &o.Alone, &o.Leaving, &o.AllLeaving, &hasMembers, &o.Abridged, &abridgedSecondRound)
	o.Process, o.Layout = p.Int64(), p.Uint32()
	for _, ids := range []*[]int32{&o.PromisedInSecondRound, &o.IncomingOnceWarm, &o.Standby} {
		p.eachPartition(func(id int32) { *ids = append(*ids, id) })
	}
	if hasMembers {
		o.Members = p.Varint()
		p.require(o.Members > 0)
	}
	if o.Abridged {
		p.require(len(o.Standby) == 0)
		p.eachInRuns(false, func(id int32, _ CopyFlags) { o.Standby = append(o.Standby, id) })

		// Abridged orders always set the ordinary flag; see Encode.
		o.SecondRound = abridgedSecondRound
	}
	if err := p.finish(); err != nil {
		return Orders{}, err
	}
	return o, nil
}

// run is a range of partitions with equal flags.
type run struct {
	first, end int32
	flags      CopyFlags
}

// maxRunEnd keeps a few bytes of malformed data from expanding to gigabytes.
const maxRunEnd = 1 << 17

// addToRuns adds a partition that is above those in runs.
func addToRuns(runs []run, id int32, flags CopyFlags) []run {
	if last := len(runs) - 1; last >= 0 && runs[last].end == id && runs[last].flags == flags {
		runs[last].end++
		return runs
	}
	return append(runs, run{id, id + 1, flags})
}

func appendRuns(b []byte, runs []run, withFlags bool) []byte {
	b, end := kbin.AppendVarint(b, int32(len(runs))), int32(0)
	for _, r := range runs {
		b, end = kbin.AppendVarint(kbin.AppendVarint(b, r.first-end), r.end-r.first), r.end
		if withFlags {
			b = append(b, byte(r.flags))
		}
	}
	return b
}

func packFlags(flags ...bool) (packed byte) {
	for i, set := range flags {
		if set {
			packed |= 1 << i
		}
	}
	return packed
}

type parser struct {
	kbin.Reader
	version int8
	invalid bool
}

// newParser reads the version and the flags.
func newParser(data []byte, flags ...*bool) *parser {
	p := &parser{Src: data}
	p.version = p.Int8()
	packed := p.Int8()
	for i, flag := range flags {
		*flag = packed&(1<<i) != 0
	}
	return p
}

func (p *parser) require(valid bool) { p.invalid = p.invalid || !valid }

// eachPartition reads a list whose entries begin with ascending partition numbers.
func (p *parser) eachPartition(readRest func(id int32)) {
	count, last := p.Varint(), int32(-1)
	for p.require(count >= 0); count > 0 && p.Ok() && !p.invalid; count-- {
		id := p.Varint()
		p.require(id > last && id < math.MaxInt32)
		last = id
		readRest(id)
	}
}

// eachInRuns decodes the result of appendRuns, and calls each for every partition. A run is a range of
// consecutive partitions, encoded as its distance from the previous run and its length. maxRunEnd keeps
// malformed data from expanding to gigabytes.
func (p *parser) eachInRuns(withFlags bool, each func(id int32, flags CopyFlags)) {
	count, end := p.Varint(), int64(0)
	for p.require(count >= 0); count > 0 && p.Ok() && !p.invalid; count-- {
		gap, length, flags := int64(p.Varint()), int64(p.Varint()), CopyFlags(0)
		if withFlags {
			flags = CopyFlags(p.Int8())
		}
		end += gap + length
		p.require(gap >= 0 && length > 0 && end <= maxRunEnd)
		for id := end - length; id < end && !p.invalid; id++ {
			each(int32(id), flags)
		}
	}
}

func (p *parser) finish() error {
	switch {
	case p.version != userDataVersion:
		return fmt.Errorf("the user data of %s has version %d, not %d", ProtocolName, p.version, userDataVersion)
	case p.invalid || !p.Ok():
		return errors.New("the user data of " + ProtocolName + " is malformed")
	}
	return nil
}
