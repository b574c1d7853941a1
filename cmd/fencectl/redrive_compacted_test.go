package main

import (
	"encoding/binary"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence/cmd/fencectl/internal/redrive/redrivetest"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/testing/fakekafka"
	"github.com/kafkafence/persistence/stream"
)

const redrivePrices = "redrive --topic dead --partitioner original"

// withPrices adds the compacted topic "prices" and the dead-letter topic "dead".
func withPrices(t *testing.T, test func(f *jobFixture)) {
	withJobFixture(t, 1, func(f *jobFixture) {
		f.CreateTopic("prices", 2, nil)
		f.configure("prices", "cleanup.policy", "compact")
		f.CreateTopic("dead", 1, nil)
		test(f)
	})
}

// priceRecord returns a record for partition 0 of "prices". An empty value makes it a tombstone.
func priceRecord(key, value string) *kgo.Record {
	r := &kgo.Record{Topic: "prices", Key: []byte(key)}
	if value != "" {
		r.Value = []byte(value)
	}
	return r
}

// produceRejected writes records, and their dead letters with the headers of a PostgreSQL sink.
func (f *jobFixture) produceRejected(records ...*kgo.Record) {
	f.produce(records...)
	for _, r := range records {
		f.produce(&kgo.Record{Topic: "dead", Key: r.Key, Value: r.Value, Headers: redrivetest.Headers(map[string][]byte{
			redrivetest.HeaderTopic:     []byte(r.Topic),
			redrivetest.HeaderPartition: binary.BigEndian.AppendUint32(nil, uint32(r.Partition)),
			redrivetest.HeaderOffset:    binary.BigEndian.AppendUint64(nil, uint64(r.Offset)),
			redrivetest.HeaderTimestamp: binary.BigEndian.AppendUint64(nil, uint64(r.Timestamp.UnixMilli())),
			redrivetest.HeaderKey:       nil,
			redrivetest.HeaderAttempts:  nil,
		})})
	}
}

// pairsIn returns the committed records of partition 0 as "KEY=VALUE ...".
func (f *jobFixture) pairsIn(topic string) string {
	var all []string
	for _, r := range f.Read(topic, 0) {
		all = append(all, fmt.Sprintf("%s=%s", r.Key, r.Value))
	}
	return strings.Join(all, " ")
}

func (f *jobFixture) produceBeforeNextWrite(r *kgo.Record) {
	hasArrived := false
	f.cluster.ControlKey(kmsg.Produce.Int16(), func(kmsg.Request) (kmsg.Response, error, bool) {
		if !hasArrived {
			hasArrived = true
			f.cluster.SleepControl(func() { f.produce(r) })
		}
		return nil, nil, false
	})
}

// hideSettings denies the requests for the settings of one topic.
func (f *jobFixture) hideSettings(topic string) {
	f.cluster.ControlKey(kmsg.DescribeConfigs.Int16(), func(r kmsg.Request) (kmsg.Response, error, bool) {
		f.cluster.KeepControl()
		asked := r.(*kmsg.DescribeConfigsRequest).Resources
		if len(asked) != 1 || asked[0].ResourceName != topic {
			return nil, nil, false
		}

		denied := r.ResponseKind().(*kmsg.DescribeConfigsResponse)
		denied.Resources = []kmsg.DescribeConfigsResponseResource{{ResourceName: topic, ErrorCode: kerr.TopicAuthorizationFailed.Code}}
		return denied, nil, true
	})
}

func TestRedriveIntoACompactedTopicReplaysOnlyTheNewestRecords(t *testing.T) {
	withPrices(t, func(f *jobFixture) {
		f.produceRejected(priceRecord("changed", "1"), priceRecord("deleted", "1"), priceRecord("revived", ""), priceRecord("moved", "1"),
			priceRecord("repeated", "1"), priceRecord("twice", "1"), priceRecord("twice", "2"), priceRecord("gone", ""))
		moved := priceRecord("moved", "2")
		moved.Partition = 1
		f.produce(priceRecord("changed", "2"), priceRecord("deleted", ""), priceRecord("revived", "2"), moved, priceRecord("repeated", "1"))
		before := f.pairsIn("prices")

		require.Contains(f, f.call(exitProblem, redrivePrices+" --dry-run"), "2 would be replayed, 0 skipped, 0 malformed, 6 failed")
		require.Contains(f, f.call(exitOK, redrivePrices+" --dry-run --overwrite"), "8 would be replayed")
		require.Contains(f, f.call(exitProblem, redrivePrices), `key "changed" has changed`)
		require.Equal(f, before+" twice=2 gone=", f.pairsIn("prices"))
	})
}

