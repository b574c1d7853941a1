package streamtest

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow/answers"
	"github.com/kafkafence/persistence/stream"
)

// ServingJob is the job "j" with the tables that it serves. Its sources have integers.
type ServingJob struct {
	*stream.Job
	Tables map[string]func(*stream.Member, *http.Client) TableAccess
}

// TableAccess is a TableReader without its types, and its handlers. A row is JSON, or "" if it is absent.
type TableAccess struct {
	Get    func(ctx context.Context, key any) (row string, partition int32, err error)
	Locate func(ctx context.Context, key any) (persistence.Location, error)

	Reader any // the TableReader

	Rows, Pages, Windows http.Handler
}

func NewServingJob() *ServingJob {
	return &ServingJob{stream.NewJob("j", stream.Config{}), make(map[string]func(*stream.Member, *http.Client) TableAccess)}
}

func (j *ServingJob) Numbers(topic string) stream.Stream[int64] {
	return stream.From(j.Job, topic, stream.Source[int64]{})
}

// Linked groups the numbers of a topic by their records' keys, through a link.
func (j *ServingJob) Linked(topic string) stream.Keyed[string, int64] {
	return stream.ByDecodedKey[string](j.Numbers(topic), nil)
}

// ServeAs serves a table at /NAME, /NAME/{key} and /NAME/{key}/windows.
func ServeAs[K comparable, V any](j *ServingJob, name string, table stream.Table[K, V]) {
	served := table.Serve()
	j.Tables[name] = func(m *stream.Member, client *http.Client) TableAccess {
		reader := served.On(m)
		handler := &answers.Handler[V]{Table: reader, Client: client}

		return TableAccess{
			Get: func(ctx context.Context, key any) (string, int32, error) {
				a, err := reader.Get(ctx, key.(K))
				if !a.Exists() {
					return "", a.Partition, err
				}
				row, encodeErr := json.Marshal(a.State)
				return string(row), a.Partition, errors.Join(err, encodeErr)
			},
			Locate:  func(ctx context.Context, key any) (persistence.Location, error) { return reader.Locate(ctx, key.(K)) },
			Rows:    handler,
			Pages:   handler.Pages(),
			Windows: handler.Windows(),
			Reader:  reader,
		}
	}
}

func AddNumber(sum int64, e stream.Event[int64]) (int64, error) { return sum + e.Value, nil }

func IsZeroNumber(n int64) bool { return n == 0 }

func NumberAsScore(n int64) int64 { return n }

// ServedKinds returns a job with each kind of table. It serves them, and writes each to the topic of its name.
func ServedKinds() *ServingJob {
	j := NewServingJob()
	visits := j.Linked("visits")
	totals := stream.Total("totals", visits, AddNumber)
	latest := stream.Latest("latest", visits, IsZeroNumber)
	partners := stream.Latest("partners", j.Linked("clicks"), IsZeroNumber)

	group := func(_ string, n int64) (string, bool) { return fmt.Sprint("k", n%4), n != 5 }
	sums := stream.Regroup("sums", latest, group, func(sum, n int64, sign int) int64 { return sum + n*int64(sign) })
	joined := stream.JoinTables("joined", latest, partners, group, func(n int64, partner *int64) (int64, bool) {
		if partner == nil {
			return 0, false
		}
		return 10*n + *partner, true
	})
	pairs := stream.OuterJoinTables("pairs", latest, partners)
	top := stream.Top("top", latest, 2, group, NumberAsScore)

	halve := func(_ string, n int64) (int64, bool) { return n / 2, n%2 == 0 }
	second := func(_ string, list []stream.Row[string, int64]) (int64, bool) {
		return *list[len(list)-1].Value, len(list) == 2
	}
	complete := func(key string, p stream.Pair[int64, int64]) (int64, bool) {
		return int64(len(key)), p.Left != nil && p.Right != nil
	}

	for name, table := range map[string]stream.Table[string, int64]{
		"totals": totals, "latest": latest, "sums": sums, "joined": joined,
		"quartered-totals": stream.MapTable(stream.MapTable(totals, halve), halve),
		"halved-latest":    stream.MapTable(latest, halve),
		"halved-sums":      stream.MapTable(sums, halve),
		"halved-joined":    stream.MapTable(joined, halve),
		"complete-pairs":   stream.MapTable(pairs, complete),
		"seconds":          stream.MapTable(top, second),
	} {
		table.ToTopic(name)
		ServeAs(j, name, table)
	}

	pairs.ToTopic("pairs")
	ServeAs(j, "pairs", pairs)
	top.ToTopic("top")
	ServeAs(j, "top", top)
	return j
}
