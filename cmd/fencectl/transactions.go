package main

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"time"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/cmd/fencectl/internal/cli"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/diagnose"
)

var transactionsCommand = command{
	name:    "transactions",
	summary: "list open transactions on the snapshot topic, and how to end them",
	description: `Lists the open transactions on the snapshot partitions, ordered by first offset. The
first transaction in each partition holds back the last stable offset and blocks
recovery. A remedy is printed below the table. Apply it, then run the command again to
get the remedy for the next transaction.

HANGING is true if no coordinator will ever end the transaction, and "-" if this is
unknown. If a transaction hangs, the exit status is 1. An active transaction also
appears to hang if you lack the Describe permission on its transactional ID, so do not
abort it in that case. To see all transactions, use credentials with Describe on the
cluster, __transaction_state and all transactional IDs.

--prefix adds the service's in-flight transactions that have not written a snapshot
(PARTITION is -); these can block the group's committed offset. It also lists the
service's hanging transactions in all readable topics, including outputs and
__consumer_offsets.`,
	required: []string{"snapshots"},
	optional: []string{"prefix"},
	run:      runTransactions,
}

// transactionRow is an open transaction. Partition is -1 for one that has no
// record on a snapshot partition.
type transactionRow struct {
	Topic     string `json:"topic"`
	Partition int32  `json:"partition"`
	diagnose.OpenTransaction
	EndsByItself time.Time             `json:"ends_by_itself,omitzero"`
	Condition    persistence.Condition `json:"condition,omitempty"` // condition of the partition; set only on its first transaction
	Advice       string                `json:"advice,omitempty"`
	Commands     []string              `json:"commands,omitempty"`
}

// hangingCell returns the HANGING column. It is "-" if the transaction is not known to hang and no
// coordinator described it.
func (r transactionRow) hangingCell() string {
	if !r.Hanging && r.Timeout == 0 {
		return "-"
	}
	return strconv.FormatBool(r.Hanging)
}

func runTransactions(ctx context.Context, s *session) error {
	_, partitions, err := s.selectPartitions(ctx, s.snapshots)
	if err != nil {
		return err
	}
	diagnoses, err := diagnose.Topic(ctx, s.client.Kafka, s.snapshots, partitions...)
	if err != nil {
		return err
	}
	var rows []transactionRow
	var lookupErrs []error
	hanging := false
	for _, d := range diagnoses {
		for i, open := range d.Transactions {
			row := transactionRow{Topic: d.Topic, Partition: d.Partition, OpenTransaction: open, EndsByItself: open.Expires()}
			if i == 0 {
				row.Condition, row.Advice, row.Commands = d.Condition, d.Advice, d.Commands
			}
			hanging = hanging || open.Hanging
			rows = append(rows, row)
		}
		for _, note := range d.Notes {
			lookupErrs = append(lookupErrs, fmt.Errorf("partition %d of topic %s: %s", d.Partition, d.Topic, note))
		}
		if d.Condition != diagnose.Readable && len(d.Transactions) == 0 {
			lookupErrs = append(lookupErrs, fmt.Errorf("partition %d of topic %s: %v", d.Partition, d.Topic, d))
		}
	}
	if s.prefix != "" {
		inFlight, err := inFlightWithoutSnapshots(ctx, s, rows)
		if err != nil {
			lookupErrs = append(lookupErrs, err)
		}
		rows = append(rows, inFlight...)
	}
	if len(rows) > 0 || len(lookupErrs) == 0 { // after a failed lookup, do not claim that none is open
		printTransactions(s, rows)
	}
	if s.prefix != "" {
		found, err := s.findHanging(ctx)
		if err != nil {
			lookupErrs = append(lookupErrs, err)
		}
		for _, t := range found {
			hanging = true
			s.out.line(hangingRow{t, true}, "\n%v. %s", t, s.transactionFinder().Remedy())
		}
	}
	for _, err := range lookupErrs {
		s.note("%v", err)
	}
	switch {
	case hanging:
		return errProblemFound
	case len(lookupErrs) > 0:
		return errors.New("some lookups failed, so the list may be incomplete")
	}
	return nil
}

func printTransactions(s *session, rows []transactionRow) {
	if len(rows) == 0 {
		s.out.text("no transaction is open on %s", s.snapshots)
		return
	}
	s.out.header("PARTITION", "TRANSACTIONAL ID", "PRODUCER ID", "EPOCH", "COORDINATOR", "STATE", "FIRST OFFSET", "STARTED", "TIMEOUT", "ENDS BY ITSELF", "HANGING")
	for _, r := range rows {
		ends, timeout := cli.FormatTime(r.EndsByItself), "-"
		if r.Hanging {
			ends = "never"
		}
		if r.Timeout > 0 {
			timeout = r.Timeout.String()
		}
		s.out.row(r, formatNumber(int64(r.Partition)), orDash(r.TransactionalID), r.ProducerID, r.ProducerEpoch, formatNumber(int64(r.Coordinator)), orDash(r.State),
			formatNumber(r.StartOffset), cli.FormatTime(r.Started), timeout, ends, r.hangingCell())
	}
	for _, r := range rows {
		if r.Advice == "" {
			continue
		}
		s.out.text("\npartition %d, %v. %s", r.Partition, r.Condition, r.Advice)
		for _, c := range r.Commands {
			s.out.text("    %s", c)
		}
	}
}

// inFlightWithoutSnapshots returns the service's in-flight transactions that are not in shown, the
// transactions found on the snapshot partitions.
func inFlightWithoutSnapshots(ctx context.Context, s *session, shown []transactionRow) (rows []transactionRow, err error) {
	described, err := s.describeByPrefix(ctx)
	for _, d := range described.Sorted() {
		partition, ok := format.ParseTransactionalID(s.prefix, d.TxnID)
		if !ok || !diagnose.IsActive(d.State) {
			continue
		}
		isOtherPartition := s.partition >= 0 && partition >= 0 && partition != s.partition
		isShown := slices.ContainsFunc(shown, func(r transactionRow) bool { return r.TransactionalID == d.TxnID })
		if isOtherPartition || isShown {
			continue
		}

		open := diagnose.OpenTransaction{
			ProducerID:       d.ProducerID,
			ProducerEpoch:    d.ProducerEpoch,
			CoordinatorEpoch: -1,
			StartOffset:      -1,
			Coordinator:      d.Coordinator,
			TransactionalID:  d.TxnID,
			State:            d.State,
			Timeout:          time.Duration(d.TimeoutMillis) * time.Millisecond,
		}
		if d.StartTimestamp > 0 {
			open.Started = time.UnixMilli(d.StartTimestamp)
		}
		rows = append(rows, transactionRow{Topic: s.snapshots, Partition: -1, OpenTransaction: open, EndsByItself: open.Expires()})
	}
	return rows, err
}

func orDash(s string) string {
	if s == "" {
		return "-"
	}
	return s
}
