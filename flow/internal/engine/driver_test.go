package engine

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow/internal/codecs"
	"github.com/kafkafence/persistence/flow/internal/memlog"
)

func TestOnlyCodecMismatchesRefuseThePartition(t *testing.T) {
	for _, err := range []error{codecs.ErrNewerSnapshot, codecs.ErrOtherCodec} {
		refused := classifyRecoveryError(fmt.Errorf("recovering: %w", err))
		require.ErrorIs(t, refused, err)
		require.ErrorContains(t, refused, "refused by the handler")
	}
	other := errors.New("no network")
	require.Equal(t, other, classifyRecoveryError(other))
}

func TestAFailedLookupDoesNotShowThatEventsWouldBeRekeyedTwice(t *testing.T) {
	spec := Spec{Clock: WatermarkClock, Fold: func(context.Context, *Key, *kgo.Record) error { return nil },
		Rekey: []Rekey{{From: "in", To: "rekeyed", Key: func(e *kgo.Record) ([]byte, error) { return e.Value, nil }}}}
	log, err := memlog.New([]string{"in", "rekeyed"}, "", 0)
	require.NoError(t, err)
	now := time.Now()
	stepper, err := NewStepper(completeSpec(spec), log.Open(&now), &now)
	require.NoError(t, err)
	d := stepper.d
	d.p = leaderless{d.p}
	require.ErrorIs(t, d.startLinks(context.Background()), kerr.NotLeaderForPartition)
}

// leaderless is a partition whose inputs have no leader, and whose searches find a record.
type leaderless struct{ partition }

func (leaderless) IsProcessed(context.Context, string) (bool, error) {
	return false, kerr.NotLeaderForPartition
}

func (leaderless) FindRecord(context.Context, string, int32, func(*kgo.Record) bool) (bool, error) {
	return true, nil
}
