// Package queries has the Nexmark queries q0 to q22 as parts of a [stream.Job], a generator of their events, and a
// sequential computation of their results. The definitions are those of https://github.com/nexmark/nexmark, and
// examples/nexmark/README.md lists the deviations.
//
// Events and results are text columns separated by '|'.
package queries

import (
	"sync"
	"time"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/stream"
)

// Grace is how far an event may be out of order.
const Grace = 4 * time.Second

// Query is one query of the suite.
type Query struct {
	Name, Title string
	define      func(*Sources) rows
	expected    func(Events) []string
}

// rows is the stream of a query's results.
type rows = stream.Stream[string]

// All has each query at the index of its number.
var All = []Query{
	{"q0", "pass through", q0, expectedQ0},
	{"q1", "currency conversion", q1, expectedQ1},
	{"q2", "selection", q2, expectedQ2},
	{"q3", "local item suggestion", q3, expectedQ3},
	{"q4", "average price for a category", q4, expectedQ4},
	{"q5", "hot items", q5, expectedQ5},
	{"q6", "average selling price by seller", q6, expectedQ6},
	{"q7", "highest bid", q7, expectedQ7},
	{"q8", "monitor new users", q8, expectedQ8},
	{"q9", "winning bids", q9, expectedQ9},
	{"q10", "log to a topic", q10, expectedQ10},
	{"q11", "user sessions", q11, expectedQ11},
	{"q12", "bids per user and window", q12, expectedQ12},
	{"q13", "bounded side input join", q13, expectedQ13},
	{"q14", "calculation", q14, expectedQ14},
	{"q15", "bidding statistics", q15, expectedQ15},
	{"q16", "channel statistics", q16, expectedQ16},
	{"q17", "auction statistics", q17, expectedQ17},
	{"q18", "last bid", q18, expectedQ18},
	{"q19", "top ten bids", q19, expectedQ19},
	{"q20", "expand bid with auction", q20, expectedQ20},
	{"q21", "add channel ID", q21, expectedQ21},
	{"q22", "URL directories", q22, expectedQ22},
}

// Add adds the query to the job of the sources. It writes each result as one record to the output topic.
func (q Query) Add(in *Sources, output string) { q.define(in).To(output, verbatim, nil) }

// Expected returns the values that the query writes for the events, once all windows have closed, in no particular order.
func (q Query) Expected(events Events) []string { return q.expected(events) }

var verbatim = flow.NewCodec("string", 1,
	func(s string) ([]byte, error) { return []byte(s), nil },
	func(data []byte) (string, error) { return string(data), nil })

// Sources holds the streams that the queries of one job share. Each becomes part of the job when a query first uses it.
type Sources struct {
	persons  func() stream.Stream[Person]
	auctions func() stream.Stream[Auction]
	bids     func() stream.Stream[Bid]
	sales    func() stream.Stream[sale]
}

// NewSources returns the sources of a job. The topics must hold what [Events.Records] returns, in the same number of partitions,
// and placed by the default partitioner of franz-go.
func NewSources(job *stream.Job, topics Topics) *Sources {
	in := &Sources{persons: source[Person](job, topics.Persons), auctions: source[Auction](job, topics.Auctions), bids: source[Bid](job, topics.Bids)}
	in.sales = sync.OnceValue(func() stream.Stream[sale] { return sales(in) })
	return in
}

func source[T any](job *stream.Job, topic string) func() stream.Stream[T] {
	return sync.OnceValue(func() stream.Stream[T] {
		return stream.From(job, topic, stream.Source[T]{Codec: text[T](), Grace: Grace})
	})
}

// narrow maps a stream to the columns that the next step needs, and sends them there as text.
func narrow[T, U any](s stream.Stream[T], f func(T) U) stream.Stream[U] {
	return stream.Map(s, f).WithCodec(text[U]())
}

// shortBid is a bid without its channel and URL.
type shortBid struct {
	Auction, Bidder, Price, DateTime int64
	Extra                            string
}

func shorten(b Bid) shortBid { return shortBid{b.Auction, b.Bidder, b.Price, b.DateTime, b.Extra} }

// format formats Unix milliseconds in UTC.
func format(millis int64, layout string) string { return time.UnixMilli(millis).UTC().Format(layout) }
