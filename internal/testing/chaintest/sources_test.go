package chaintest

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/flow/window"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/persistencetest"
)

// sourcesSender returns a transform that copies an input to "link".
func sourcesSender(w *boundedWorld, name, input string, bounded bool) persistencetest.Run {
	spec := boundedCopy("link")
	spec.Links, spec.Bounded = boundedLink, bounded
	return w.step("", boundedTransform(spec), []string{input}, persistence.SnapshotTopic(""), persistence.Stateless(),
		persistence.Kafka(kgo.ConsumerGroup(name)), persistence.TransactionalIDPrefix(name))
}

// sourcesReceiver returns a flow that counts the events of "link", and applies DeadLetters to those that fail.
func sourcesReceiver(w *boundedWorld, name string, bounded bool, opts ...persistence.Option) persistencetest.Run {
	spec := boundedCount(w)
	spec.LinkInputs, spec.Bounded, spec.Poison = boundedLink, bounded, flow.DeadLetters("rekeyed")
	return w.step(name, boundedFlow(spec), boundedLink, opts...)
}

func sourcesPurge(w *boundedWorld, topic string) {
	admin := kadm.NewClient(w.client)
	ends, err := admin.ListEndOffsets(context.Background(), topic)
	require.NoError(w, err)
	_, err = admin.DeleteRecords(context.Background(), ends.Offsets())
	require.NoError(w, err)
}

func sourcesForget(w *boundedWorld, group, topic string) {
	_, err := kadm.NewClient(w.client).DeleteOffsets(context.Background(), group, kadm.TopicsSet{topic: {0: {}}})
	require.NoError(w, err)
}

func sourcesSetOffset(w *boundedWorld, group string, offset kadm.Offset) {
	require.NoError(w, kadm.NewClient(w.client).CommitAllOffsets(context.Background(), group, kadm.Offsets{offset.Topic: {0: offset}}))
}

func sourcesAwaitResults(w *boundedWorld, n int) {
	w.Eventually("the windows close", func() bool { return len(w.results()) >= n })
}

func TestASecondSenderOfALinkIsRefused(t *testing.T) {
	boundedBubble(t, 1, func(w *boundedWorld) {
		w.put(boundedEvents(0, 1)...)
		require.NoError(t, w.Start(sourcesSender(w, "first", "in", true)).Wait())
		const want = "link has watermarks from a service that reads in, and this one reads link2"
		require.ErrorContains(t, w.Start(sourcesSender(w, "empty", "link2", true)).Wait(), want)
		w.put(&kgo.Record{Topic: "link2", Key: []byte("k")})
		require.ErrorContains(t, w.Start(sourcesSender(w, "second", "link2", true)).Wait(), want)
	})
}

// Two senders that start at the same moment do not find each other.
func TestAReceiverStopsAtASecondSender(t *testing.T) {
	announcement := func(source string, second int64, isLink bool) *kgo.Record {
		r := &kgo.Record{Topic: "link", Headers: []kgo.RecordHeader{{Key: format.FlowWatermark, Value: format.Watermark{Source: source, Partitions: 1, Time: second * 1000}.Bytes()}}}
		if isLink {
			r.Headers = append(r.Headers, kgo.RecordHeader{Key: format.FlowLinkDelay, Value: []byte("0")})
		}
		return r
	}
	const want = "link has watermarks from two services, which read a and b"
	for _, links := range [][2]bool{{false, false}, {true, false}, {false, true}, {true, true}} {
		d := linkDriver(t, linkTimeout(1), "link")
		if err := d.Send(announcement("a", 1, links[0]), announcement("b", 2, links[1])); links[0] || links[1] {
			require.ErrorContains(t, err, want)
		} else {
			require.NoError(t, err, "several services may rekey to one topic")
		}
	}
	boundedBubble(t, 1, func(w *boundedWorld) {
		w.put(announcement("a", 1, true))
		receiver := sourcesReceiver(w, "receiver", false)
		first := w.Start(receiver)
		time.Sleep(6 * time.Second) // commits the offset
		w.put(announcement("b", 2, true))
		require.ErrorContains(t, first.Wait(), want)
		require.ErrorContains(t, w.Start(receiver).Wait(), want)
		relay := boundedCopy("link2")
		relay.Links, relay.Bounded = []string{"link2"}, false
		require.ErrorContains(t, w.Start(w.step("relay", boundedTransform(relay), boundedLink)).Wait(), want)
	})
}

