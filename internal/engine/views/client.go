package views

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/follow"
	"github.com/kafkafence/persistence/internal/kafka/kafkaopts"
)

// withClient calls read with a new client, and a context that also ends when the view fails. It adds the topic
// to read's error.
func (v *viewBase) withClient(ctx context.Context, kafka []kgo.Opt, read func(context.Context, *kgo.Client) error) error {
	ctx, stop := context.WithCancel(ctx)
	defer stop()
	defer context.AfterFunc(v.failureCtx, stop)()

	err := kafkaopts.WithTableClient(ctx, kafka, read)
	if errors.Is(err, format.ErrUnknownKind) {
		err = fmt.Errorf("%w: %w", persistence.ErrSnapshotFormat, err)
	}
	if err != nil {
		return fmt.Errorf("flow: the view of %s: %w", v.topic, err)
	}
	return nil
}

// diagnose adds the cause to the error of a stalled load, if it can be looked up. It returns other errors unchanged.
func (v *viewBase) diagnose(ctx context.Context, cl *kgo.Client, err error) error {
	s, stalled := errors.AsType[*follow.StalledError](err)
	if !stalled {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, 30*time.Second)
	defer cancel()

	e := &persistence.RecoveryStalledError{
		Topic:     v.topic,
		Partition: s.Partition,
		Target:    s.Target,
		Position:  s.Position,
		Stalled:   time.Since(s.Since),
		Cause:     s.Cause,
	}

	found, err := persistence.Diagnose(ctx, cl, v.topic, s.Partition)
	if err != nil {
		e.Diagnosis = persistence.Diagnosis{
			Condition:        persistence.ConditionUnknown,
			Topic:            v.topic,
			Partition:        s.Partition,
			Target:           s.Target,
			LogStart:         -1,
			LastStableOffset: -1,
			HighWatermark:    -1,
			Leader:           -1,
			LeaderEpoch:      -1,
			LostFrom:         -1,
			TargetEpoch:      -1,
			Finding:          "the cause of the stall is unknown",
			Notes:            []string{err.Error()},
		}
		return e
	}

	e.Diagnosis = found[0]
	if e.Diagnosis.Condition == persistence.Readable { // that it is readable now does not explain the stall
		e.Diagnosis.Condition = persistence.ConditionUnknown
		e.Diagnosis.Finding += " now; the cause of the stall is unknown"
	}
	return e
}
