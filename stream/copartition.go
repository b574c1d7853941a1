package stream

import "github.com/twmb/franz-go/pkg/kgo"

// CoPartitioned declares that the source topics are already partitioned by the grouping key. A [Fold], [Total],
// [Latest] or window then reads the sources directly, which saves repartitioning each event through an internal
// topic. Joins always use internal topics.
//
// Each key gets the same results as without CoPartitioned. A downstream step may see results that have the same
// time but different keys in a different order, but that order is still the same in every replay.
//
// If there are several sources, a step without [AnyOrder] stores each event until all sources have passed the
// event's time, even if the sources set no Wait. The newest events are therefore not processed until later
// events arrive or [Source.IdleTimeout] expires.
//
// # Requirements
//
//   - All source topics have the same partition count, and the count never changes.
//   - Each event's grouping key is its record's key; see [Event.Key].
//   - partitioner returns the partition that each record is in. Pass [persistence.Murmur2],
//     [persistence.CRC32], [persistence.FNV1a], or another pure function. nil means Murmur2.
//   - The only operations between the sources and the step are Filter, Map, TryMap, Merge and Both.
//   - All sources have the same Wait, Grace, MaxClockSkew and IdleTimeout.
//
// A new step starts only if the newest records of each partition meet these requirements. If an event violates
// them later, the job stops before the event takes effect, even with [Config.DeadLetters]. By then, other
// partitions may have emitted results that lack the event, so you must start the job over under a new name,
// without CoPartitioned.
//
// To add or remove CoPartitioned, or to change partitioner, give the step a new name.
func CoPartitioned[K comparable, T any](in Keyed[K, T], partitioner kgo.PartitionerHasher) Keyed[K, T] {
	return Keyed[K, T]{keyed: in.keyed.CoPartitioned(partitioner)}
}
