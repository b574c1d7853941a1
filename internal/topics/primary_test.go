package topics

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
)

func TestWhatPassesAtTheStartIsRiddenOut(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := &preflight{Set: NewSet(&Config{StallTimeout: 3 * time.Minute}, nil, nil)}
		times := 0
		require.NoError(t, p.retry(t.Context(), func(context.Context) error {
			if times++; times < 9 {
				return kerr.NotLeaderForPartition
			}
			return nil
		}))
		require.Equal(t, 9, times)
		require.ErrorIs(t, p.retry(t.Context(), func(context.Context) error { times++; return kerr.GroupAuthorizationFailed }), kerr.GroupAuthorizationFailed)
		require.Equal(t, 10, times, "nobody but a person can change that")
		began := time.Now()
		require.ErrorIs(t, p.retry(t.Context(), func(context.Context) error { return kerr.NotLeaderForPartition }), kerr.NotLeaderForPartition)
		require.Equal(t, p.cfg.StallTimeout, time.Since(began))
	})
}

func TestTheGroupsCommitsSayWhichInputIsFirst(t *testing.T) {
	const own, later, further = "persistence:1;end=4;own=a;since=10", "persistence:1;end=4;own=b;since=20", "persistence:1;end=9223372036854775807;in=i;first="
	for name, c := range map[string]struct {
		commits   map[string][]string
		first     string
		fails     bool
		uncertain bool
	}{
		"there are none":                     {},
		"of somebody else":                   {commits: map[string][]string{"b": {"by hand"}}},
		"one input had all":                  {commits: map[string][]string{"b": {"", own}}, first: "b"},
		"two were services of their own":     {commits: map[string][]string{"a": {own}, "b": {later}}, first: "b", uncertain: true},
		"a further one says it":              {commits: map[string][]string{"a": {further + "b"}, "b": {own}}, first: "b"},
		"the first one is no input any more": {commits: map[string][]string{"a": {further + "gone"}}, fails: true},
	} {
		t.Run(name, func(t *testing.T) {
			first, certain, err := primaryFromCommits([]string{"a", "b"}, c.commits)
			require.Equal(t, c.fails, err != nil)
			require.Equal(t, c.first, first)
			require.Equal(t, c.first != "" && !c.uncertain, certain)
		})
	}
}
