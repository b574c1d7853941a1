package deploys

import (
	"bytes"
	"fmt"
	"sync/atomic"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/stream"
	"github.com/kafkafence/persistence/stream/internal/testing/streamtest"
)

// These tests correct the functions that select and map the rows of a Regroup or JoinTables.

// faultyStep is a Regroup or JoinTables named "t", which has a wrong function if isBad is true.
type faultyStep func(d draft, isBad bool, revision stream.StepOption)

func (f faultyStep) version(isBad bool, revision int) func(draft) {
	return func(d draft) { f(d, isBad, stream.Revision(revision)) }
}

// skippingC is ByInitial, but its bad version leaves out the words that begin with c.
func skippingC(isBad bool) func(_, word string) (string, bool) {
	return func(_, word string) (string, bool) { return word[:1], !isBad || word[0] != 'c' }
}

// mapSkippingC keeps all rows, but its bad version drops the words that begin with c.
func mapSkippingC(words streamtest.WordTable, isBad bool) streamtest.WordTable {
	return stream.MapTable(words, func(_, word string) (string, bool) { return word, !isBad || word[0] != 'c' })
}

func appendMatch(left string, right *string) (string, bool) {
	if right == nil {
		return left, true
	}
	return left + "+" + *right, true
}

func TestARevisionRepairsEachFunctionBehindATopic(t *testing.T) {
	tier.Long(t)
	regroup := func(d draft, words streamtest.WordTable, isBad bool, revision stream.StepOption) {
		stream.Regroup(d.step("t"), words, skippingC(isBad), streamtest.AddLength, revision).ToTopic(d.topic("out"))
	}
	join := func(d draft, left, right streamtest.WordTable, isBad bool, revision stream.StepOption) {
		stream.JoinTables(d.step("t"), left, right, skippingC(isBad), appendMatch, revision).ToTopic(d.topic("out"))
	}

	newest := func(d draft) streamtest.WordTable { return stream.FromTable(d.Job, "visits", streamtest.NewestWins) }

	for name, step := range map[string]faultyStep{
		"group": func(d draft, isBad bool, revision stream.StepOption) {
			regroup(d, d.visits(), isBad, revision)
		},
		"group has admitted too many rows": func(d draft, isBad bool, revision stream.StepOption) {
			regroup(d, d.visits(), !isBad, revision)
		},
		"group with NewestWins": func(d draft, isBad bool, revision stream.StepOption) {
			regroup(d, newest(d), isBad, revision)
		},
		"a MapTable before a Regroup": func(d draft, isBad bool, revision stream.StepOption) {
			regroup(d, mapSkippingC(d.visits(), isBad), false, revision)
		},
		"foreignKey": func(d draft, isBad bool, revision stream.StepOption) {
			join(d, d.visits(), d.clicks(), isBad, revision)
		},
		"foreignKey with a KeyCodec": func(d draft, isBad bool, revision stream.StepOption) {
			join(d, stream.FromTable(d.Job, "visits", stream.TableTopic[string, string]{KeyCodec: textKeys}), d.clicks(), isBad, revision)
		},
		"foreignKey of a computed table": func(d draft, isBad bool, revision stream.StepOption) {
			join(d, d.newest(), d.clicks(), isBad, revision)
		},
		"a MapTable of the left table": func(d draft, isBad bool, revision stream.StepOption) {
			join(d, mapSkippingC(d.visits(), isBad), d.clicks(), false, revision)
		},
		"a MapTable of the left table with NewestWins": func(d draft, isBad bool, revision stream.StepOption) {
			join(d, mapSkippingC(newest(d), isBad), d.clicks(), false, revision)
		},
		"a MapTable of the right table": func(d draft, isBad bool, revision stream.StepOption) {
			clicks := stream.MapTable(d.clicks(), func(key, word string) (string, bool) { return word, !isBad || key != "c" })
			join(d, d.newest(), clicks, false, revision)
		},
		"a MapTable of a computed table": func(d draft, isBad bool, revision stream.StepOption) {
			join(d, d.visits(), mapSkippingC(d.newest(), isBad), false, revision)
		},
	} {
		t.Run(name, func(t *testing.T) {
			streamtest.Run(t, 2, jobChange{first: step.version(true, 1), deploys: []deploy{{build: step.version(false, 0)}}}.run)
		})
	}
}

var textKeys = flow.NewCodec("text", 1, func(key string) ([]byte, error) { return []byte(key), nil }, func(data []byte) (string, error) { return string(data), nil })

// sumInitials writes the sums to "out", and the keys of their changes to "changes".
var sumInitials = faultyStep(func(d draft, isBad bool, revision stream.StepOption) {
	sums := stream.Regroup("t", d.visits(), skippingC(isBad), streamtest.AddLength, revision)
	sums.ToTopic(d.topic("out"))
	writeChangedKeys(d, sums, "changes")
})

