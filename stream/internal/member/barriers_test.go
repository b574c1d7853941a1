package member

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/internal/kafka/barrier"
)

func TestABarrierEndsAtAStepThatWaitsForEventTime(t *testing.T) {
	d := definition.Description{Steps: []definition.Step{
		{Name: "source", Inputs: []definition.Input{{Topic: "visits"}}, Links: []string{"a", "events"}},
		{Name: "latest", Inputs: []definition.Input{{Topic: "a", From: "source"}}, Links: []string{"b"}},
		{Name: "sum", Inputs: []definition.Input{{Topic: "b", From: "latest", IsTable: true}}, Links: []string{"rows"}},
		{Name: "lookup", Inputs: []definition.Input{{Topic: "events", From: "source", AwaitsTable: true}, {Topic: "rows", From: "sum", IsTable: true}}},
	}}
	plan, _ := planBarrier(d, d.Steps[3])
	require.Equal(t, barrier.Plan{Table: "sum", Events: []string{"events"}, Rows: []string{"rows"}, Upstream: []barrier.Step{
		{Name: "source", Inputs: []string{"visits"}, Links: []string{"a"}},
		{Name: "latest", Inputs: []string{"a"}, Links: []string{"b"}},
		{Name: "sum", Inputs: []string{"b"}, Links: []string{"rows"}, WorksInPages: true},
	}}, plan)

	d.Steps[1].InOrder = true
	require.Equal(t, map[string]bool{"sum": true}, awaitedSteps(d))
}
