package lateness

import (
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/internal/engine/eventtime/wording"
)

func TestAdviceForAJobOmitsWhatIsSet(t *testing.T) {
	for unwanted, source := range map[string]wording.SourceSettings{
		"Grace|set Source.Wait|MaxClockSkew": {Wait: time.Minute},
		"Wait|MaxClockSkew":                  {Grace: time.Minute},
		"Wait":                               {Grace: time.Second},
		"Grace|raise Source.Wait":            {DefaultWait: time.Second},
	} {
		for _, ownSources := range [][]string{nil, {"in"}} {
			job := &wording.Job{Sources: ownSources, Upstream: map[string]wording.UpstreamSources{"in": {source}}, HasSourceTime: true, Bounded: true, DeadLetters: true}
			settings := Settings{Grace: source.Grace, MaxClockSkew: time.Minute, Wording: job}
			for cause := range causes {
				for _, behind := range []int64{1, 100_000, 10_000_000} {
					remedy := settings.Remedy(cause, Event{Topic: "in", Time: 1, InputTime: 1 + behind, Wall: 1 + behind})
					require.NotRegexp(t, unwanted+"|Bounded|DeadLetters", remedy)
				}
			}
		}
	}
}

func TestNoLongerWaitIsAdvisedForAMissingTime(t *testing.T) {
	upstream := map[string]wording.UpstreamSources{"in": {{DefaultWait: time.Second}}}
	now := time.Date(2026, 3, 1, 0, 0, 0, 0, time.UTC).UnixMilli()

	for _, c := range []struct {
		job      *wording.Job
		keptFor  time.Duration
		function string
	}{
		{nil, 0, "Spec.Timestamp"},
		{&wording.Job{Upstream: upstream, Sources: []string{"in"}}, 0, "Source.Time"},
		{&wording.Job{Upstream: upstream}, 0, "Source.Time"},
		{&wording.Job{Upstream: upstream}, time.Hour, "Source.Time"},
	} {
		remedy := Settings{Wording: c.job}.Remedy(Disorder, Event{Topic: "in", InputTime: now, Wall: now, KeptFor: c.keptFor})
		require.Regexp(t, "^the event's time is 0.*missing.*"+c.function, remedy)
		require.NotRegexp(t, "Wait|[gG]race", remedy)
	}
}
