package persistence

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"strings"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/address"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/placement"
	"github.com/kafkafence/persistence/internal/topics"
	"github.com/kafkafence/persistence/internal/wait"
)

const maxAddress = 255

// Address is where other members reach this one: HOST:PORT or a URL. It is stored in the offset commits of the
// member's partitions from the takeover until their release, so that Locate returns it on all members. At most 255
// characters without ';'. New logs a warning if other hosts could not reach it, such as ":8080".
func Address(address string) Option {
	return option(func(c *config) { c.address = address })
}

func checkAddress(address string) error {
	if len(address) > maxAddress || strings.ContainsFunc(address, func(r rune) bool { return r == ';' || r < ' ' }) {
		return fmt.Errorf("Address %q: at most %d characters are allowed, without ';' and control characters", address, maxAddress)
	}
	return nil
}

// warnIfUnreachable only logs: a single member works with any address.
func (m *Module) warnIfUnreachable() {
	seeds, _ := m.reader.OptValue(kgo.SeedBrokers).([]string)
	if err := address.Check(m.cfg.address, seeds); err != nil {
		m.cfg.logger.Warn("other members cannot reach this member's Address, so forwarded queries will fail; set it to a routable HOST:PORT",
			"address", m.cfg.address, "error", err)
	}
}

// InputPartitioner sets how the inputs' producers choose a key's partition: Murmur2, CRC32, FNV1a, AnyPartition, or a
// pure function that does not retain the key. Locate and queries rely on it; it does not affect outputs. The default,
// also for nil, is kgo.RecordPartitioner if that decides by the key, and otherwise Murmur2. Incoming keys are sampled
// against it: see Health.Partitioner.
func InputPartitioner(partitioner kgo.PartitionerHasher) Option {
	return option(func(c *config) { c.inputPartitioner = partitioner })
}

// Murmur2 is the default partitioner of the Java client and franz-go.
func Murmur2(key []byte, partitions int) int { return placement.Murmur2(key, partitions) }

// CRC32 is the default partitioner of librdkafka and the clients built on it.
func CRC32(key []byte, partitions int) int { return placement.CRC32(key, partitions) }

// FNV1a is the default partitioner of Sarama and goka.
func FNV1a(key []byte, partitions int) int { return placement.FNV1a(key, partitions) }

// AnyPartition tells InputPartitioner that a key does not determine its partition. Keys are not checked, and queries
// search all partitions. It returns -1.
func AnyPartition([]byte, int) int { return placement.Unknown }

// ErrPartitioner means that a key may be in another partition than InputPartitioner gives it. To find the key, ask
// all members that Locations returns.
var ErrPartitioner = placement.ErrPartitioner

// Location identifies the member that serves a partition. After a crash, it is the crashed member until the takeover.
type Location struct {
	Topic     string
	Partition int32
	Here      bool      // it is this member, now
	Address   string    // its Address; empty: it has none, or the partition has no owner
	Since     time.Time // when it took the partition over, by its own clock; zero: not known
}

// Locate says who serves the partition of a key. It asks the group's coordinator unless it is this member, and
// blocks until that has answered or ctx ends. What it says may be over when it is read, as while a partition
// changes hands: whoever is asked there has to know whether the partition is his.
//
// The key's partition is the one that InputPartitioner gives it. The error is ErrPartitioner if that gives none, or
// if Health.Partitioner reports a mismatch.
func (m *Module) Locate(ctx context.Context, key []byte) (Location, error) {
	id, err := m.placement.PartitionOf(key), m.placement.monitor.Mismatch()
	switch {
	case m.placement.Partitions() == 0:
		err = errors.New("the module is not running")
	case id < 0:
		err = ErrPartitioner
	case err == nil:
		return m.locate(ctx, id)
	}
	return Location{Topic: m.topics.Primary().Name, Partition: placement.Unknown}, fmt.Errorf("persistence: the partition of key %q is not known: %w", key, err)
}

