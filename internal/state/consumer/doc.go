// Package consumer moves records from the group consumer to the partitions' handlers.
//
// One Poller polls the kgo client and buffers the records in an InputPartition for each topic and
// partition. Inputs groups the InputPartitions of one ownership and merges their records by
// timestamp. Copartitions tracks when a partition number is assigned for all input topics.
// Outstanding tracks the records that a handler has not finished.
//
// An ownership receives each input's records in offset order, starting at the position that its
// takeover chose. No record is skipped: data loss or an unreadable batch ends reading with an error.
// A slow handler pauses only its own partitions and never blocks the Poller.
//
// The subfolders have where a bounded run stops reading, and the check that a key's records are processed in order.
package consumer