func TestAReceiverStopsWhenItsSenderStartsOver(t *testing.T) {
	boundedBubble(t, 1, func(w *boundedWorld) {
		sender := sourcesSender(w, "sender", "in", false)
		receiver := sourcesReceiver(w, "receiver", false, persistence.OnMismatch(persistence.OffsetBelowInput, persistence.Accept))
		running := w.Start(receiver)
		for minute := range int64(2) { // an ordinary takeover of the sender is no reason to stop
			w.put(boundedEvents(0, 60*minute+1, 60*minute+61)...)
			m := w.Start(sender)
			sourcesAwaitResults(w, int(minute)+1)
			require.NoError(t, m.Stop())
		}
		time.Sleep(6 * time.Second) // commits the receiver's offset
		sourcesForget(w, "sender", "in")
		sourcesPurge(w, "link")
		w.put(boundedEvents(0, 181)...)
		w.Start(sender)
		const want = "partition 0 of in has started over"
		require.ErrorContains(t, running.Wait(), want)
		require.ErrorContains(t, w.Start(receiver).Wait(), want, "a restart does not forget it")
		require.Equal(t, []string{"p0:0=1", "p0:1=2"}, w.results())

		sourcesForget(w, "receiver", "link")
		rebuilt := w.Start(sourcesReceiver(w, "receiver", false, persistence.OnMismatch(persistence.OffsetMissing, persistence.Rebuild)))
		sourcesAwaitResults(w, 5)
		require.NoError(t, rebuilt.Stop())

		start, err := kadm.NewClient(w.client).ListStartOffsets(context.Background(), "link")
		require.NoError(t, err)
		sourcesSetOffset(w, "receiver", start.Offsets()["link"][0])
		w.put(boundedEvents(0, 241)...)
		rewound := w.Start(receiver) // reads the sender's start again
		sourcesAwaitResults(w, 6)
		require.NoError(t, rewound.Stop())
		require.Equal(t, []string{"p0:0=1", "p0:0=1", "p0:1=2", "p0:1=2", "p0:2=1", "p0:3=1"}, w.results())
	})
}

func TestAReceiverWithoutAWatermarkStopsWhenItsSenderStartsOver(t *testing.T) {
	tier.Long(t)
	counting := flow.Spec[int]{Codec: flow.JSON[int](1), Fold: func(_ context.Context, k *flow.Key[int], e *kgo.Record) error {
		k.State++
		k.Emit(&kgo.Record{Topic: "out", Key: e.Key, Value: fmt.Append(nil, k.State)})
		return nil
	}}

	boundedBubble(t, 2, func(w *boundedWorld) {
		receiver := func(mismatch persistence.Mismatch, choice persistence.Choice) persistencetest.Run {
			return w.step("receiver", boundedFlow(counting), boundedLink, persistence.OnMismatch(mismatch, choice))
		}
		accepting := receiver(persistence.OffsetBelowInput, persistence.Accept)
		sender := sourcesSender(w, "sender", "in", false)
		running := w.Start(accepting)

		// Neither a takeover of the sender nor the first event of its second partition is a start from the beginning.
		for i, partition := range []int32{0, 0, 1} {
			w.put(boundedEvents(partition, int64(i+1))...)
			m := w.Start(sender)
			sourcesAwaitResults(w, i+1)
			require.NoError(t, m.Stop())
		}
		time.Sleep(6 * time.Second) // commits the receiver's offsets

		admin := kadm.NewClient(w.client)
		_, err := admin.DeleteGroup(context.Background(), "sender")
		require.NoError(t, err)
		sourcesPurge(w, "link")
		w.Start(sender)
		time.Sleep(6 * time.Second)
		require.Len(t, w.results(), 3, "no event counts twice")
		require.ErrorContains(t, running.Wait(), "has started over")
		require.ErrorContains(t, w.Start(accepting).Wait(), "has started over", "a restart does not forget it")

		_, err = admin.DeleteGroup(context.Background(), "receiver")
		require.NoError(t, err)
		rebuilt := w.Start(receiver(persistence.OffsetMissing, persistence.Rebuild))
		sourcesAwaitResults(w, 6)
		require.NoError(t, rebuilt.Stop())
	})
}

func TestARewoundSenderContinuesWithItsEarlierCommit(t *testing.T) {
	boundedBubble(t, 1, func(w *boundedWorld) {
		sender := sourcesSender(w, "sender", "in", false)
		w.put(boundedEvents(0, 1, 61)...)
		m := w.Start(sender)
		w.Start(sourcesReceiver(w, "receiver", false))
		sourcesAwaitResults(w, 1)
		require.NoError(t, m.Stop())
		earlier, err := kadm.NewClient(w.client).FetchOffsets(context.Background(), "sender")
		require.NoError(t, err)
		sourcesSetOffset(w, "sender", kadm.Offset{Topic: "in", At: 1, LeaderEpoch: -1})
		w.put(boundedEvents(0, 121)...)
		err = w.Start(sender).Wait()
		require.ErrorContains(t, err, "from offset 1")
		require.ErrorContains(t, err, "restore the earlier offset with its metadata")

		sourcesSetOffset(w, "sender", earlier["in"][0].Offset)
		w.Start(sender)
		sourcesAwaitResults(w, 2)
		require.Equal(t, []string{"p0:0=1", "p0:1=1"}, w.results())
	})
}

