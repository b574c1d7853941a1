package dialects

import (
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

// emulateForAll calls emulate for each program, in a subtest.
func emulateForAll(t *testing.T, name string, newBehavior func() behavior, test func(f *fixture)) {
	for _, p := range []program{loop, fold, job, storedFold} {
		t.Run(name+"/"+p.name, func(t *testing.T) { emulate(t, p, newBehavior, test) })
	}
}

func TestResultsAreExactThroughRestartsAndALostResponse(t *testing.T) {
	for name, newBehavior := range map[string]func() behavior{
		"offset gaps":             func() behavior { return combine(endlessTombstones(), offsetGaps()) },
		"markers without offsets": markersWithoutOffsets,
		"opaque offsets topic":    func() behavior { return combine(olderProtocol(), opaqueOffsetsTopic()) },
		"limited logins":          func() behavior { return limitedLogins(rateLimit(12), "Too many connects") },
		"limited connections":     func() behavior { return limitedConnections(rateLimit(20)) },
		"limited fetches":         limitedFetches,
		"few admin requests": func() behavior {
			return withoutRequests(kmsg.DeleteRecords, kmsg.DescribeLogDirs, kmsg.DescribeProducers, kmsg.DescribeTransactions, kmsg.ListTransactions)
		},
	} {
		emulateForAll(t, name, newBehavior, func(f *fixture) {
			view, stopView := f.startView()
			defer stopView()

			f.start()
			f.process(1)
			f.start()
			f.process(5)

			f.loseCommitResponse.Store(true)
			f.process(5)
			f.process(5)
			require.False(f, f.loseCommitResponse.Load())

			f.start()
			f.process(5)
			if f.name == fold.name {
				f.awaitView(view)
			}
		})
	}
}

func TestOffsetGapsCauseNoReload(t *testing.T) {
	const keys, changes = 100, 5
	for _, p := range []program{fold, storedFold} {
		var fetched atomic.Int32
		countSnapshots := rewrite(func(r *kmsg.FetchResponse) {
			for _, topic := range r.Topics {
				for _, batch := range decodeBatches(topic.Partitions[0].RecordBatches) {
					if topic.Topic == snapshotTopic && batch.Attributes&controlBit == 0 {
						fetched.Add(batch.NumRecords)
					}
				}
			}
		})

		emulate(t, p, func() behavior { return combine(countSnapshots, endlessTombstones(), offsetGaps()) }, func(f *fixture) {
			view, stopView := f.startView()
			defer stopView()

			f.start()
			f.process(keys)
			for range changes {
				f.process(1)
				f.awaitView(view)
			}
			f.start()
			f.process(1)

			require.Less(f, int(fetched.Load()), 3*keys, "%s: the member and the view each read the log once", p.name)
		})
	}
}

func TestACommitCoversItsSnapshotsDespiteOffsetGaps(t *testing.T) {
	for _, sharing := range []persistence.Sharing{persistence.ShareNever, persistence.ShareAlways} {
		var lastSnapshot atomic.Int64
		noteSnapshot := rewrite(func(r *kmsg.ProduceResponse) {
			for _, topic := range r.Topics {
				if topic.Topic == snapshotTopic {
					lastSnapshot.Store(topic.Partitions[0].BaseOffset)
				}
			}
		})

		emulate(t, fold, func() behavior { return combine(noteSnapshot, offsetGaps()) }, func(f *fixture) {
			f.options = []persistence.Option{persistence.SharedTransactions(sharing)}
			f.start()
			for range 3 {
				f.process(1)
				commits, err := kadm.NewClient(f.env.Admin).FetchOffsets(f.env.Ctx, "counter")
				require.NoError(f, err)

				commit, _ := format.ParseMetadata(commits[inputTopic][0].Metadata)
				require.Positive(f, lastSnapshot.Load())
				require.Greater(f, commit.End, lastSnapshot.Load())
			}
		})
	}
}

func TestAnOffsetGapReloadsACopyIfSettingsAreHidden(t *testing.T) {
	emulate(t, storedFold, func() behavior { return combine(hiddenSettings(), offsetGaps()) }, func(f *fixture) {
		f.start()
		f.process(1)
		f.stop()

		writer := f.env.Foreign("writer")
		require.NoError(f, writer.BeginTransaction())
		require.NoError(f, writer.ProduceSync(f.env.Ctx, &kgo.Record{Topic: snapshotTopic, Key: []byte("unused")}).FirstErr())
		require.NoError(f, writer.EndTransaction(f.env.Ctx, kgo.TryCommit))

		f.start()
		f.process(1)
		require.NotEmpty(f, f.log.Lines("tombstones among them may have expired"))
	})
}

func TestACrashIsNoTruncationIfMarkersTakeNoOffset(t *testing.T) {
	var crashes atomic.Bool
	loseCorrection := intercept(func(r *kmsg.TxnOffsetCommitRequest, inner broker) kmsg.Response {
		if crashes.Load() && strings.Contains(*r.Topics[0].Partitions[0].Metadata, "nomarkers") {
			return nil
		}
		return inner(r)
	})

	emulate(t, fold, func() behavior { return combine(loseCorrection, markersWithoutOffsets()) }, func(f *fixture) {
		crashes.Store(true)
		f.start()
		f.process(1)
		f.process(1) // this commit counts its own marker and the previous marker
		f.stop()

		crashes.Store(false)
		time.Sleep(time.Minute) // the member's session expires
		f.start()
		f.process(1)
	})
}

func TestALostSnapshotIsReportedIfMarkersTakeNoOffset(t *testing.T) {
	tier.Long(t)
	for name, c := range map[string]struct {
		transactions       int
		sharing            persistence.Sharing
		restartsBeforeLoss bool
	}{
		"after the writer":                    {3, persistence.ShareNever, false},
		"after an idle owner":                 {3, persistence.ShareNever, true},
		"first transaction":                   {1, persistence.ShareNever, false},
		"first shared transaction":            {1, persistence.ShareAlways, false},
		"first shared transaction, then idle": {1, persistence.ShareAlways, true},
	} {
		var isTruncated, crashes atomic.Bool
		loseFinalCommit := intercept(func(r *kmsg.TxnOffsetCommitRequest, inner broker) kmsg.Response {
			if crashes.Load() {
				return nil
			}
			return inner(r)
		})

		const snapshots = 3
		truncate := func(topic string, end *int64) {
			if topic == snapshotTopic && isTruncated.Load() {
				*end = min(*end, snapshots-1)
			}
		}
		loseLastSnapshot := combine(rewrite(func(r *kmsg.ListOffsetsResponse) {
			for _, topic := range r.Topics {
				truncate(topic.Topic, &topic.Partitions[0].Offset)
			}
		}), rewrite(func(r *kmsg.FetchResponse) {
			for _, topic := range r.Topics {
				truncate(topic.Topic, &topic.Partitions[0].HighWatermark)
				truncate(topic.Topic, &topic.Partitions[0].LastStableOffset)
			}
		}))

		t.Run(name, func(t *testing.T) {
			emulate(t, fold, func() behavior { return combine(loseFinalCommit, loseLastSnapshot, markersWithoutOffsets()) }, func(f *fixture) {
				f.options = []persistence.Option{persistence.SharedTransactions(c.sharing)}
				f.start()
				for range c.transactions {
					f.process(snapshots / c.transactions)
				}
				if c.restartsBeforeLoss {
					f.start()
					f.env.Eventually("the second takeover", func() bool { return len(f.log.Lines("partition taken over")) == 2 })
				}
				crashes.Store(true)
				f.stop()
				crashes.Store(false)
				time.Sleep(time.Minute) // the member's session expires

				isTruncated.Store(true)
				f.start()
				var mismatch *persistence.MismatchError
				require.ErrorAs(f, f.awaitExit(patience), &mismatch)
				require.Equal(f, persistence.SnapshotsTruncated, mismatch.Mismatch)
			})
		})
	}
}

func TestARejectedCodecNamesTheOptionThatHelps(t *testing.T) {
	for _, code := range []*kerr.Error{kerr.UnsupportedForMessageFormat, kerr.UnsupportedCompressionType} {
		emulateForAll(t, code.Message, func() behavior { return withoutCompression(code) }, func(f *fixture) {
			f.start()
			f.send(5)
			err := f.awaitExit(10 * time.Second)
			require.ErrorContains(f, err, "kgo.ProducerBatchCompression")
			require.NotContains(f, err.Error(), "fencectl")

			f.start(kgo.ProducerBatchCompression(kgo.NoCompression()))
			f.process(5)
		})
	}
}

func TestWrongSettingsFailAStartSoon(t *testing.T) {
	emulateForAll(t, "credentials", func() behavior { return limitedLogins(admitNone, "Access denied") }, func(f *fixture) {
		f.start()
		require.ErrorContains(f, f.awaitExit(time.Second), "Access denied")
	})

	// A broker that expects TLS closes every plain connection.
	emulateForAll(t, "TLS", func() behavior { return limitedConnections(admitNone) }, func(f *fixture) {
		f.start()
		require.ErrorContains(f, f.awaitExit(15*time.Second), "TLS")
	})
}
