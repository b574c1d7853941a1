package repartition

import (
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
)

// A handler names no writers, so only the source offset shows that one record has written two states.
func TestNoEvidenceVouchesForStatesOfTheSameRecord(t *testing.T) {
	states := make(factsByKey)
	for key, source := range map[string]int64{"ann": 7, "ann/points": 7, "bob": 8} {
		states.add(&kgo.Record{Key: []byte(key), Value: []byte("1")}, source, 100)
	}
	states.markRecordOffsets()

	evidence := keyEvidence{traced: 100, withRecordOffset: 100}
	for key, state := range states {
		placed := placedState{hasRecordOffset: state.hasRecordOffset, sharesRecordOffset: state.sharesRecordOffset}
		require.Equal(t, key == "bob", evidence.accepts(placed, 2), key)
	}
}
