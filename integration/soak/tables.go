package main

import (
	"encoding/json"
	"strconv"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/internal/testing/logcheck"
	"github.com/kafkafence/persistence/stream"
)

// The topics of the lookup.
func (w *env) probeTopic() string  { return w.group + "-probes" }
func (w *env) answerTopic() string { return w.group + "-answers" }

func (w *env) tableTopic(table string) string { return w.group + "-" + table }

func (w *env) tableTopics() (topics []string) {
	for _, table := range allTables {
		topics = append(topics, w.tableTopic(table))
	}
	return topics
}

// addTables adds the operations that checkTables describes to the job.
func (w *env) addTables(job *stream.Job, numbers stream.Keyed[int, int]) {
	orders := stream.FromTable(job, w.tableTopic(ordersTable), stream.TableTopic[int, row]{})
	customers := stream.FromTable(job, w.tableTopic(customersTable), stream.TableTopic[int, row]{})
	parent := func(_ int, r row) (int, bool) { return r.Parent, true }

	sales := stream.JoinTables(salesTable, orders, customers, parent, func(order row, customer *row) (row, bool) {
		if customer == nil {
			return row{}, false
		}
		return saleOf(order, *customer), true
	})
	sales.To(w.tableTopic(salesTable), nil)
	stream.Regroup(revenueTable, sales, parent, func(sum int, sale row, sign int) int { return sum + sign*sale.Number }).To(w.tableTopic(revenueTable), nil)

	// The windows must stay open when the first partition reaches endOfInput.
	const grace = 2 * endOfInput * time.Millisecond
	stream.UpdatingCount(countsTable, numbers, window.Tumbling(rollUpWindow, grace)).To(w.tableTopic(countsTable), nil)

	probes := stream.By(stream.From(job, w.probeTopic(), stream.Source[int]{}), func(n int) int { return changeOf(n).key })
	stream.Map(stream.Lookup("lookup", probes, orders), func(p stream.Pair[int, row]) answer { return answer{*p.Left, p.Right} }).To(w.answerTopic(), nil, nil)
}

// tableFeed produces the changes of the tables, and probes. A probe is the number of an order's change that Kafka has acknowledged.
type tableFeed struct {
	feed     *feed
	w        *env
	unprobed atomic.Pointer[int] // the last acknowledged change of an order, unless it has a probe
}

// change produces the change of an input.
func (f *tableFeed) change(number int) {
	c := changeOf(number)
	record := &kgo.Record{Topic: f.w.tableTopic(c.table), Partition: int32(c.key % partitions), Key: []byte(strconv.Itoa(c.key))}
	if c.row != nil {
		record.Value = []byte(toJSON(c.row))
	}

	f.feed.produce(record, func() {
		if c.table == ordersTable {
			f.unprobed.Store(&number)
		}
	})
}

func (f *tableFeed) probe() {
	if number := f.unprobed.Swap(nil); number != nil {
		record := &kgo.Record{Topic: f.w.probeTopic(), Partition: int32(*number % partitions), Value: []byte(strconv.Itoa(*number))}
		f.feed.produce(record, func() {})
	}
}

// tableLogs returns the tables, probes and answers read so far.
func (r *reader) tableLogs() tableLogs {
	l := tableLogs{rows: make(map[string]map[string]string)}
	for _, table := range allTables {
		l.rows[table] = logcheck.Latest(r.Records(r.w.tableTopic(table)))
	}
	for _, rec := range r.Records(r.w.probeTopic()) {
		l.probes = append(l.probes, numberOf(rec.Value))
	}
	for _, rec := range r.Records(r.w.answerTopic()) {
		var a answer
		if json.Unmarshal(rec.Value, &a) != nil {
			a.Probe = -1 // the check reports it as unexpected
		}
		l.answers = append(l.answers, a)
	}
	return l
}
