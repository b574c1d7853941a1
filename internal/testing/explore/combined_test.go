package explore

import (
	"fmt"
	"maps"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
)

// features returns the value of each feature for one member of a combined history. It looks at the finished history, so that
// it notices if one draw overrides another.
func features(h History, slot int) map[string]any {
	oneOf := func(steps ...string) string {
		if i := slices.IndexFunc(steps, func(do string) bool { return h.has(do) }); i >= 0 {
			return steps[i]
		}
		return "none"
	}
	budget := int64(0)
	if len(h.Stores.Disks) > 0 {
		budget = h.Stores.CacheBudget
	}
	api := string(h.Counting.API)
	if p := h.Processing[slot]; p != nil {
		api = p.method()
	} else if h.Counting.API == recoverAPI {
		api = string(h.Counting.Mode)
	}
	return map[string]any{
		"API":           api,
		"inputs":        h.Program.Inputs,
		"Unchanged":     h.Counting.ReadOnly != [maxInputs]int{},
		"store budget":  budget,
		"standbys":      h.Stores.Standbys > 0,
		"KIP-848":       h.Protocol == "KIP-848",
		"rewind":        h.has(rewind),
		"offsets":       oneOf(rebuild, deleteOffsets, deleteInputOffsets),
		"purge":         oneOf(purgeRunning, purgeStopped),
		"backlog":       h.has(backlog),
		"slow recovery": h.has(slowRecovery),
		"crash":         h.has(crash),
		"compaction":    h.has(compact),
	}
}

func TestCombinedHistoriesCoverAllPairsOfFeatures(t *testing.T) {
	const histories = 1000
	wantValues := map[string]int{"API": 8, "inputs": maxInputs, "store budget": 4, "offsets": 4, "purge": 3} // the others have 2
	type setting struct{ feature, value string }
	settings, pairs := make(map[setting]bool), make(map[[2]setting]bool)
	add := func(all map[string]any) {
		for feature, value := range all {
			a := setting{feature, fmt.Sprint(value)}
			settings[a] = true
			for feature, value := range all {
				pairs[[2]setting{a, {feature, fmt.Sprint(value)}}] = true
			}
		}
	}
	for seed := range uint64(histories) {
		h := NewCombined(seed)
		for slot := range h.InitialMembers { // the others may never run
			add(features(h, slot))
		}
	}

	values := make(map[string]int)
	for a := range settings {
		values[a.feature]++
		for b := range settings {
			require.True(t, a.feature == b.feature || pairs[[2]setting{a, b}], "none of %d histories combines %v with %v", histories, a, b)
		}
	}
	for feature := range maps.Keys(values) {
		require.Equal(t, max(wantValues[feature], 2), values[feature], "values of %s", feature)
	}

	flows := setting{"API", string(KeyFlows)}
	require.True(t, pairs[[2]setting{flows, {"inputs", "2"}}], "a flow for each key with two inputs")
	require.True(t, pairs[[2]setting{flows, {"store budget", "1"}}], "a flow for each key with a local store")
}

func TestCheckSequence(t *testing.T) {
	start := time.Unix(1000, 0)
	for name, c := range map[string]struct {
		got      string // one output per letter and second
		restarts int
		since    time.Duration
		problem  string
	}{
		"once":                  {got: "abc"},
		"lost":                  {got: "ac", problem: `"c" is wrong`},
		"incomplete":            {got: "ab", problem: `"c" is missing`},
		"repeated":              {got: "abbc", restarts: 1, problem: `"b" is wrong`},
		"rebuilt":               {got: "ababc", restarts: 1, since: 2 * time.Second},
		"restarted on its own":  {got: "ababc", problem: `"a" is wrong`},
		"not rebuilt":           {got: "abc", restarts: 1, since: time.Second, problem: "not produced again"},
		"rebuilt only in part":  {got: "abca", restarts: 1, problem: `"b" is missing`},
		"rebuilt once too many": {got: "aaabc", restarts: 1, problem: `"a" is wrong`},
	} {
		var got []*kgo.Record
		for i := range c.got {
			got = append(got, &kgo.Record{Value: []byte{c.got[i]}, Timestamp: start.Add(time.Duration(i) * time.Second)})
		}
		if err := checkSequence(got, []string{"a", "b", "c"}, c.restarts, start.Add(c.since)); c.problem == "" {
			require.NoError(t, err, name)
		} else {
			require.ErrorContains(t, err, c.problem, name)
		}
	}
}
