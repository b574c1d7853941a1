package member

import (
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/engine/failure"
	"github.com/kafkafence/persistence/stream/internal/definition"
)

func TestDeadLettersAreNotAdvisedForAStateThatIsTooLarge(t *testing.T) {
	explain := func(output int) string {
		rejected := failure.RejectedRecord{RefusedRecord: persistence.RefusedRecord{Topic: "out", Err: kerr.MessageTooLarge}, Output: output}
		return new(Job).explain(definition.Step{StateTopic: "job.sum.state"}, &flow.FoldError{Err: rejected.Reason()}).Error()
	}

	require.Contains(t, explain(0), "Config.DeadLetters")
	require.NotContains(t, explain(failure.RejectedEntry), "Config.DeadLetters")
	require.Contains(t, explain(failure.RejectedEntry), "max.message.bytes of topic job.sum.state")
}

func TestAJoinWhoseStateIsTooLargeGetsARemedyForJoins(t *testing.T) {
	rejected := failure.RejectedRecord{RefusedRecord: persistence.RefusedRecord{Err: kerr.MessageTooLarge}, Output: failure.RejectedEntry}
	for _, kind := range []string{definition.KindTableJoin, definition.KindTableOuterJoin} {
		err := new(Job).explain(definition.Step{Kind: kind}, &flow.FoldError{Err: rejected.Reason()})
		require.ErrorContains(t, err, "leave out large fields")
	}
}