func TestRedriveIntoACompactedTopicDoesNotReviveAKeyWhoseTombstoneIsGone(t *testing.T) {
	withPrices(t, func(f *jobFixture) {
		f.produceRejected(priceRecord("tea", "1"))
		f.produce(priceRecord("tea", ""))
		require.NoError(f, fakekafka.DeleteRecords(f.cluster, "prices", 0, 2))
		require.Contains(f, f.call(exitProblem, redrivePrices), `key "tea" has been deleted`)
	})
}

func TestRedriveIntoAnotherCompactedTopicKeepsItsRecords(t *testing.T) {
	withPrices(t, func(f *jobFixture) {
		f.configure("out", "cleanup.policy", "compact")
		f.put("out", 0, "tea", "own")
		f.produceRejected(priceRecord("tea", "1"))
		for i := range 101 { // more than one transaction
			f.produceRejected(priceRecord("coffee", fmt.Sprint(i)))
		}
		require.Regexp(f, `key "tea" .*\n101 replayed`, f.call(exitProblem, redrivePrices+" --to out"))
	})
}

func TestRedriveIntoACompactedTopicKeepsARecordThatArrivesJustBeforeTheCopy(t *testing.T) {
	withPrices(t, func(f *jobFixture) {
		f.produceRejected(priceRecord("tea", "1"), priceRecord("coffee", "1"))
		f.produceBeforeNextWrite(priceRecord("tea", "2"))

		text := f.call(exitProblem, redrivePrices)
		require.Regexp(f, `key "tea" has changed.*\n1 replayed`, text)
		require.NotContains(f, text, "level=")
		require.Equal(f, "tea=1 coffee=1 tea=2 coffee=1", f.pairsIn("prices"))
	})
}

func TestRedriveIntoACompactedTopicAwaitsAnOpenTransaction(t *testing.T) {
	for outcome, want := range map[kgo.TransactionEndTry]string{kgo.TryCommit: "tea=1 tea=2", kgo.TryAbort: "tea=1 tea=1"} {
		withPrices(t, func(f *jobFixture) {
			f.produceRejected(priceRecord("tea", "1"))
			writer := f.Client(kgo.TransactionalID("writer"), kgo.RecordPartitioner(kgo.ManualPartitioner()))
			require.NoError(f, writer.BeginTransaction())
			require.NoError(f, writer.ProduceSync(f.Ctx, priceRecord("tea", "2")).FirstErr())
			ended := make(chan error, 1)
			time.AfterFunc(5*time.Second, func() { ended <- writer.EndTransaction(f.Ctx, outcome) })

			status := exitOK
			if outcome == kgo.TryCommit {
				status = exitProblem
			}
			f.call(status, redrivePrices)
			require.NoError(f, <-ended)
			require.Equal(f, want, f.pairsIn("prices"))
		})
	}
}

func TestRedriveDoesNotGuessWhetherATopicIsCompacted(t *testing.T) {
	withPrices(t, func(f *jobFixture) {
		f.hideSettings("prices")
		f.produceRejected(priceRecord("coffee", "1"))
		f.call(exitOK, redrivePrices)

		f.produceRejected(priceRecord("tea", "1"), priceRecord("tea", "2"))
		require.Regexp(f, "(?s)grant DescribeConfigs.*nothing was replayed", f.call(exitProblem, redrivePrices))
		require.Contains(f, f.call(exitOK, redrivePrices+" --overwrite"), "2 replayed")
	})
}

func TestRedriveDoesNotReachACompactedOutputThroughALookup(t *testing.T) {
	withPrices(t, func(f *jobFixture) {
		f.configure("out", "cleanup.policy", "compact")
		job := stream.NewJob("j", stream.Config{DeadLetters: true, Partitions: 1})
		visits := stream.TryMap(stream.From(job, "visits", stream.Source[string]{}), func(stream.Event[string]) (string, error) { return "", errBroken })
		stream.Lookup("priced", byValue(visits), stream.FromTable(job, "prices", stream.TableTopic[string, int]{})).To("out", nil, nil)
		stop := f.start(job)
		f.visit(0, 0, "tea")
		f.awaitRecords("j.dead-letters", 1)
		stop()

		require.Contains(f, f.call(exitProblem, redriveLetters), "output out is compacted")
	})
}

func TestRedriveLosesNoEventOfATopicWithHiddenSettings(t *testing.T) {
	withPrices(t, func(f *jobFixture) {
		f.configure("prices", "cleanup.policy", "delete")
		f.hideSettings("prices")
		f.produceRejected(priceRecord("tea", "1"))
		f.produceBeforeNextWrite(priceRecord("tea", "2"))

		require.Contains(f, f.call(exitIncomplete, redrivePrices), "grant DescribeConfigs")
		f.call(exitOK, redrivePrices+" --overwrite")
		require.Equal(f, "tea=1 tea=2 tea=1", f.pairsIn("prices"))
	})
}

