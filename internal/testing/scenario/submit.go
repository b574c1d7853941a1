package scenario

import (
	"context"
	"errors"
	"fmt"
	"strconv"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

// submitScenarios test Module.Submit in a sequential poll loop.
var submitScenarios = []Scenario{
	{Name: "SubmittedBatchesTakeEffectOnceDespiteLostReplies", Run: submitDespiteLostReplies},
	{Name: "ASubmittedBatchThatTheBrokersRefuseNamesItsRecord", Run: submitRefused},
}

// submitCounts starts a module, and submits the count of each of n records as a snapshot and an output. It
// calls before ahead of each Submit.
func (w *Env) submitCounts(kafka []kgo.Opt, out string, n int, before func(*persistence.Module, *kgo.Record, *persistence.Batch)) *persistence.Module {
	m, err := persistence.New(w.Options(kafka)...)
	require.NoError(w, err)
	w.Cleanup(func() { m.Close(context.Background()) })
	ctx, cancel := context.WithTimeout(w.Ctx, kit.Timeout)
	defer cancel()
	var records []*kgo.Record
	for len(records) < n {
		more, err := m.Poll(ctx)
		require.NoError(w, err)
		records = append(records, more...)
	}
	for _, r := range records {
		state, _, err := m.Recover(r.Context, r.Key)
		require.NoError(w, err)
		require.False(w, state.Contains(r), "the offset commits with the batch")
		count, _ := strconv.Atoi(string(state.Value))
		b := persistence.Batch{
			Snapshots: []persistence.Snapshot{state.Update(r, fmt.Append(nil, count+1))},
			Outputs:   []*kgo.Record{{Topic: out, Value: fmt.Appendf(nil, "%s%d", r.Key, count+1)}},
		}
		before(m, r, &b)
		require.NoError(w, m.Submit(r, b))
	}
	return m
}

func submitDespiteLostReplies(w *Env) {
	out, n := w.outputTopic(1, nil), w.NewNetwork()
	w.Produce(0, "a", "b", "a", "a", "b", "a")
	var lost *kit.Fault
	m := w.submitCounts([]kgo.Opt{n.Opt()}, out, 6, func(m *persistence.Module, r *kgo.Record, _ *persistence.Batch) {
		switch r.Offset {
		case 0:
			lost = n.Next(kmsg.EndTxn, kit.LoseReply)
		case 3:
			require.NoError(w, m.Flush(r.Context))
			require.Equal(w, 1, lost.Hits())
			lost = n.Next(kmsg.Produce, kit.LoseReply)
		}
	})
	require.NoError(w, m.Close(w.Ctx))
	require.Equal(w, 1, lost.Hits())
	require.Equal(w, []string{"a1", "b1", "a2", "a3", "b2", "a4"}, w.committedValues(out, 0))
	require.Equal(w, map[string]string{"a": "4", "b": "2"}, w.Values(0))
}

// The refused batch shares its transaction with one before and one after it.
func submitRefused(w *Env) {
	out, n := w.outputTopic(1, map[string]string{"max.message.bytes": "2000"}), w.NewNetwork()
	w.Produce(0, "a", "a", "a", "a")
	var end *kit.Fault
	m := w.submitCounts([]kgo.Opt{n.Opt()}, out, 4, func(_ *persistence.Module, r *kgo.Record, b *persistence.Batch) {
		switch r.Offset {
		case 0:
			end = n.Next(kmsg.EndTxn, kit.Hold)
		case 1:
			end.Await()
		case 2:
			n.All(kmsg.DescribeConfigs, kit.LoseRequest) // so that only the broker knows the limit
			b.Outputs = append(b.Outputs, &kgo.Record{Topic: out, Value: incompressible(5000)})
		}
	})
	end.Release()
	var err error
	for err == nil { // Poll may first announce the release
		_, err = m.Poll(w.Ctx)
	}
	failure, ok := errors.AsType[*persistence.SubmitError](err)
	require.True(w, ok, "%v", err)
	require.EqualValues(w, 2, failure.Offset)
	require.ErrorIs(w, err, persistence.ErrRecordTooLarge)
	refused, _ := errors.AsType[*persistence.RefusedError](err)
	require.Equal(w, 1, refused.Records[0].Output, "the index in the record's own batch")
	require.ErrorIs(w, m.Close(w.Ctx), failure)
	require.Equal(w, []string{"a1"}, w.committedValues(out, 0))

	m = w.submitCounts(nil, out, 3, func(*persistence.Module, *kgo.Record, *persistence.Batch) {})
	require.NoError(w, m.Close(w.Ctx))
	require.Equal(w, []string{"a1", "a2", "a3", "a4"}, w.committedValues(out, 0))
}
