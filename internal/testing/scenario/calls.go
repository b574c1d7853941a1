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

// callScenarios test the writes of ProcessSequentially, which commit after the call has returned.
var callScenarios = []Scenario{
	{Name: "TheWritesOfCallsTakeEffectOnceDespiteLostReplies", Run: callsDespiteLostReplies},
	{Name: "AWriteThatTheBrokersRefuseAfterItsCallNamesItsRecord", Run: refusedAfterItsCall},
}

// startSequential runs ProcessSequentially on a new module. The channel delivers the loop's result.
func (w *Env) startSequential(kafka []kgo.Opt, fn func(*persistence.Module, *kgo.Record) error) (*persistence.Module, <-chan error) {
	m, err := persistence.New(w.Options(kafka)...)
	require.NoError(w, err)
	w.Cleanup(func() { m.Close(context.Background()) })

	result := make(chan error, 1)
	go func() { result <- m.ProcessSequentially(w.Ctx, func(r *kgo.Record) error { return fn(m, r) }) }()
	return m, result
}

// countInto returns a function that writes the count of a record's key as a snapshot, and as an output to a topic.
func countInto(out string, further ...*kgo.Record) func(*persistence.Module, *kgo.Record) error {
	return func(m *persistence.Module, r *kgo.Record) error {
		state, _, err := m.Recover(r.Context, r.Key)
		if err != nil {
			return err
		}

		count, _ := strconv.Atoi(string(state.Value))
		output := &kgo.Record{Topic: out, Value: fmt.Appendf(nil, "%s%d", r.Key, count+1)}
		return m.Apply(r.Context, persistence.Batch{
			Snapshots: []persistence.Snapshot{state.Update(r, fmt.Append(nil, count+1))},
			Outputs:   append([]*kgo.Record{output}, further...),
		})
	}
}

// awaitOffset waits until the group has committed an offset for partition 0.
func (w *Env) awaitOffset(offset int64) {
	w.Helper()
	w.Eventually(fmt.Sprint("the committed offset is ", offset), func() bool { return w.Committed(0).Offset == offset })
}

func callsDespiteLostReplies(w *Env) {
	out, n := w.outputTopic(1, nil), w.NewNetwork()
	m, _ := w.startSequential([]kgo.Opt{n.Opt()}, countInto(out))
	w.Produce(0, "a")
	w.awaitOffset(1)

	lostEnd := n.Next(kmsg.EndTxn, kit.LoseReply)
	w.Produce(0, "b", "a")
	w.awaitOffset(3)

	lostProduce := n.Next(kmsg.Produce, kit.LoseReply)
	w.Produce(0, "a", "b", "a")
	w.awaitOffset(6)

	require.NoError(w, m.Close(w.Ctx))
	require.Equal(w, 1, lostEnd.Hits())
	require.Equal(w, 1, lostProduce.Hits())
	require.Equal(w, []string{"a1", "b1", "a2", "a3", "b2", "a4"}, w.committedValues(out, 0))
	require.Equal(w, map[string]string{"a": "4", "b": "2"}, w.Values(0))
}

// The refused call shares its transaction with one before and one after it.
func refusedAfterItsCall(w *Env) {
	out, n := w.outputTopic(1, map[string]string{"max.message.bytes": "2000"}), w.NewNetwork()
	firstEnd := make(chan *kit.Fault, 1)
	lastCall := make(chan struct{})
	m, result := w.startSequential([]kgo.Opt{n.Opt()}, func(m *persistence.Module, r *kgo.Record) error {
		switch r.Offset {
		case 0:
			firstEnd <- n.Next(kmsg.EndTxn, kit.Hold)
		case 2:
			n.All(kmsg.DescribeConfigs, kit.LoseRequest) // so that only the broker knows the limit
			return countInto(out, &kgo.Record{Topic: out, Value: incompressible(5000)})(m, r)
		case 3:
			defer close(lastCall)
		}
		return countInto(out)(m, r)
	})

	w.Produce(0, "a")
	end := kit.Await(w, firstEnd)
	end.Await()
	w.Produce(0, "a", "a", "a")
	kit.Await(w, lastCall)
	end.Release()

	err := kit.Await(w, result)
	failure, ok := errors.AsType[*persistence.SubmitError](err)
	require.True(w, ok, "%v", err)
	require.EqualValues(w, 2, failure.Offset)
	require.ErrorIs(w, err, persistence.ErrRecordTooLarge)
	refused, _ := errors.AsType[*persistence.RefusedError](err)
	require.Equal(w, 1, refused.Records[0].Output, "the index in the record's own batch")
	require.ErrorIs(w, m.Close(w.Ctx), failure)
	require.Equal(w, []string{"a1"}, w.committedValues(out, 0))

	m, _ = w.startSequential(nil, countInto(out))
	w.awaitOffset(4)
	require.NoError(w, m.Close(w.Ctx))
	require.Equal(w, []string{"a1", "a2", "a3", "a4"}, w.committedValues(out, 0))
}
