package live

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
)

// transactions counts the member's transactions that ended between two readings, in the log of their coordinator.
func (m meter) transactions(ctx context.Context, before, after reading) (count int64, err error) {
	next := make(map[int32]int64) // of the partitions that are not read to their end
	from := make(map[int32]kgo.Offset)
	for p, end := range after.ends {
		if start := before.ends[p]; p.topic == transactionsTopic && start < end {
			next[p.number], from[p.number] = start, kgo.NewOffset().At(start)
		}
	}
	if len(next) == 0 {
		return 0, nil
	}

	client, err := kgo.NewClient(kgo.SeedBrokers(m.spec.Brokers...), kgo.ConsumePartitions(map[string]map[int32]kgo.Offset{transactionsTopic: from}))
	if err != nil {
		return 0, err
	}
	defer client.Close()
	ctx, cancel := context.WithTimeout(ctx, resultTimeout)
	defer cancel()

	for len(next) > 0 {
		fetches := client.PollFetches(ctx)
		if err := fetches.Err(); err != nil {
			return 0, fmt.Errorf("reading %s: %w", transactionsTopic, err)
		}

		for r := range fetches.RecordsAll() {
			want, isUnread := next[r.Partition]
			if !isUnread {
				continue
			}
			if r.Offset != want {
				return 0, fmt.Errorf("%w of %s", errLogCleaned, transactionsTopic)
			}

			ends, err := endsTransaction(r, m.spec.Name)
			if err != nil {
				return 0, err
			}
			if ends {
				count++
			}

			next[r.Partition]++
			if next[r.Partition] == after.ends[partition{transactionsTopic, r.Partition}] {
				delete(next, r.Partition)
			}
		}
	}
	return count, nil
}

// endsTransaction reports whether a coordinator's record completes a commit or an abort, for a transactional ID with the prefix.
func endsTransaction(r *kgo.Record, prefix string) (bool, error) {
	if r.Value == nil { // the ID has expired
		return false, nil
	}

	var key kmsg.TxnMetadataKey
	var value kmsg.TxnMetadataValue
	if err := errors.Join(key.ReadFrom(r.Key), value.ReadFrom(r.Value)); err != nil {
		return false, fmt.Errorf("decoding a record of %s: %w", transactionsTopic, err)
	}

	isComplete := value.State == kmsg.TransactionStateCompleteCommit || value.State == kmsg.TransactionStateCompleteAbort
	return isComplete && strings.HasPrefix(key.TransactionalID, prefix), nil
}