func TestRedriveWithholdsAnEventOfACompactedSourceFromALinkedFold(t *testing.T) {
	for name, tc := range map[string]struct {
		policy, failsIn string
		hasLookup       bool
	}{
		"before the link":           {"compact", "map", false},
		"behind the link":           {"compact", "fold", false},
		"before a lookup":           {"compact", "map", true},
		"behind a lookup":           {"compact", "fold", true},
		"not for a compacted table": {"delete", "fold", true},
	} {
		t.Run(name, func(t *testing.T) {
			withPrices(t, func(f *jobFixture) {
				f.configure("visits", "cleanup.policy", tc.policy)
				f.put("visits", 0, "tea", "old")
				f.put("visits", 1, "tea", "new")
				stop := f.start(linkedFoldJob(tc.failsIn, tc.hasLookup))
				f.expect("out", "new")
				f.awaitRecords("j.dead-letters", 1)
				stop()

				line := redriveLetters
				if tc.policy == "compact" {
					require.Regexp(f, `source visits is compacted, so fold last .*\n0 replayed`, f.call(exitProblem, line))
					line += " --overwrite --group other"
				}
				f.call(exitOK, line)
				f.start(linkedFoldJob("", tc.hasLookup))
				f.expect("out", "new", "old")
			})
		})
	}
}

// linkedFoldJob passes the visits through a "map" and a "fold". The one that failsIn names fails on the value "old".
func linkedFoldJob(failsIn string, hasLookup bool) *stream.Job {
	check := func(place, value string) error {
		if place == failsIn && value == "old" {
			return errBroken
		}
		return nil
	}
	tea := func(string) string { return "tea" }

	job := stream.NewJob("j", stream.Config{DeadLetters: true, Partitions: 1})
	visits := stream.From(job, "visits", stream.Source[string]{})
	visits = stream.TryMap(visits, func(e stream.Event[string]) (string, error) { return e.Value, check("map", e.Value) })
	if hasLookup {
		priced := stream.Lookup("priced", stream.By(visits, tea), stream.FromTable(job, "prices", stream.TableTopic[string, int]{}))
		visits = stream.Map(priced, func(p stream.Pair[string, int]) string { return *p.Left })
	}

	stream.Fold("last", stream.By(visits, tea), func(k *stream.Key[string, int, string], e stream.Event[string]) error {
		k.Emit(e.Value)
		return check("fold", e.Value)
	}, nil, stream.AnyOrder()).To("out", nil, nil)
	return job
}

// A compacted topic can have copies for a job's steps, for example after --overwrite.
func TestATableTakesACopyForOtherStepsOnlyFromACompactedTopic(t *testing.T) {
	copyOf := func(key, value string) *kgo.Record {
		r := priceRecord(key, value)
		r.Timestamp = time.Now().Add(-time.Hour)
		r.Headers = []kgo.RecordHeader{{Key: format.StreamRedrive, Value: []byte("other.step")}}
		return r
	}

	for _, isHidden := range []bool{false, true} {
		for _, policy := range []string{"compact", "delete"} {
			withPrices(t, func(f *jobFixture) {
				f.configure("prices", "cleanup.policy", policy)
				if isHidden {
					f.hideSettings("prices")
				}
				if policy == "compact" { // the original is gone
					f.produce(priceRecord("first", "0"), copyOf("tea", "2"))
				} else {
					f.produce(priceRecord("tea", "1"), priceRecord("tea", "2"), copyOf("tea", "1"))
				}
				f.produce(priceRecord("last", "0"))

				job := stream.NewJob("j", stream.Config{})
				stream.FromTable(job, "prices", stream.TableTopic[string, int]{}).ToTopic("out")
				f.start(job)
				f.await("the last row", func() bool { return strings.Contains(f.pairsIn("out"), "last") })
				require.Contains(f, f.pairsIn("out"), "tea=2 last=0", "%s, hidden: %t", policy, isHidden)
			})
		}
	}

	withPrices(t, func(f *jobFixture) {
		f.produce(priceRecord("tea", "1"), copyOf("tea", "1"), priceRecord("last", "0"))
		job := stream.NewJob("j", stream.Config{})
		stream.From(job, "prices", stream.Source[int]{}).To("out", nil, nil)
		f.start(job)
		f.expect("out", "1", "0")
		require.NotEmpty(f, f.log.Lines("skipping a redriven record"))
	})
}