func TestAFinishedRunThatLosesItsOffsetsStaysFinished(t *testing.T) {
	for name, lose := range map[string]func(*boundedWorld){
		"expired": func(w *boundedWorld) { sourcesForget(w, "count", "in") },
		"reset":   func(w *boundedWorld) { sourcesSetOffset(w, "count", kadm.Offset{Topic: "in", LeaderEpoch: -1}) },
	} {
		t.Run(name, func(t *testing.T) {
			boundedBubble(t, 1, func(w *boundedWorld) {
				spec := boundedCount(t)
				spec.Poison = flow.DeadLetters("rekeyed")
				run := w.step("count", boundedFlow(spec), boundedIn)
				w.put(boundedEvents(0, 1)...)
				require.NoError(t, w.Start(run).Wait())
				w.put(boundedEvents(0, 2)...)
				lose(w)
				spec.Bounded = false
				require.ErrorContains(t, w.Start(w.step("count", boundedFlow(spec), boundedIn)).Wait(), "a bounded run has ended its event time")
				require.NoError(t, w.Start(run).Wait())
				require.Contains(t, w.log.String(), "the records after its end are not processed")
				require.Equal(t, []string{"p0:0=1"}, w.results())
				require.Empty(t, w.Read("rekeyed"))
			})
		})
	}
}

func TestABoundedReceiverFailsIfItHasMissedTheEndOfItsLink(t *testing.T) {
	boundedBubble(t, 1, func(w *boundedWorld) {
		sender := sourcesSender(w, "sender", "in", true)
		w.put(boundedEvents(0, 1)...)
		require.NoError(t, w.Start(sender).Wait())
		failure := func(run persistencetest.Run) error {
			m := w.Start(run)
			time.Sleep(30 * time.Second) // Wait alone gives up before the link counts as silent
			return m.Wait()
		}
		atEnd := sourcesReceiver(w, "at-end", true, persistence.Kafka(kgo.ConsumeStartOffset(kgo.NewOffset().AtEnd())))
		require.ErrorContains(t, failure(atEnd), "it ended before that offset")
		sourcesPurge(w, "link")
		purged := sourcesReceiver(w, "purged", true)
		require.ErrorContains(t, failure(purged), "its records were deleted")

		waiting := w.Start(purged)
		require.NoError(t, w.Start(sender).Wait())
		require.NoError(t, waiting.Wait(), "a finished sender ends the link again")
	})
}

// Kafka 4.0 rejects a timestamp that is more than an hour ahead; see message.timestamp.after.max.ms.
func TestTheLastWindowHasAFutureTimeOnlyInALink(t *testing.T) {
	for _, links := range [][]string{nil, {"out"}} {
		t.Run(fmt.Sprint("links=", links), func(t *testing.T) {
			boundedBubble(t, 1, func(w *boundedWorld) {
				spec, err := window.Count(window.Tumbling(24*time.Hour, 0), window.Final, func(window.Result[int64]) (*kgo.Record, error) {
					return &kgo.Record{Topic: "out", Value: []byte("result")}, nil
				})
				require.NoError(t, err)
				spec.Bounded, spec.Links = true, links
				today := time.Now().Truncate(24 * time.Hour)
				w.put(boundedEvents(0, today.Unix()-5, today.Unix())...)
				require.NoError(t, w.Start(w.step("count", boundedFlow(spec), boundedIn)).Wait())
				var times []int64
				for _, r := range w.Read("out") {
					require.False(t, r.Timestamp.After(time.Now()), r.Timestamp)
					if inLink, err := format.ParseRekeyed(format.LastHeader(r.Headers, format.FlowRekeyed)); err == nil {
						times = append(times, inLink.EventTime)
					} else if r.Value != nil {
						times = append(times, r.Timestamp.UnixMilli())
					}
				}
				require.Len(t, times, 2)
				require.Equal(t, today.UnixMilli()-1, times[0])
				require.GreaterOrEqual(t, times[1], today.UnixMilli())
				require.Equal(t, links != nil, times[1] == today.Add(24*time.Hour).UnixMilli()-1)
			})
		})
	}
}
