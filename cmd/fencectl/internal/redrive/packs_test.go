package redrive

import (
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/internal/engine/link/ledger"
	"github.com/kafkafence/persistence/internal/format"
)

var packedLink = TopicPartition{Topic: "j.f.in.s"}

func TestLateEventsOfOnePackAreNoDuplicates(t *testing.T) {
	first := make(firstLateRecords)
	var kept []int
	for offset, order := range []string{"a", "b", "a"} {
		r := &kgo.Record{Offset: int64(offset), Headers: []kgo.RecordHeader{{Key: format.FlowOrder, Value: []byte(order)}}}
		l := DeadLetter{Record: r, Original: packedLink, OriginalOffset: 7, job: "j", stepGroups: []string{"j.f"}}
		first.add(l)
		kept = append(kept, len(first.notListedEarlier(l, l.stepGroups)))
	}
	require.Equal(t, []int{1, 1, 0}, kept)
}

func TestALedgerConfirmsAReplayBeyondTheOffset(t *testing.T) {
	w := newOutcomeWatcher(nil, definition.Description{Job: "j"})
	for offset := range int64(3) {
		w.replays = append(w.replays, &replay{reads: []groupRead{{"j.f", position{packedLink, offset}}}})
	}
	stored := ledger.Stored{packedLink.Topic: {End: 2, Unsettled: []ledger.Span{{From: 0, To: 1}}}}
	w.observeState(&kgo.Record{Topic: "j.f.state", Key: []byte(format.LedgerKey), Value: stored.Encode()})

	unread, _ := w.countUnconfirmed(map[string]kadm.OffsetResponses{})
	require.Equal(t, 2, unread)
	unread, _ = w.countUnconfirmed(nil)
	require.Equal(t, 3, unread, "after a partial read")
}
