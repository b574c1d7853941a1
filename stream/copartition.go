package stream

import "github.com/twmb/franz-go/pkg/kgo"

// CoPartitioned declares that the partitions of the sources group the events already, so that a [Fold], [Count] or [Aggregate]
// reads those topics itself. That saves writing each event to an internal topic, and gives each key the same results. A later
// step may see those of different keys and the same time in another order, on which all replays still agree.
//
// The topics must have the same partition count, and keep it. Each event's key must be its record's key (see [Event.Key]), and
// partitioner must return the record's partition. It is [persistence.Murmur2], also for nil, [persistence.CRC32],
// [persistence.FNV1a], or another pure function. Only Filter, Map, TryMap, Merge and Both may lie between the sources
// and the step, and the sources need the same Wait, Grace, MaxClockSkew and IdleTimeout.
//
// With several sources, a step without [AnyOrder] stores each event until all of them have passed its time, even if they set no
// Wait. Its last events therefore need later ones, or [Source.IdleTimeout].
//
// A new step starts only if the newest records of each partition comply. From then on, an event that does not comply stops the
// job before it takes effect, even with [Config.DeadLetters]. Other partitions may have emitted results without it by then.
// The job must then start over under a new name, without CoPartitioned.
//
// Adding or removing CoPartitioned, or changing partitioner, needs a new name for the step. Joins always use internal topics.
func CoPartitioned[K comparable, T any](in Keyed[K, T], partitioner kgo.PartitionerHasher) Keyed[K, T] {
	return Keyed[K, T]{keyed: in.keyed.CoPartitioned(partitioner)}
}
