package nexmark

import (
	"context"
	"errors"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/examples/nexmark/queries"
)

// sources are the ends of the input topics' names.
var sources = [...]string{"-persons", "-auctions", "-bids"}

// input holds the records of a case and the rows that they must yield. The records have no pointers, so that the garbage
// collector does not scan them while a job runs in this process.
type input struct {
	query   queries.Query
	job     *manualJob
	data    []byte // the key and the value of each record in turn
	records []record
	counts  [len(sources)][partitions]int64
	want    []string
}

type record struct {
	source, partition  int32
	keySize, valueSize int32
	unixMilli          int64
}

// generate returns the input of a workload with the given number of events.
func (w workload) generate(n int) *input {
	rate := min(10_000, n/30) // a small input still spans several windows
	start := time.Now().Add(-time.Duration(n/rate)*time.Second - time.Minute).Truncate(time.Minute)
	events := queries.Generate(queries.Config{Seed: 1, Events: n, Start: start, Rate: rate})
	in := &input{query: queries.All[w.query], job: w.job}
	if w.job != nil {
		w.job.fill(in, events)
		return in
	}
	in.want = in.query.Expected(events)
	var topics queries.Topics
	if w.persons {
		topics.Persons = sources[0]
	}
	if w.auctions {
		topics.Auctions = sources[1]
	}
	if w.bids {
		topics.Bids = sources[2]
	}
	for r := range events.Records(topics) {
		in.add(r)
	}
	return in
}

func (in *input) add(r *kgo.Record) {
	source, partition := slices.Index(sources[:], r.Topic), persistence.Murmur2(r.Key, partitions)
	in.data = append(append(in.data, r.Key...), r.Value...)
	in.records = append(in.records, record{int32(source), int32(partition), int32(len(r.Key)), int32(len(r.Value)), r.Timestamp.UnixMilli()})
	in.counts[source][partition]++
}

// write writes the records to the topics with the given prefix, and leaves the transaction open.
func (in *input) write(ctx context.Context, cl *kgo.Client, prefix string) error {
	if err := cl.BeginTransaction(); err != nil {
		return err
	}
	var topics []string
	for _, source := range sources {
		topics = append(topics, prefix+source)
	}
	produced := kgo.AbortingFirstErrPromise(cl)
	rest := in.data
	for _, r := range in.records {
		key, value := rest[:r.keySize], rest[r.keySize:][:r.valueSize]
		rest = rest[r.keySize+r.valueSize:]
		cl.Produce(ctx, &kgo.Record{Topic: topics[r.source], Partition: r.partition, Key: key, Value: value, Timestamp: time.UnixMilli(r.unixMilli)}, produced.Promise())
	}
	return errors.Join(cl.Flush(ctx), produced.Err())
}
