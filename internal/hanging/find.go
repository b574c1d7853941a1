package hanging

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/wire"
)

// Finder finds and completes the hanging transactions of one service, and of no other producer.
// Its methods block until the brokers answer or ctx ends, and are safe for concurrent use.
type Finder struct {
	Client *kgo.Client
	Prefix string // the service's TransactionalIDPrefix
}

// Find returns the transactions that hang in any of the partitions, each with its parts in other
// partitions too. unchecked has the partitions that could not be inspected. Find changes nothing.
func (f Finder) Find(ctx context.Context, partitions []Partition) (found []Transaction, unchecked map[Partition]error, err error) {
	open, unchecked := openParts(ctx, f.Client, partitions)
	confirmed, err := f.confirm(ctx, open)
	if err != nil {
		return nil, unchecked, err
	}
	for _, t := range confirmed {
		if t = f.explain(ctx, t); len(t.Parts) > 0 {
			found = append(found, t)
		}
	}
	return found, unchecked, nil
}

// activeStates are the states of a transaction whose coordinator will still write markers.
var activeStates = []string{"Ongoing", "PrepareCommit", "PrepareAbort", "PrepareEpochFence"}

// confirm selects the parts that hang: they were open both before and after their coordinator
// reported that it has no marker to write for them.
func (f Finder) confirm(ctx context.Context, open []Part) (found []Transaction, err error) {
	if len(open) == 0 {
		return nil, nil
	}
	var producers []int64
	for _, p := range open {
		producers = append(producers, p.producer)
	}
	adm := kadm.NewClient(f.Client)
	listed, err := adm.ListTransactions(ctx, producers, nil)
	if err != nil {
		return nil, fmt.Errorf("listing transactions: %w", err)
	}
	ids := slices.DeleteFunc(listed.TransactionalIDs(), func(id string) bool {
		_, own := format.ParseTransactionalID(f.Prefix, id)
		return !own
	})
	if len(ids) == 0 {
		return nil, nil
	}
	described, err := adm.DescribeTransactions(ctx, ids...)
	if err != nil {
		return nil, fmt.Errorf("describing transactions: %w", err)
	}
	stillOpen, failed := openParts(ctx, f.Client, partitionsOf(open))
	if err := anyFailure(failed); err != nil {
		return nil, err
	}
	slices.SortFunc(stillOpen, func(a, b Part) int { return a.compare(b.Partition) })
	for _, d := range described.Sorted() {
		if d.Err != nil {
			return nil, fmt.Errorf("describing transaction %s: %w", d.TxnID, d.Err)
		}
		t := Transaction{ID: d.TxnID, ProducerID: d.ProducerID, currentEpoch: d.ProducerEpoch}
		for _, p := range stillOpen {
			active := slices.Contains(activeStates, d.State) && d.Topics.Lookup(p.Topic, p.ID)
			if p.producer == d.ProducerID && !active && slices.Contains(open, p) {
				t.Parts = append(t.Parts, p)
			}
		}
		if len(t.Parts) > 0 {
			found = append(found, t)
		}
	}
	return found, nil
}

// explain adds the outcomes, and the parts in the transaction's other partitions.
func (f Finder) explain(ctx context.Context, t Transaction) Transaction {
	for searched := partitionsOf(t.Parts); len(t.Parts) > 0; {
		h, err := readHistory(ctx, f.Client, t.ID, t.Parts)
		if err != nil {
			t.logErr = fmt.Errorf("reading its outcome from %s: %w", stateTopic, err)
			break
		}
		all := distinct(append(h.partitions(), searched...))
		if len(all) == len(searched) {
			for i, p := range t.Parts {
				t.Parts[i].Outcome = h.outcome(p)
			}
			break
		}
		searched, t = all, f.refresh(ctx, t, all)
	}
	return t
}

// refresh looks for a transaction's parts again. It keeps the known parts if that fails.
func (f Finder) refresh(ctx context.Context, t Transaction, partitions []Partition) Transaction {
	open, failed := openParts(ctx, f.Client, partitions)
	found, err := f.confirm(ctx, slices.DeleteFunc(open, func(p Part) bool { return p.producer != t.ProducerID }))
	if err == nil {
		err = anyFailure(failed)
	}
	if len(found) > 0 {
		t = found[0]
	} else if err == nil {
		t.Parts = nil
	}
	t.partsErr = err
	return t
}

// Complete writes the missing markers of a transaction that Find returned. It writes none unless
// all parts and their outcomes are known. assumed is the outcome of parts whose own is Unknown; it
// must not contradict a known one. After an error, Find and Complete can be repeated.
func (f Finder) Complete(ctx context.Context, t Transaction, assumed Outcome) error {
	parts, err := t.markers(assumed)
	if err != nil {
		return err
	}
	if slices.ContainsFunc(parts, func(p Part) bool { return p.epoch >= t.currentEpoch }) {
		// The producer can still write with this epoch, and a marker would end its next
		// transaction halfway. A running owner replaces its fenced producer.
		if _, err := wire.InitProducerID(ctx, f.Client, t.ID, time.Second); err != nil {
			return fmt.Errorf("fencing its producer: %w", err)
		}
		if parts, err = f.explain(ctx, f.refresh(ctx, t, partitionsOf(parts))).markers(assumed); err != nil {
			return err
		}
	}
	// Offsets go last, so that takeovers wait until everything else is complete.
	for _, offsets := range []bool{false, true} {
		for _, p := range parts {
			if (p.Topic == OffsetsTopic) != offsets {
				continue
			}
			if err := writeMarker(ctx, f.Client, p); err != nil {
				return fmt.Errorf("writing the %s marker to %v: %w", p.Outcome, p.Partition, err)
			}
		}
	}
	return nil
}

// Remedy tells an operator how to complete the service's hanging transactions.
func (f Finder) Remedy() string {
	return "Do not abort single partitions. Complete the whole transaction with administrator credentials: " + ResolveCommand(f.Prefix)
}

// ResolveCommand is the shell command that completes a service's hanging transactions.
func ResolveCommand(prefix string) string {
	return "fencectl resolve --prefix '" + strings.ReplaceAll(prefix, "'", `'\''`) + "'"
}

// PrefixOf returns the TransactionalIDPrefix of an ID, if the ID has this library's format.
func PrefixOf(id string) (prefix string, ok bool) {
	for i := len(id); i > 0; i-- {
		if _, ok := format.ParseTransactionalID(id[:i], id); ok {
			return id[:i], true
		}
	}
	return "", false
}

func partitionsOf(parts []Part) (all []Partition) {
	for _, p := range parts {
		all = append(all, p.Partition)
	}
	return distinct(all)
}

func anyFailure(failed map[Partition]error) error {
	for p, err := range failed {
		return fmt.Errorf("looking for open transactions in %v: %w", p, err)
	}
	return nil
}
