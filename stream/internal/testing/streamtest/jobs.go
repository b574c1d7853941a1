package streamtest

import (
	"fmt"
	"strings"
	"time"

	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/internal/engine/link/pack"
	"github.com/kafkafence/persistence/stream"
)

// VisitJob returns the job "j" with the named steps, which all write "STEP KEY COUNT" to the topic "out". The value of an
// event is its key.
//
//   - "sum" counts each key's visits so far, and fails for the key "bad".
//   - "minutes" counts them by minute.
//   - "both" counts visits and clicks by minute.
//   - "direct" counts visits by minute, without a link.
func VisitJob(config stream.Config, steps ...string) *stream.Job {
	j := stream.NewJob("j", config)
	visits := stream.From(j, "visits", stream.Source[string]{})
	self := func(key string) string { return key }
	for _, name := range steps {
		var in stream.Keyed[string, string]
		switch name {
		case "both":
			in = stream.By(stream.Merge(visits, stream.From(j, "clicks", stream.Source[string]{})), self)
		case "direct":
			in = stream.ByRecordKey(visits)
		default:
			in = stream.By(visits, self)
		}
		if name == "sum" {
			stream.Fold(name, in, func(k *stream.Key[string, int, string], _ stream.Event[string]) error {
				if k.Key == "bad" {
					return fmt.Errorf("a bad key")
				}
				k.State++
				if !strings.HasPrefix(k.Key, "bulk") {
					k.Emit(fmt.Sprint("sum ", k.Key, " ", k.State))
				}
				return nil
			}, nil, stream.AnyOrder()).To("out", nil, nil)
			continue
		}
		stream.Map(stream.Count(name, in, window.Tumbling(time.Minute, 0)), func(w stream.Windowed[string, int64]) string {
			return fmt.Sprint(name, " ", w.Key, " ", w.Value)
		}).To("out", nil, nil)
	}
	return j
}

// The topics of VisitJob's step "sum".
const (
	SumState = "j.sum.state"
	SumLink  = "j.sum.in.source-visits"
)

// bulkKey is the key of the events of SendBulk. Each of them is too large for a pack.
var bulkKey = "bulk" + strings.Repeat("x", pack.MaxEventBytes/2)

func ClickLookupJob(config stream.Config) *stream.Job {
	j := stream.NewJob("j", config)
	LookUpVisits(j, ClickTable(j))
	return j
}

const AddedLink = "j.n.in.source-clicks"

// MergedJob returns a job and the words of the topics, grouped by KeyOfWord.
func MergedJob(config stream.Config, topics ...string) (*stream.Job, stream.Keyed[string, string]) {
	if len(topics) == 1 {
		config.Removed = []string{map[string]string{"visits": "source-clicks", "clicks": "source-visits"}[topics[0]]}
	}
	j := stream.NewJob("j", config)

	words := WordsOf(j, topics[0], 0)
	for _, topic := range topics[1:] {
		words = stream.Merge(words, WordsOf(j, topic, 0))
	}
	return j, stream.By(words, KeyOfWord)
}

func MergedTotal(config stream.Config, topics ...string) *stream.Job {
	j, words := MergedJob(config, topics...)
	all := func(string, int64) (string, bool) { return "all", true }
	stream.Regroup("sum", stream.Total("n", words, CountWord), all, AddCount).ToTopic("out")
	return j
}

// WriteWindowCounts writes "KEY COUNT" to the topic "out".
func WriteWindowCounts(counts stream.Stream[WordCount]) {
	stream.Map(counts, func(w WordCount) string { return fmt.Sprint(w.Key, " ", w.Value) }).To("out", nil, nil)
}

// CopyJob has only a source's step.
func CopyJob() *stream.Job {
	j := stream.NewJob("j", stream.Config{})
	stream.From(j, "visits", stream.Source[string]{}).To("out", nil, nil)
	return j
}

// AsOfJob reports whether each visit has had a click. If fold is set, a step of that name passes the clicks on.
func AsOfJob(job, step, fold string, removed ...string) *stream.Job {
	j := stream.NewJob(job, stream.Config{Removed: removed})
	table := stream.ByRecordKey(stream.From(j, "clicks", stream.Source[string]{}))
	if fold != "" {
		table = stream.ByRecordKey(stream.Fold(fold, table, func(k *stream.Key[string, bool, string], e stream.Event[string]) error {
			k.Emit(e.Value)
			return nil
		}, nil))
	}
	pairs := stream.AsOf(step, stream.ByRecordKey(stream.From(j, "visits", stream.Source[string]{})), table, nil)
	stream.Map(pairs, func(p stream.Pair[string, string]) string { return fmt.Sprint(*p.Left, " ", p.Right != nil) }).To("out", nil, nil)
	return j
}
