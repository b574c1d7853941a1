package placement

import (
	"context"
	"fmt"
	"hash/maphash"
	"log/slog"
	"sync"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/base/repeats"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/cursor"
	"github.com/kafkafence/persistence/internal/kafka/wire"
)

// This file keeps a second partitioner from giving a key a second state. Say the states of partition 2 fit murmur2, which makes that its
// "established partitioner", and a record there finds no state for its own key:
//
//	murmur2 puts the key in   that partition has   result
//	2                         -                    a new key, and nothing is read
//	0                         no such state        a new key of another producer
//	0                         the key's state      refused
//
// The invariant: a record is refused only after a read of the other partition, up to its present end, has found the state.

// Guard reads the keys of other partitions for a member. It is safe for concurrent use, once the exported fields are set.
type Guard struct {
	Client *kgo.Client // it must not consume
	// Snapshots returns the snapshot topic, and for how long it is known to keep tombstones.
	Snapshots func() (topic wire.Topic, tombstoneRetention time.Duration)
	// HasGrown reports whether partitions were added to the input, which moves keys too, and has its own error.
	HasGrown func(context.Context) bool
	Log      *slog.Logger

	indexes sync.Map // from a partition to its *keyIndex
}

const splitRemedy = "make all producers use one partitioner, such as partitioner=murmur2_random in librdkafka; " +
	"make the records that fail with ErrPartitioner dead letters, and send them again with fencectl redrive --partitioner; " +
	"or accept a second state for such keys with PERSISTENCE_ON_MISMATCH=SplitKey=Accept"

// Elsewhere takes the key of a record that has found no state of its own. It returns the partition to pass to CheckAbsent, or Unknown if
// there is nothing to check. It does not block.
func (k *Keys) Elsewhere(recordKey []byte) int32 {
	if k == nil {
		return Unknown
	}

	k.Splits.noteOwnState()
	n := k.Splits.Partitions()
	place := k.fits.established(k.Splits.Assumed, n)
	if k.Guard == nil || place == nil {
		return Unknown
	}

	expected := expectedPartition(place, recordKey, n)
	if expected == int(k.Partition) || expected == Unknown || k.Splits.Assumed(recordKey, n) == Unknown {
		k.countNewKey(recordKey)
		return Unknown
	}
	return int32(expected)
}

// CheckAbsent returns an error that matches ErrPartitioner if the other partition has a state with the given key. With isPrefix, stateKey is that of
// a plain value of a named state, and any value of its record key counts. CheckAbsent blocks while it reads that partition. If the partition cannot
// be read, there is no proof, and so no error.
func (k *Keys) CheckAbsent(ctx context.Context, stateKey []byte, isPrefix bool, other int32) error {
	g := k.Guard
	recordKey := format.OwnerOf(stateKey)
	index, _ := g.indexes.LoadOrStore(other, &keyIndex{guard: g, partition: other, lock: make(chan struct{}, 1)})

	found, err := index.(*keyIndex).has(ctx, hashOf(stateKey, isPrefix), k.Splits.Partitions())
	switch {
	case ctx.Err() != nil:
		return context.Cause(ctx)
	case err != nil:
		g.Log.WarnContext(repeats.Limited, "cannot look for the state of a misplaced key in another partition", "partition", other, "error", err)
		return nil
	case !found:
		k.countNewKey(recordKey)
		return nil
	case g.HasGrown(ctx):
		return nil
	}
	return fmt.Errorf("%w: key %.64q has no state in partition %d, but has one in partition %d, so its producers place it differently; %s",
		ErrPartitioner, recordKey, k.Partition, other, splitRemedy)
}

// countNewKey lets the first keys of a partition with few states establish its partitioner.
func (k *Keys) countNewKey(key []byte) {
	if k.fits.keys.Load() < minEvidence {
		k.fits.add(k.Splits.Assumed, key, int(k.Partition), k.Splits.Partitions())
	}
}

// minEvidence is the number of keys that can show that no known partitioner fits.
const minEvidence = 32

// fits counts a sample of one partition's keys, and how many of them each partitioner puts there. It is safe for concurrent use.
type fits struct {
	keys    atomic.Int64
	assumed atomic.Int64
	known   [len(Known)]atomic.Int64
}

func (f *fits) add(assumed Func, key []byte, partition, n int) {
	expected := expectedPartition(assumed, key, n)
	if expected == Unknown {
		return
	}

	if expected == partition {
		f.assumed.Add(1)
	}
	for i, p := range Known {
		if p.Place(key, n) == partition {
			f.known[i].Add(1)
		}
	}
	f.keys.Add(1)
}

