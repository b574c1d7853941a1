package scenario

import (
	"bytes"
	"slices"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

// sizeScenarios test limits that only the brokers know: a topic's maximum batch size, and whether it
// exists yet.
var sizeScenarios = []Scenario{
	{Name: "SmallRecordsThatAreTooLargeTogetherCommitInSeveralBatches", Run: dividedBatch},
	{Name: "AStateThatIsSmallOnceCompressedIsWritten", Run: smallOnceCompressed},
	{Name: "ACallIsRefusedExactlyTheOutputsThatExceedTheTopicsLimit", Run: tooLargeForACall},
	{Name: "AnOutputWaitsForItsTopic", Run: outputBeforeItsTopic},
}

// The client's batch limit exceeds the topic's max.message.bytes.
func dividedBatch(w *Env) {
	out := w.outputTopic(1, map[string]string{"max.message.bytes": "2000"})
	o := w.StartKafka(false, nil).Own()
	var b persistence.Batch
	for value := range slices.Chunk(incompressible(5000), 500) {
		b.Outputs = append(b.Outputs, &kgo.Record{Topic: out, Value: value})
	}
	require.NoError(w, o.Apply(w.Ctx, b))
	require.Len(w, w.Read(out, 0), 10)
	b.Outputs = append(b.Outputs, &kgo.Record{Topic: out, Value: incompressible(5000)})
	require.ErrorIs(w, o.Apply(w.Ctx, b), persistence.ErrRecordTooLarge)
	require.Len(w, w.Read(out, 0), 10)
}

// The snapshot topic's limit applies to the compressed size.
func smallOnceCompressed(w *Env) {
	limit := "20000"
	_, err := kadm.NewClient(w.Admin).AlterTopicConfigs(w.Ctx, []kadm.AlterConfig{{Name: "max.message.bytes", Value: &limit}}, w.State)
	require.NoError(w, err)
	w.Eventually("the brokers report the new limit", func() bool { return w.Setting(w.State, "max.message.bytes") == limit })
	o := w.Start(false).Own()
	large := string(bytes.Repeat([]byte("state "), 20_000))
	require.NoError(w, o.Write(w.Ctx, snapshot("a", large, 0), snapshot("b", "1", 0)))
	require.Equal(w, map[string]string{"a": large, "b": "1"}, w.Values(0))
}

func tooLargeForACall(w *Env) {
	out := w.outputTopic(1, map[string]string{"max.message.bytes": "2000"})
	batch := func(size int) persistence.Batch {
		return persistence.Batch{Outputs: []*kgo.Record{{Topic: out, Value: incompressible(size)}, {Topic: out, Value: make([]byte, 10_000)}}}
	}
	const largest = 1930
	blocking := w.Start(false)
	require.ErrorIs(w, blocking.Own().Apply(w.Ctx, batch(largest+1)), kerr.MessageTooLarge)
	require.NoError(w, blocking.Stop())

	refusal := make(chan error, 1)
	w.startSequential(nil, func(m *persistence.Module, event *kgo.Record) error {
		refusal <- m.Apply(event.Context, batch(largest+1))
		return m.Apply(event.Context, batch(largest))
	})
	w.Produce(0, "k")
	require.ErrorIs(w, kit.Await(w, refusal), persistence.ErrRecordTooLarge)
	w.awaitOffset(1)
	require.Len(w, w.committedValues(out, 0), 2)
}

func outputBeforeItsTopic(w *Env) {
	n := w.NewNetwork()
	o := w.StartKafka(false, []kgo.Opt{n.Opt()}).Own()
	out := w.Input + "-out"
	mark := n.Mark()
	done := w.Queue(w.Ctx, o, persistence.Batch{Outputs: []*kgo.Record{{Topic: out, Value: []byte("1")}}})
	w.Eventually("the member is retrying the topic's metadata", func() bool { return n.Count(mark, kmsg.Metadata) >= 8 })
	w.CreateTopic(out, 1, nil)
	require.NoError(w, kit.Await(w, done))
	require.Equal(w, []string{"1"}, w.committedValues(out, 0))
}
