package hanging

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
)

// maxCandidates limits the transactions that one message names.
const maxCandidates = 5

// ExplainPending returns an error that describes why an offset commit of a group has been pending
// for at least the given time. Brokers do not say which transaction holds an offset, so it names
// the candidates that this client can see.
func (f Finder) ExplainPending(ctx context.Context, group string, age time.Duration) error {
	ctx, cancel := context.WithTimeout(ctx, lookupTimeout)
	defer cancel()
	where, cutoff := OffsetsTopic, time.Now().Add(-age)
	var producers []int64
	if at, err := partitionFor(ctx, f.Client, OffsetsTopic, group); err == nil {
		where = at.String()
		open, _ := openParts(ctx, f.Client, []Partition{at})
		for _, p := range open {
			if p.lastWritten.Before(cutoff) {
				producers = append(producers, p.producer)
			}
		}
	}
	candidates := f.candidates(ctx, producers, cutoff)
	if len(candidates) == 0 {
		candidates = []string{"none visible to this client"}
	}
	return fmt.Errorf("an offset commit of group %s is pending in %s (open transactions: %s). An ongoing transaction ends at its timeout; any other is hanging. %s",
		group, where, strings.Join(candidates[:min(len(candidates), maxCandidates)], "; "), f.Remedy())
}

// candidates names the producers' transactions or, without producers, all active transactions that
// began before cutoff. Failed lookups only reduce the detail.
func (f Finder) candidates(ctx context.Context, producers []int64, cutoff time.Time) (names []string) {
	var states []string
	if len(producers) == 0 {
		states = activeStates
	}
	adm := kadm.NewClient(f.Client)
	var described kadm.DescribedTransactions
	if listed, _ := adm.ListTransactions(ctx, producers, states); len(listed) > 0 {
		described, _ = adm.DescribeTransactions(ctx, listed.TransactionalIDs()...)
	}
	for _, d := range described.Sorted() {
		if d.Err == nil && (states == nil || time.UnixMilli(d.StartTimestamp).Before(cutoff)) {
			names = append(names, fmt.Sprintf("%s, producer ID %d, state %s, timeout %v", d.TxnID, d.ProducerID, d.State, time.Duration(d.TimeoutMillis)*time.Millisecond))
			producers = slices.DeleteFunc(producers, func(id int64) bool { return id == d.ProducerID })
		}
	}
	for _, id := range producers {
		names = append(names, fmt.Sprintf("producer ID %d", id))
	}
	return names
}
