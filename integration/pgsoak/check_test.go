package main

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestCheckFindsEachViolation(t *testing.T) {
	for name, c := range map[string]struct {
		change func(*observed)
		want   string
	}{
		"exact":                 {func(*observed) {}, `^ok: events=9 .* lost=0 duplicated=0 reordered=0 wrong=0$`},
		"nothing written":       {func(o *observed) { *o = observed{} }, `^failed: events=0 `},
		"lost input":            {func(o *observed) { o.inputs["b"] = []string{"2"} }, `^input 1 of key b is missing\nfailed: .* lost=1 `},
		"lost outputs":          {func(o *observed) { delete(o.outputs, "b") }, `failed: .* lost=2 `},
		"repeated input":        {func(o *observed) { o.inputs["b"] = []string{"1", "2", "2"} }, `failed: .* duplicated=1 `},
		"repeated output":       {func(o *observed) { o.outputs["b"] = []string{"1:1", "1:1", "2:3"} }, `failed: .* duplicated=1 `},
		"reordered outputs":     {func(o *observed) { o.outputs["b"] = []string{"2:3", "1:1"} }, `failed: .* reordered=1 `},
		"wrong output":          {func(o *observed) { o.outputs["b"][1] = "2:4" }, `failed: .* wrong=1$`},
		"uncommitted event":     {func(o *observed) { o.inputs["c"] = []string{"1"} }, `failed: .* wrong=1$`},
		"event not applied":     {func(o *observed) { o.applied["a"]-- }, `failed: .* lost=1 `},
		"event applied twice":   {func(o *observed) { o.applied["a"]++ }, `failed: .* duplicated=1 `},
		"wrong balance":         {func(o *observed) { o.balances["b"]++ }, `failed: .* wrong=1$`},
		"missing balance":       {func(o *observed) { delete(o.balances, "b") }, `failed: .* wrong=1$`},
		"revived row":           {func(o *observed) { o.balances["a"] = 0 }, `failed: .* wrong=1$`},
		"row left in an outbox": {func(o *observed) { o.outboxRows = 1 }, `failed: .* wrong=1$`},
	} {
		t.Run(name, func(t *testing.T) {
			o := observed{
				written:  map[string]int{"a": 7, "b": 2, "unused": 0},
				applied:  map[string]int{"a": 7, "b": 2},
				balances: map[string]int{"b": 3},
				inputs:   map[string][]string{"a": {"1", "2", "3", "4", "5", "6", "7"}, "b": {"1", "2"}},
				outputs:  map[string][]string{"a": {"1:1", "2:3", "3:6", "4:10", "5:15", "6:21", "7:0"}, "b": {"1:1", "2:3"}},
			}
			c.change(&o)
			require.Regexp(t, c.want, check(o).String())
		})
	}
}
