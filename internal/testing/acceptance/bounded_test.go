package acceptance

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/persistencetest"
)

func TestABoundedRunProcessesItsInputAndReturns(t *testing.T) {
	onCluster(t, func(t *testing.T, c *persistencetest.Cluster) {
		bounded := runFlow(t, flow.Spec[int]{Fold: appendDigit, Bounded: true})
		c.Produce(records("digits", "a:1 b:2 a:3")...)
		require.NoError(t, c.Start(bounded).Wait())

		c.Produce(records("digits", "a:4")...) // after the end of the run
		require.NoError(t, c.Start(bounded).Wait())
		require.Equal(t, map[string]string{"a": "13", "b": "2"}, c.State())
	})
}
