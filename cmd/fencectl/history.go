package main

import (
	"cmp"
	"context"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence/cmd/fencectl/internal/cli"
	"github.com/kafkafence/persistence/cmd/fencectl/internal/cluster"
	"github.com/kafkafence/persistence/internal/format"
)

var historyCommand = command{
	name:     "history",
	argument: "KEY",
	summary:  "list every retained version of a key, committed or not",
	description: `Lists every version of a key that compaction has not removed, oldest first, up to the
current high watermark. STATE is the status of the version's transaction: committed,
aborted or open. Recovery and read_committed consumers see only committed versions.
COLLECTIONS has the number of entries in each collection of that version. NAMED
VALUE has the state and ID if the version belongs to a named state (Module.State).

The exit status is 1 if the key has no versions.`,
	required: []string{"snapshots"},
	optional: []string{"key-format"},
	run:      runHistory,
}

type versionRow struct {
	Partition         int32     `json:"partition"`
	LogOffset         int64     `json:"log_offset"`
	Time              time.Time `json:"time"`
	State             txnStatus `json:"state"`
	Tombstone         bool      `json:"tombstone"`
	Size              int       `json:"size"`
	SourceOffset      int64     `json:"source_offset"`      // -1 if the snapshot records none
	CommittableOffset int64     `json:"committable_offset"` // -1 if the snapshot records none
	ProducerID        int64     `json:"producer_id"`
	ProducerEpoch     int16     `json:"producer_epoch"`
	Transactional     bool      `json:"transactional"`

	Collections collectionSizes `json:"collections,omitempty"`
	namedValue
}

// txnStatus is the status of the transaction that wrote a record. A non-transactional record counts
// as committed.
type txnStatus string

const (
	txnOpen      txnStatus = "open"
	txnCommitted txnStatus = "committed"
	txnAborted   txnStatus = "aborted"
)

func runHistory(ctx context.Context, s *session) error {
	t, partitions, err := s.selectPartitions(ctx, s.snapshots)
	if err != nil {
		return err
	}
	found := 0
	for _, id := range partitions {
		versions, err := keyVersions(ctx, s, t, id)
		if err != nil {
			return err
		}
		if found == 0 && len(versions) > 0 {
			s.out.header("PARTITION", "LOG OFFSET", "TIME", "STATE", "SIZE", "SOURCE OFFSET", "COMMITTABLE OFFSET", "PRODUCER ID", "EPOCH", "COLLECTIONS", "NAMED VALUE")
		}
		found += len(versions)
		for _, v := range versions {
			var size any = v.Size
			if v.Tombstone {
				size = "tombstone"
			}
			name := orDash(strings.TrimSpace(v.StateName + " " + v.ID))
			s.out.row(v, v.Partition, v.LogOffset, cli.FormatTime(v.Time), v.State, size, formatNumber(v.SourceOffset), formatNumber(v.CommittableOffset), formatNumber(v.ProducerID), formatNumber(int64(v.ProducerEpoch)), v.Collections, name)
		}
	}
	if found == 0 {
		s.note("key %s has no snapshot in %s", s.keyFormat.format(s.key), s.snapshots)
		return errProblemFound
	}
	return nil
}

// keyVersions returns all versions of the requested key in a partition, in one pass. A producer has one
// transaction at a time, so its next marker decides the status of all its undecided records.
func keyVersions(ctx context.Context, s *session, t kadm.TopicDetail, partition int32) ([]versionRow, error) {
	var rows []versionRow
	var formatErr error
	undecided := make(map[int64][]int) // producer ID to indexes in rows
	err := s.client.ReadUncommitted(ctx, t, partition, func(r *kgo.Record) {
		if r.Attrs.IsControl() {
			for _, i := range undecided[r.ProducerID] {
				rows[i].State = markerStatus(r)
			}
			delete(undecided, r.ProducerID)
			return
		}

		id, err := format.Identify(r)
		formatErr = cmp.Or(formatErr, err)
		if err != nil || !id.Kind.IsState() || id.Key != string(s.key) {
			return
		}

		_, source, committable := format.SplitHeaders(r.Headers)
		v := versionRow{
			Partition:         partition,
			LogOffset:         r.Offset,
			Time:              r.Timestamp,
			State:             txnCommitted,
			Tombstone:         r.Value == nil,
			Size:              len(r.Value),
			SourceOffset:      source,
			CommittableOffset: committable,
			ProducerID:        r.ProducerID,
			ProducerEpoch:     r.ProducerEpoch,
			Transactional:     r.Attrs.IsTransactional(),
			namedValue:        namedValueOf(r),
		}
		v.Collections, err = collectionSizesOf(r)
		formatErr = cmp.Or(formatErr, err)

		if v.Transactional {
			v.State = txnOpen
			undecided[r.ProducerID] = append(undecided[r.ProducerID], len(rows))
		}
		rows = append(rows, v)
	})
	return rows, cmp.Or(err, cluster.ReadError(t.Topic, partition, formatErr))
}

func markerStatus(r *kgo.Record) txnStatus {
	var key kmsg.ControlRecordKey
	if err := key.ReadFrom(r.Key); err == nil && key.Type == kmsg.ControlRecordKeyTypeCommit {
		return txnCommitted
	}
	return txnAborted
}
