package nexmark

import (
	"cmp"
	"encoding/json"
	"slices"
	"strconv"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/examples/nexmark/queries"
	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/stream"
)

// sumByBidder sums the bids of each bidder in tumbling windows.
func sumByBidder(job *stream.Job, topics queries.Topics, output string) {
	bids := stream.From(job, topics.Bids, stream.Source[queries.Bid]{
		Time:  func(e stream.Event[queries.Bid]) (time.Time, error) { return time.UnixMilli(e.Value.DateTime), nil },
		Grace: queries.Grace,
	})
	stream.Aggregate("sum", stream.By(bids, func(b queries.Bid) int64 { return b.Bidder }), window.Tumbling(10*time.Second, 0),
		func(sum int64, e stream.Event[queries.Bid]) (int64, error) { return sum + e.Value.Price, nil }).To(output, nil, nil)
}

func sumByBidderInput(in *input, events queries.Events) {
	sums := make(map[[2]int64]int64)
	for _, b := range events.Bids {
		in.addJSON(b, b)
		sums[[2]int64{b.Bidder, b.DateTime - b.DateTime%10_000}] += b.Price
	}
	for k, sum := range sums {
		start := time.UnixMilli(k[1]).UTC()
		row, _ := json.Marshal(stream.Windowed[int64, int64]{Key: k[0], Start: start, End: start.Add(10 * time.Second), Value: sum})
		in.want = append(in.want, string(row))
	}
}

type payment struct {
	Account string
	Cents   int64
}

// runningTotal is the first job of docs/build/jobs.md.
func runningTotal(job *stream.Job, topics queries.Topics, output string) {
	payments := stream.From(job, topics.Bids, stream.Source[payment]{})
	byAccount := stream.By(payments, func(p payment) string { return p.Account })
	stream.Fold("balance", byAccount, func(k *stream.Key[string, int64, int64], e stream.Event[payment]) error {
		k.State += e.Value.Cents
		k.Emit(k.State)
		return nil
	}, nil, stream.AnyOrder()).To(output, nil, nil)
}

// runningTotalInput gives all payments of an account the same amount, so that the balances do not depend on their order.
func runningTotalInput(in *input, events queries.Events) {
	const accounts = 10_000
	slices.SortFunc(events.Bids, func(a, b queries.Bid) int { return cmp.Compare(a.DateTime, b.DateTime) })
	for i, b := range events.Bids {
		p := payment{"account-" + strconv.Itoa(i%accounts), int64(100 + i%accounts)}
		in.addJSON(b, p)
		in.want = append(in.want, strconv.FormatInt(p.Cents*int64(1+i/accounts), 10))
	}
}

// addJSON adds a record with the key and the time of a bid.
func (in *input) addJSON(b queries.Bid, value any) {
	data, _ := json.Marshal(value) // strings and integers
	in.add(&kgo.Record{Topic: sources[2], Key: strconv.AppendInt(nil, b.Auction, 10), Value: data, Timestamp: time.UnixMilli(b.DateTime)})
}

// manualJob is a job with default options.
type manualJob struct {
	name   string
	define func(job *stream.Job, topics queries.Topics, output string)
	fill   func(*input, queries.Events)
}

var manualJobs = []manualJob{{"job-defaults", sumByBidder, sumByBidderInput}, {"job-running-total", runningTotal, runningTotalInput}}
