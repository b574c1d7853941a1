package commit

import (
	"context"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/offsets"
	"github.com/kafkafence/persistence/internal/kafka/producer"
	"github.com/kafkafence/persistence/internal/kafka/wire"
	"github.com/kafkafence/persistence/internal/testing/faketest"
)

// Other calls return at any moment of a transaction. If a later list lacked one of their records, the next owner would apply it again.
func TestEachCommitListsTheRecordsThatFinishedBeforeItsWrite(t *testing.T) {
	for _, checksGrowth := range []bool{false, true} {
		for seed := range faketest.Seeds(50) {
			t.Run(fmt.Sprintf("growth check %t, seed %d", checksGrowth, seed), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					m := newProgressModel(t, seed, checksGrowth)
					for range 20 {
						if m.rng.IntN(4) == 0 {
							require.ErrorIs(t, m.writeAndSettle("invalid"), kerr.InvalidRecord)
						}
						m.writeAndCheck(t)
					}
				})
			})
		}
	}
}

// progressModel has the true status of each record, while calls return in a random order.
type progressModel struct {
	*fixture
	rng      *rand.Rand
	statuses [200]format.RecordStatus // by offset; record 0 never starts, so it holds the committed offset back
}

// newProgressModel returns a model in which records finish, and attempts fail, between the steps of each transaction.
func newProgressModel(t *testing.T, seed uint64, checksGrowth bool) *progressModel {
	m := &progressModel{rng: rand.New(rand.NewPCG(seed, 0))}
	const inheritedEnd = 20
	for offset := 1; offset < inheritedEnd; offset++ {
		m.statuses[offset] = format.RecordBegun
	}

	m.fixture = newFixture(t, func(g *GroupCommit) {
		g.Progress = []format.Progress{{Runs: []format.StatusRun{{End: 1}, {End: inheritedEnd, Status: format.RecordBegun}}}}
		g.metadata.progress.init(&g.Config)

		// This is the first callback after the lists are planned.
		g.Bounded = func() *format.BoundedRun {
			m.maybeFinishRecord()
			return &format.BoundedRun{Ends: []format.InputEnd{{Offset: int64(len(m.statuses))}}}
		}
		if checksGrowth {
			g.NewGrowthCheck = func(bool) GrowthCheck { return passingGrowthCheck{m.maybeFinishRecord} }
		}
	})

	m.onOffset = func(context.Context, int, wire.Member) error {
		m.maybeFinishRecord()
		return nil
	}
	m.onProduce = func(_ context.Context, _ int, records []*kgo.Record) []error {
		m.maybeFinishRecord()
		if i := slices.IndexFunc(records, isInvalid); i >= 0 {
			return []error{&producer.RecordError{Record: records[i], Err: kerr.InvalidRecord}}
		}
		if m.rng.IntN(10) == 0 {
			return []error{kerr.NotEnoughReplicas}
		}
		return nil
	}
	m.onEnd = func(context.Context, int) (bool, error) {
		m.maybeFinishRecord()
		if m.rng.IntN(10) == 0 {
			return m.rng.IntN(2) == 0, kerr.RequestTimedOut
		}
		return true, nil
	}
	return m
}

// pickRecord returns a random record other than the first.
func (m *progressModel) pickRecord() offsets.Range {
	offset := 1 + m.rng.Int64N(int64(len(m.statuses))-1)
	return offsets.Range{From: offset, To: offsets.After(input(offset))}
}

func (m *progressModel) maybeFinishRecord() {
	if m.rng.IntN(2) == 0 {
		return
	}
	record := m.pickRecord()
	m.statuses[record.From] = format.RecordFinished
	m.tracker.Finish(record.From, record.To)
}

// writeAndSettle writes a snapshot, and waits until the group commit is idle.
func (m *progressModel) writeAndSettle(key string) error {
	defer synctest.Wait()
	write := &Write{Snapshots: snapshotSlice{{Key: []byte(key), Value: []byte("v")}}}
	return m.queue.Submit(context.Background(), m.ctx, write, wrapWriteError)
}

// writeAndCheck commits a write. Each status in the committed list must have been true at some moment of the write.
func (m *progressModel) writeAndCheck(t *testing.T) {
	before := slices.Clone(m.statuses[:])

	require.NoError(t, m.writeAndSettle("k"))

	commits := m.commits()
	metadata, ok := format.ParseMetadata(commits[len(commits)-1].pos.Metadata)
	require.True(t, ok)
	list, ok := format.ParseProgress(metadata.Progress)
	require.True(t, ok)

	for offset, after := range m.statuses {
		listed := list.StatusOf(int64(offset))
		require.GreaterOrEqual(t, listed, before[offset], "the list has lost the status of record %d", offset)
		require.LessOrEqual(t, listed, after, "the list overstates record %d", offset)
	}
}

// passingGrowthCheck finds no added partitions.
type passingGrowthCheck struct{ onWait func() }

func (passingGrowthCheck) Start() {}

func (c passingGrowthCheck) Wait(context.Context) error {
	c.onWait()
	return nil
}