func TestARevisionSendsOnlyTheCurrentRowsOfATopic(t *testing.T) {
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		s.ChangeTable(0, "1=a 2=c 3=cc 4=ccc 1=aaa 2=cccc 3")
		load(s, stream.Config{}, sumInitials.version(true, 0))
		earlierChanges := len(s.Read("changes", 0))

		s.ChangeTable(0, "4=c")
		load(s, stream.Config{}, sumInitials.version(false, 1))
		require.Equal(s, map[string]string{"a": "3", "c": "5"}, s.RowsOf("out"))
		for _, change := range s.Read("changes", 0)[earlierChanges:] {
			require.Equal(s, "c", string(change.Key))
		}
	})
}

func TestARevisionSendsNoCopyThatWasRedrivenForOtherSteps(t *testing.T) {
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		s.ChangeTable(0, "1=c 1=ccc")
		copied := streamtest.RowRecords("visits", 0, "1=c")[0]
		copied.Headers = []kgo.RecordHeader{{Key: format.StreamRedrive, Value: []byte("other.step")}}
		s.ProduceAll(copied)

		load(s, stream.Config{}, sumInitials.version(true, 0))
		load(s, stream.Config{}, sumInitials.version(false, 1))
		require.Equal(s, map[string]string{"c": "3"}, s.RowsOf("out"))
	})
}

func TestARevisionKeepsARowWhoseRecordMayNeedAnUpgrade(t *testing.T) {
	rename := func(data []byte) ([]byte, error) { return bytes.ReplaceAll(data, []byte("Tax"), []byte("N")), nil }
	sum := func(codec flow.Codec[streamtest.PlainAmount], revision int) func(draft) {
		return func(d draft) {
			amounts := stream.FromTable(d.Job, "amounts", stream.TableTopic[string, streamtest.PlainAmount]{Codec: codec})
			group := func(key string, _ streamtest.PlainAmount) (string, bool) { return "all", key != "new" || revision > 0 }
			add := func(sum int, row streamtest.PlainAmount, sign int) int { return sum + sign*row.N }
			stream.Regroup("sum", amounts, group, add, stream.Revision(revision)).ToTopic(d.topic("out"))
		}
	}

	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		s.CreateTopic("amounts", 1, nil)
		s.ProduceAll(amountRow("old", `{"Tax":5}`), amountRow("new", `{"N":10}`))
		load(s, stream.Config{}, sum(nil, 0))

		load(s, stream.Config{}, sum(flow.JSON[streamtest.PlainAmount](2, rename), 1))
		require.Equal(s, streamtest.SumOf(15), s.RowsOf("out"))
		require.Regexp(s, "a new Revision has not sent some rows again.* rows=1", s.Logged())
	})
}

func TestTheNextOwnerContinuesToSendTheRowsOfATopic(t *testing.T) {
	tier.Long(t)
	const rows, failingKey = 7000, "6500"
	var mapped atomic.Int64
	count := func(revision int, fails bool) func(draft) {
		return func(d draft) {
			words := stream.MapTable(d.visits(), func(key, word string) (string, bool) {
				if fails && key == failingKey {
					panic("a mistake")
				}
				mapped.Add(1)
				return word, revision > 0
			})
			d.lengths(words, stream.Revision(revision)).ToTopic(d.topic("out"))
		}
	}

	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		var records []*kgo.Record
		for key := range rows {
			records = append(records, streamtest.RowRecords("visits", 0, fmt.Sprint(key, "=a"))...)
		}
		s.ProduceAll(records...)
		load(s, stream.Config{}, count(0, false))
		require.ErrorContains(s, s.StartJob(jobOf(s, stream.Config{}, count(1, true))).Wait(), "a mistake")

		mapped.Store(0)
		load(s, stream.Config{}, count(1, false))
		require.Equal(s, map[string]string{"a": fmt.Sprint(rows)}, s.RowsOf("out"))
		require.Less(s, mapped.Load(), int64(rows/2))
	})
}

func TestANewJobRepairsAForeignKeyBehindUpdatingWindows(t *testing.T) {
	tier.Long(t)
	join := faultyStep(func(d draft, isBad bool, revision stream.StepOption) {
		words := stream.MapTable(d.days(), func(w stream.WindowKey[string], _ int64) (string, bool) { return w.Key, true })
		foreignKey := func(_ stream.WindowKey[string], word string) (string, bool) { return word[:1], !isBad }
		stream.JoinTables("t", words, d.clicks(), foreignKey, appendMatch, revision).ToTopic(d.topic("out"))
	})

	streamtest.Run(t, 1, jobChange{first: join.version(true, 1), deploys: []deploy{
		{build: join.version(false, 0), notice: "if foreignKey or a MapTable before the step has changed, even in a rollback, the table stays wrong"},
		asNewJob("out"),
	}}.run)
}
