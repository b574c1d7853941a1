package stream_test

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/stream"
)

// asOfJob reports whether each visit has had a click. If fold is set, a step of that name passes the clicks on.
func asOfJob(job, step, fold string, removed ...string) *stream.Job {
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

func TestANewAsOfGetsItsRowsOrIsRefused(t *testing.T) {
	tier.Long(t)
	for remedy, j := range map[string]*stream.Job{
		"keep the step's name":                   asOfJob("j", "first", ""),
		"a new Fold that reads the topic itself": asOfJob("j", "second", "rows", "first", "source-clicks"),
		"run the job under a new name":           asOfJob("k", "second", ""),
	} {
		atSite(t, 1, func(s *site) {
			s.start(asOfJob("j", "unused", "")).ready().stop()
			m := s.start(asOfJob("j", "first", "", "unused")).ready() // the table has no rows yet
			s.send("clicks", 0, 0, "a")
			s.await("the row", func() bool {
				committed, _ := s.admin.FetchOffsets(s.Ctx, "j.source-clicks")
				return committed["clicks"][0].At == 1
			})
			m.stop()
			s.refuses(asOfJob("j", "second", "", "first"), remedy)
			s.send("visits", 0, 1, "a")
			s.send("visits", 0, 5, "later")
			s.send("clicks", 0, 4, "later")
			s.start(j).ready()
			s.expect("a true")
		})
	}
}

func TestNewNamesAreAdvisedOnlyIfEachAsOfGetsItsRows(t *testing.T) {
	atSite(t, 1, func(s *site) {
		j := asOfJob("j", "first", "rows")
		s.send("clicks", 0, 0, "a")
		s.start(j).ready().stop()
		s.deleteTopics("j.first.state")
		s.refuses(j, "run the job under a new name")
		s.deleteTopics("j.rows.state")
		s.refuses(j, `Config.Removed: ["rows" "first"]`)
		s.send("visits", 0, 1, "a")
		s.send("visits", 0, 5, "later")
		s.send("clicks", 0, 4, "later")
		s.start(asOfJob("j", "second", "rows2", "rows", "first")).ready()
		s.expect("a true")
		require.Empty(s, s.Read("j.late", 0))
	})
}
