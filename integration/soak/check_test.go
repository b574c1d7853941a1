package main

import (
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

// validLogs returns correct logs for two keys. Input 13 is poison.
func validLogs() logs {
	return logs{
		inputs:       []input{{1, "a"}, {2, "b"}, {13, "a"}, {4, "a"}},
		outputs:      []output{{1, 1, "a"}, {2, 1, "b"}, {4, 2, "a"}},
		dead:         []int{13},
		states:       map[string]state{"a": {2, 4, 5}, "b": {1, 2, 2}},
		acknowledged: map[int]struct{}{1: {}, 4: {}},
	}
}

func TestCheckDetectsEachViolation(t *testing.T) {
	require.True(t, check(validLogs()).ok(), check(validLogs()).String())
	require.False(t, check(logs{}).ok(), "a run without inputs must fail")
	for name, c := range map[string]struct {
		corrupt func(l *logs)
		want    string
	}{
		"an output is missing":        {func(l *logs) { l.outputs = l.outputs[:2] }, "lost: input 4: output for key a is missing"},
		"an output is duplicated":     {func(l *logs) { l.outputs = append(l.outputs, output{2, 2, "b"}) }, "duplicated: input 2: output for key b is repeated"},
		"a dead letter is missing":    {func(l *logs) { l.dead = nil }, "lost: input 13: dead letter is missing"},
		"a dead letter is duplicated": {func(l *logs) { l.dead = append(l.dead, 13) }, "duplicated: input 13: dead letter is repeated"},
		"poison has an output":        {func(l *logs) { l.outputs = append(l.outputs, output{13, 3, "a"}) }, "duplicated: input 13"},
		"an input is a dead letter":   {func(l *logs) { l.dead = append(l.dead, 1) }, "duplicated: input 1"},
		"outputs are out of order":    {func(l *logs) { l.outputs[0], l.outputs[2] = l.outputs[2], l.outputs[0] }, "wrong: input 1: output for key a is out of order"},
		"a count is wrong":            {func(l *logs) { l.outputs[2].count = 3 }, "wrong: input 4 of key a has count 3"},
		"an output has no input":      {func(l *logs) { l.outputs = append(l.outputs, output{99, 9, "a"}) }, "wrong: input 99: output for key a has no input"},
		"a state is wrong":            {func(l *logs) { l.states["a"] = state{1, 1, 1} }, "wrong: the state of key a is {Count:1"},
		"a state is missing":          {func(l *logs) { delete(l.states, "b") }, "wrong: the state of key b"},
		"a state has no input":        {func(l *logs) { l.states["c"] = state{} }, "wrong: key c has a state"},
		"the cluster lost an input":   {func(l *logs) { l.acknowledged[7] = struct{}{} }, "wrong: input 7 was acknowledged"},
		"an input is duplicated":      {func(l *logs) { l.inputs = append(l.inputs, input{1, "a"}) }, "wrong: input 1 is in the log twice"},
	} {
		t.Run(name, func(t *testing.T) {
			l := validLogs()
			c.corrupt(&l)
			v := check(l)
			require.False(t, v.ok())
			require.Contains(t, v.String(), c.want)
			require.Contains(t, v.String(), "\nfailed: inputs=")

			both := check(validLogs())
			both.addLoop(v)
			require.False(t, both.ok())
			require.Contains(t, both.String(), strings.Replace(c.want, ": ", ": loop: ", 1))
		})
	}
	v := check(validLogs())
	v.ahead = []string{"offset 5"}
	require.False(t, v.ok())
}

// An offset is ahead if an input below it had its effect after the offset was read, or never.
func TestOffsetAheadOfEffectsIsDetected(t *testing.T) {
	now := time.Now()
	suspects := []suspect{{number: 1, committed: 9, at: now}, {number: 2, committed: 9, at: now}, {number: 3, committed: 9, at: now}, {number: 3, committed: 9, at: now}}
	found := ahead(suspects, map[int]time.Time{1: now.Add(-time.Second), 2: now.Add(time.Second)})
	require.Len(t, found, 2)
	require.Contains(t, found[0], "input 2 below it had no effect")
	require.Contains(t, found[1], "input 3 below it had no effect")
}
