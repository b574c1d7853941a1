package standby

import (
	"errors"
	"fmt"
	"math"
	"time"

	"github.com/twmb/franz-go/pkg/kbin"
)

// This file encodes the user data of the group protocol; docs/standbys.md specifies it. The coordinator
// stores the data of all members in one record, so it is compact.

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
}

// Copy describes a member's local copy of a partition.
type Copy struct {
	Partition int32
	Flags     CopyFlags
	Position  int64 // the next offset to read; 0 if the copy is empty
	Lag       int64 // offsets behind the high watermark; -1 if unknown
}

// CopyFlags is a set of properties of a Copy.
type CopyFlags uint8

// The values are part of the protocol.
const (
	Warm      CopyFlags = 1 << iota // see IsWarm
	Restoring                       // the first read of the log is not complete
	Standby                         // listed in Orders.Standby
	Incoming                        // listed in Orders.Incoming
	Promised                        // listed in Orders.Promised
	Overdue                         // still catching up after the time limit, and to be owned nevertheless
)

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

	Promised []int32 // partitions that the member receives in the second round
	Incoming []int32 // partitions that the member receives once its copies are warm
	Standby  []int32 // partitions to follow in case their owner fails
}

// Encode returns the report as user data.
func (r Report) Encode() []byte {
	b := kbin.AppendInt64([]byte{userDataVersion, packFlags(r.Leaving)}, r.Process)
	b = kbin.AppendInt64(b, r.Time.UnixMilli())
	b = kbin.AppendVarint(b, r.Standbys)
	b = kbin.AppendVarint(b, int32(len(r.Copies)))
	for _, c := range r.Copies {
		b = append(kbin.AppendVarint(b, c.Partition), byte(c.Flags))
		b = kbin.AppendVarlong(kbin.AppendVarlong(b, c.Position), c.Lag)
	}
	return b
}

// ParseReport decodes the result of Report.Encode.
func ParseReport(data []byte) (Report, error) {
	var r Report
	p := newParser(data, &r.Leaving)
	r.Process, r.Time, r.Standbys = p.Int64(), time.UnixMilli(p.Int64()), p.Varint()
	p.require(r.Standbys >= 0)
	p.eachPartition(func(id int32) {
		c := Copy{Partition: id, Flags: CopyFlags(p.Int8()), Position: p.Varlong(), Lag: p.Varlong()}
		p.require(c.Position >= 0 && c.Lag >= -1)
		r.Copies = append(r.Copies, c)
	})
	if err := p.finish(); err != nil {
		return Report{}, err
	}
	return r, nil
}

// Encode returns the orders as user data.
func (o Orders) Encode() []byte {
	b := kbin.AppendInt64([]byte{userDataVersion, packFlags(o.SecondRound, o.Alone, o.Leaving, o.AllLeaving)}, o.Process)
	b = kbin.AppendUint32(b, o.Layout)
	for _, ids := range [][]int32{o.Promised, o.Incoming, o.Standby} {
		b = kbin.AppendVarint(b, int32(len(ids)))
		for _, id := range ids {
			b = kbin.AppendVarint(b, id)
		}
	}
	return b
}

// ParseOrders decodes the result of Orders.Encode.
func ParseOrders(data []byte) (Orders, error) {
	var o Orders
	p := newParser(data, &o.SecondRound, &o.Alone, &o.Leaving, &o.AllLeaving)
	o.Process, o.Layout = p.Int64(), p.Uint32()
	for _, ids := range []*[]int32{&o.Promised, &o.Incoming, &o.Standby} {
		p.eachPartition(func(id int32) { *ids = append(*ids, id) })
	}
	if err := p.finish(); err != nil {
		return Orders{}, err
	}
	return o, nil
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
	p := &parser{Reader: kbin.Reader{Src: data}}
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

func (p *parser) finish() error {
	switch {
	case p.version != userDataVersion:
		return fmt.Errorf("the user data of %s has version %d, not %d", ProtocolName, p.version, userDataVersion)
	case p.invalid || !p.Ok():
		return errors.New("the user data of " + ProtocolName + " is malformed")
	}
	return nil
}
