package acceptance

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
)

func TestAMemberDoesNotOverwriteAStateThatItCannotRead(t *testing.T) {
	inEnv(t, 1, func(t *testing.T, w *env) {
		w.send(w.Input, "a:1")
		_, newer := w.startFlow(flow.Spec[int]{Fold: appendDigit, Codec: flow.JSON[int](2)})
		w.awaitOffset(1)
		require.NoError(t, newer.Stop())

		w.send(w.Input, "a:2")
		log := w.LogRecorder()
		_, older := w.startFlow(flow.Spec[int]{Fold: appendDigit, Codec: flow.JSON[int](1)}, persistence.Logger(log.Logger()))
		log.Await("partition refused", flow.ErrNewerSnapshot.Error())
		require.NoError(t, older.Stop())

		require.Equal(t, map[string]string{"a": "1"}, w.Values(0))
		require.EqualValues(t, 1, w.Committed(0).Offset)
	})
}