// established returns the partitioner that fits the most keys, and prefers the assumed one. It returns nil if that partitioner fits less than
// a third of the keys that it does not fit by chance. Nearly all new keys would then be looked up, although none is likely to be found.
func (f *fits) established(assumed Func, n int) Func {
	keys := f.keys.Load()
	best, most := assumed, f.assumed.Load()
	for i, p := range Known {
		if fitting := f.known[i].Load(); fitting > most {
			best, most = p.Place, fitting
		}
	}

	byChance := keys / int64(max(n, 1))
	if keys >= minEvidence && 3*(most-byChance) < keys-byChance {
		return nil
	}
	return best
}

// keyIndex has the hashes of the keys that have a committed state in one partition. It takes about 20 bytes for each.
type keyIndex struct {
	guard     *Guard
	partition int32

	lock   chan struct{}    // guards the fields below
	states map[uint64]int32 // the number of states, by the results of hashOf
	next   int64            // the first unread offset

	readAt  time.Time // when states last advanced or was current
	hasGaps bool      // tombstones may have expired unread, so states may have deleted keys

	triedAt time.Time     // when the last read ended
	took    time.Duration // the duration of that read
	err     error         // its result
}

var prefixSeed = maphash.MakeSeed()

func hashOf(key []byte, isPrefix bool) uint64 {
	if isPrefix {
		return maphash.Bytes(prefixSeed, key)
	}
	return maphash.Bytes(keySeed, key)
}

const (
	// maxIndexAge limits how long a keyIndex reports keys as absent without reading.
	maxIndexAge = time.Second
	// indexRetryPause is how long a keyIndex does not read after a failure, so that the other partition's outage holds up few records.
	indexRetryPause = 10 * time.Second
	indexFetchBytes = 4 << 20
)

// has reports whether a hash has a state. The topic has the given number of partitions.
func (x *keyIndex) has(ctx context.Context, hash uint64, partitions int) (bool, error) {
	select {
	case x.lock <- struct{}{}:
		defer func() { <-x.lock }()
	case <-ctx.Done():
		return false, ctx.Err()
	}

	// A partition with many misplaced keys thus spends about a tenth of its time on reads of all others.
	age := time.Since(x.triedAt)
	isRecent := age < min(10*time.Duration(partitions)*x.took, maxIndexAge)
	switch {
	case x.err != nil && age < indexRetryPause:
		return false, x.err
	case isRecent && x.states[hash] == 0:
		return false, nil
	}

	began := time.Now()
	err := x.catchUp(ctx)
	if err == nil && x.states[hash] > 0 && x.hasGaps {
		x.states = nil
		err = x.catchUp(ctx)
	}
	if ctx.Err() != nil { // only this caller has given up
		return false, ctx.Err()
	}

	x.triedAt, x.took, x.err = time.Now(), time.Since(began), err
	return err == nil && x.states[hash] > 0, err
}

// catchUp reads the partition up to its last stable offset. It starts over if x.states is nil.
func (x *keyIndex) catchUp(ctx context.Context) error {
	topic, retention := x.guard.Snapshots()
	lookupCtx, cancel := context.WithTimeout(ctx, wire.LookupTimeout)
	defer cancel()
	log, err := wire.ReadBounds(lookupCtx, wire.NewLister(x.guard.Client), topic.Name, x.partition)
	if err != nil {
		return err
	}

	x.hasGaps = x.hasGaps || time.Since(x.readAt) > max(retention/2, time.Minute)
	if x.states == nil || x.next < log.Start || x.next > log.End {
		x.states, x.next, x.hasGaps = make(map[uint64]int32), log.Start, false
	}
	x.readAt = time.Now()

	retry := cursor.Retry{Pause: 100 * time.Millisecond, If: func(err error) bool {
		return !errdefs.IsRejection(err) && time.Since(x.readAt) < wire.LookupTimeout
	}}
	return cursor.New(x.guard.Client, topic, x.partition, indexFetchBytes).Read(ctx, x.next, log.Stable, retry, func(b cursor.Batch) bool {
		for _, r := range b.Records {
			x.add(r)
		}
		if b.Next > x.next {
			x.next, x.readAt = b.Next, time.Now()
		}
		return true
	})
}

func (x *keyIndex) add(r *kgo.Record) {
	hash := hashOf(r.Key, false)
	change := -x.states[hash]
	if format.KindOf(r.Headers).IsState() && isOwnState(r.Value, r.Headers) {
		change++
	}
	if change == 0 {
		return
	}

	x.count(hash, change)
	if format.IsNamedKey(r.Key) {
		named, _ := format.ParseNamedKey(string(r.Key))
		x.count(hashOf(r.Key[:len(r.Key)-len(named.ID)], true), change)
	}
}

func (x *keyIndex) count(hash uint64, change int32) {
	x.states[hash] += change
	if x.states[hash] == 0 {
		delete(x.states, hash)
	}
}

// isOwnState reports whether a snapshot has a state, and does not say that the record of another key has written it.
func isOwnState(value []byte, headers []kgo.RecordHeader) bool {
	return format.HasState(value, headers) && format.LastHeader(headers, format.WritersHeader) == nil
}