// Locations says who serves each partition, as Locate does. There are none before the module runs.
func (m *Module) Locations(ctx context.Context) ([]Location, error) {
	n, _ := m.topics.Partitions()
	all := make([]Location, n)
	asks := make([]func() error, len(all))
	for id := range all {
		asks[id] = func() (err error) {
			all[id], err = m.locate(ctx, int32(id))
			return err
		}
	}
	return all, wait.Concurrently(asks...)
}

func (m *Module) locate(ctx context.Context, id int32) (Location, error) {
	at := Location{Topic: m.topics.Primary().Name, Partition: id}
	switch p, refused := m.assigned.Find(id); {
	case p != nil && p.served():
		at.Here, at.Address = true, m.cfg.address
		return at, nil
	case p != nil || refused != nil: // the last commit names a former owner
		return at, nil
	}
	last, err := m.topics.Primary().Committed.Latest(ctx, id)
	if err != nil {
		return at, fmt.Errorf("persistence: locating the owner of %s: %w", m.topics.Primary().PartitionName(id), err)
	}
	meta, _ := format.ParseMetadata(last.Metadata)
	if at.Address = meta.Address; meta.Since > 0 {
		at.Since = time.Unix(meta.Since, 0)
	}
	return at, nil
}

// HasKey reports whether InputPartitioner gives a key this partition.
func (p *Partition) HasKey(key []byte) bool { return p.m.placement.PartitionOf(key) == p.id }

// Placement is a module's knowledge of where keys are, for handlers that answer queries. Package flow uses it; its
// users need not. Its methods are safe for concurrent use.
type Placement struct {
	topics   *topics.Set
	monitor  *placement.Monitor
	verifier *placement.Verifier
}

func newPlacement(cfg *config, t *topics.Set) *Placement {
	assumed := placement.FromProducer(cfg.user.Partitioner, func() string { return t.Primary().Name })
	if cfg.inputPartitioner != nil {
		assumed = placement.Checked(cfg.inputPartitioner)
	}
	p := &Placement{topics: t}
	p.monitor = placement.NewMonitor(placement.Config{Assumed: assumed, Inputs: cfg.user.Topics, Snapshots: cfg.snapshotTopic, Partitions: p.Partitions, Log: cfg.logger})
	p.verifier = placement.NewVerifier(p.monitor, sync.OnceValue(func() *placement.Tail {
		_, partitions := t.Partitions()
		tail := placement.NewTail(t.Reader, t.Snapshot, partitions)
		tail.Tombstones = true
		return tail
	}))
	if cfg.stateless && len(cfg.user.Topics) == 1 && cfg.address == "" && cfg.inputPartitioner == nil {
		p.IgnoreRecordKeys() // nothing depends on where they are
	}
	return p
}

// Placement returns the module's Placement.
func (m *Module) Placement() *Placement { return m.placement }

// Placement returns the Placement of the partition's module.
func (p *Partition) Placement() *Placement { return p.m.placement }

// Partitions returns the inputs' partition count, or 0 before the module runs.
func (p *Placement) Partitions() int {
	n, _ := p.topics.Partitions()
	return n
}

// PartitionOf returns the partition that InputPartitioner gives a key, or -1.
func (p *Placement) PartitionOf(key []byte) int32 { return int32(p.monitor.PartitionOf(key)) }

// Observe checks keys that have a state in a partition against InputPartitioner. Call it after a recovery.
func (p *Placement) Observe(partition int32, keys iter.Seq[string]) {
	p.monitor.ObserveStates(partition, keys)
}

// IgnoreRecordKeys turns off the sampling of input records, for a handler whose states have other keys. Call it
// before the first Poll.
func (p *Placement) IgnoreRecordKeys() { p.monitor.IgnoreRecords() }

// Verify returns nil if a key that is missing from its assumed partition can be reported as absent, and otherwise
// ErrPartitioner. It samples the newest snapshots of all partitions, which blocks for up to 2 s: on each call until
// enough keys (17 at most) have confirmed the partitioner, and then once a minute.
func (p *Placement) Verify(ctx context.Context) error { return p.verifier.Verify(ctx) }
