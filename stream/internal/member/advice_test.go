package member

import (
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/internal/engine/failure"
)

func TestDeadLettersAreNotAdvisedForAStateThatIsTooLarge(t *testing.T) {
	explain := func(output int) string {
		rejected := failure.RejectedRecord{Topic: "out", Err: kerr.MessageTooLarge, Output: output}
		return new(Job).withAdvice(definition.Step{StateTopic: "job.sum.state"}, &flow.FoldError{Err: rejected.Reason()}).Error()
	}

	require.Contains(t, explain(0), "Config.DeadLetters")
	require.NotContains(t, explain(failure.RejectedEntry), "Config.DeadLetters")
	require.Contains(t, explain(failure.RejectedEntry), "max.message.bytes of topic job.sum.state")
}

func TestAJoinWhoseStateIsTooLargeGetsARemedyForJoins(t *testing.T) {
	rejected := failure.RejectedRecord{Err: kerr.MessageTooLarge, Output: failure.RejectedEntry}
	for _, kind := range []string{definition.KindTableJoin, definition.KindTableOuterJoin} {
		err := new(Job).withAdvice(definition.Step{Kind: kind}, &flow.FoldError{Err: rejected.Reason()})
		require.ErrorContains(t, err, "leave out large fields")
	}
}

func TestOnlyASizeLimitGetsTheRemediesForALargeState(t *testing.T) {
	rejected := failure.RejectedRecord{Err: kerr.InvalidRecord, Output: failure.RejectedSnapshot}
	err := new(Job).withAdvice(definition.Step{}, &flow.FoldError{Err: rejected.Reason()})
	require.NotContains(t, err.Error(), "max.message.bytes")
	require.NotContains(t, err.Error(), "Config.DeadLetters")
}

func TestAWrongClockGetsNoOtherRemedy(t *testing.T) {
	for _, output := range []int{0, failure.RejectedSnapshot} {
		rejected := failure.RejectedRecord{Err: errdefs.ErrClock, Output: output}
		failed := &flow.FoldError{Err: rejected.Reason()}
		require.EqualError(t, new(Job).withAdvice(definition.Step{Name: "sum"}, failed), `step "sum": `+failed.Error())
	}
}
