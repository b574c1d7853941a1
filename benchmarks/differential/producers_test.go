package differential

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/integration/kafkatest"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

// This file writes payments to a real Kafka, as ordinary services do. A payment's key is its account, and its value its amount.

// The prefixes of the groups by which payments are aggregated.
const (
	byAccount = "account-" // the record's key
	byDigit   = "digit-"   // the amount's last digit, which needs repartitioning
)

func digitOf(amount int64) string { return fmt.Sprint(byDigit, amount%10) }

type payments struct {
	*kit.Env
	producers []*kgo.Client
}

func newPayments(t *testing.T, cluster *kafkatest.Cluster) *payments {
	env := kit.NewEnv(t, kit.Backend{Brokers: cluster.Brokers()}, 2)
	return &payments{env, []*kgo.Client{env.Client(), env.Client(), env.Client()}}
}

// produce lets each producer write n payments, about 5 ms apart, until wait returns.
func (p *payments) produce(n int) (wait func()) {
	var running sync.WaitGroup
	p.Cleanup(running.Wait)
	errs := make([]error, len(p.producers))
	for i, producer := range p.producers {
		running.Go(func() {
			random, written := rand.New(rand.NewPCG(uint64(i), uint64(n))), kgo.AbortingFirstErrPromise(producer)
			for range n {
				time.Sleep(time.Duration(random.IntN(10_000)) * time.Microsecond)
				payment := &kgo.Record{Topic: p.Input, Key: fmt.Append(nil, byAccount, random.IntN(50)), Value: fmt.Append(nil, 1+random.IntN(1000))}
				producer.Produce(p.Ctx, payment, written.Promise())
			}
			errs[i] = written.Err()
		})
	}
	return func() {
		running.Wait()
		require.NoError(p, errors.Join(errs...))
	}
}

// ledger describes the payments in the input.
type ledger struct {
	events, behind int64
	totals         map[string]int64 // by group
	end            time.Time        // later than all windows
}

func (p *payments) ledger() ledger {
	l := ledger{totals: map[string]int64{}, end: time.Now().Add(2 * time.Second).Truncate(time.Second)}
	for partition := range int32(p.PartitionsOf(p.Input)) {
		var newest time.Time
		for _, r := range p.Read(p.Input, partition) {
			amount := p.number(string(r.Value))
			l.events++
			l.totals[string(r.Key)] += amount
			l.totals[digitOf(amount)] += amount
			if r.Timestamp.Before(newest) {
				l.behind++
			} else {
				newest = r.Timestamp
			}
		}
	}
	require.Positive(p, l.behind, "the producers' timestamps interleave")
	p.Logf("%d payments, of which %d are behind an earlier one of their partition", l.events, l.behind)
	return l
}

// closeWindows writes a payment of 0 to each partition.
func (p *payments) closeWindows(at time.Time) {
	time.Sleep(time.Until(at)) // an event from the future closes nothing
	for partition := range int32(p.PartitionsOf(p.Input)) {
		key := p.Read(p.Input, partition)[0].Key
		closing := &kgo.Record{Topic: p.Input, Partition: partition, Key: key, Value: []byte("0"), Timestamp: at}
		require.NoError(p, p.Client(kgo.RecordPartitioner(kgo.ManualPartitioner())).ProduceSync(p.Ctx, closing).FirstErr())
	}
}

func (p *payments) number(text string) int64 {
	n, err := strconv.ParseInt(text, 10, 64)
	require.NoError(p, err)
	return n
}
