// Package window provides event-time windows for package flow: aggregations in tumbling, hopping, sliding,
// session and calendar windows ([Count], [Aggregate], [Collect]), queries of their open windows ([Open]), a
// windowed join of two streams ([Join], [LeftJoin], [OuterJoin]), a join of a stream with a table
// ([AsOfJoin]) and deduplication ([Deduplicate]).
//
// Each constructor validates its arguments and returns a [flow.Spec] that uses [flow.WatermarkClock].
// Set further fields, such as Timestamp, Rekey, LateTopic, IdleTimeout or Poison, and pass it to
// [flow.New]. Do not change Clock, Codec, Collections, Fold, Folds or Timer. Durations must be whole
// milliseconds, up to 100 years.
//
// The input logs alone determine the final results and which events are late. Restarts and fetch order make
// no difference. There are two exceptions: when IdleTimeout is set, and when an event is ahead of the
// member's clock (see flow.Spec.MaxClockSkew).
//
// Late events are passed to [flow.Key.ReportLate]. A window's state is freed when the window closes, and a
// key without open windows is deleted. docs/guides/time.md explains event time, late events and idle inputs.
//
// In this package, a flow has "several sources" if it has more than one input, or an input that is rekeyed.
// The time of an input is the highest event time read from it.
//
// # Output functions
//
// An output function builds the record for a result, or returns nil to produce nothing. It may be
// called concurrently for different keys, and again for the same result after a failure. The flow
// takes ownership of the record. A nil Key is replaced by the state's key, and a zero Timestamp by
// the event time of the result. A function that returns a slice, such as the field Outputs, produces
// each of its records in that way, in order and in one transaction.
//
// # Errors in output functions
//
// An error is handled by Spec.Poison if the result was triggered by an event, and by Spec.TimerPoison if it
// was triggered by a closing window. Keep the default policy, [flow.Stop], if you cannot afford to lose a
// result. With [flow.DeadLetters], the key's other results are not affected, and the dead letter depends on
// the result that failed:
//
//   - For the aggregate of a closing window, the dead letter contains the error but no value. The window is
//     discarded.
//   - For a buffered event of a deduplication or an unmatched event of a join, the dead letter contains the
//     event, without its offset. "fencectl redrive" can replay the event if it was small enough to fit in the
//     dead letter.
//   - For a joined pair, the dead letter contains the left event, with the right event's value in the header
//     "window.right-value". Both events keep their other pairs, and neither is emitted as unmatched, so
//     "fencectl redrive" skips this dead letter.
//
// # Sending results to a link
//
// The constructors set Spec.Grace and Spec.LinkDelay so that results with their default timestamps can be
// sent to a topic in Spec.Links. If your output function sets an earlier timestamp, such as the window's
// start, add the largest possible difference to LinkDelay. A session can be arbitrarily long, so put its
// start in the value instead.
//
// For an aggregation, LinkDelay is set to:
//
//   - grace + 1 ms with [Final];
//   - just under the longest window + grace with [Updates];
//   - gap + grace + 1 ms for sessions.
//
// With Updates, a long session can accept an event that is more than LinkDelay old. The downstream flow's
// grace period must cover the resulting update.
//
// # Large events
//
// Joins, Collect, Aggregate with sliding windows, and deduplication with several sources store each event as a record
// in the snapshot topic. This record is larger than the event by up to 200 bytes plus the length of the key and the
// topic name. If it exceeds the size limit, about 1 MB by default, the event is handled by Spec.Poison. To accept larger
// events, raise kgo.ProducerBatchMaxBytes and the snapshot topic's max.message.bytes. Without a local store,
// stored events are also kept in memory.
//
// # Changing a definition
//
// To change the kind of operation, its durations or its time zone, deploy a new service with its own consumer
// group and snapshot topic. Snapshots record the definition, and a partition that has open windows from a
// different definition is refused with [flow.ErrOtherCodec] and left unchanged. A partition without open
// windows is accepted, but could emit a second result for a period that has already closed.
package window
