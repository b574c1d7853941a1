package links

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/stream"
	"github.com/kafkafence/persistence/stream/internal/deploy/admin"
	"github.com/kafkafence/persistence/stream/internal/testing/streamtest"
)

func siteACLs(t *testing.T) []definition.ACL {
	d, err := streamtest.VisitJob(stream.Config{}, "sum").Describe()
	require.NoError(t, err)
	return sealed.Open(d).ACLs()
}

func TestTheListedACLsSufficeAndEachIsNeeded(t *testing.T) {
	tier.Long(t)
	run := func(s *streamtest.Cluster, user persistence.Option) error {
		for i := range int32(2) {
			s.Send("visits", i, 0, "a")
			m := s.StartJob(streamtest.VisitJob(stream.Config{}, "sum"), user)
			s.Await("an output or a failure", func() bool { return m.Health().Err != nil || len(s.Outputs()) > int(i) })
			m.Cancel()
			if err := m.Wait(); err != nil {
				return err
			}
			s.GrowTo("visits", int(i)+2)
		}
		return nil
	}
	streamtest.RunWithACLs(t, 1, siteACLs(t), func(s *streamtest.Cluster, user persistence.Option) { require.NoError(s, run(s, user)) })
	for i, acl := range siteACLs(t) {
		for k, operation := range acl.Operations {
			t.Run(fmt.Sprint(operation, " on ", acl.Resource, " ", acl.Name), func(t *testing.T) {
				fewer := siteACLs(t)
				fewer[i].Operations = slices.Delete(fewer[i].Operations, k, k+1)
				streamtest.RunWithACLs(t, 1, fewer, func(s *streamtest.Cluster, user persistence.Option) {
					if operation == "DescribeConfigs" {
						require.NoError(s, run(s, user))
						require.Contains(s, s.Logged(), "cleanup.policy and retention are not verified; allow DescribeConfigs")
						return
					}
					if operation != "Delete" {
						require.ErrorContains(s, run(s, user), "AUTHORIZATION_FAILED")
						return
					}
					s.SendBulk()
					m := s.StartJob(streamtest.VisitJob(stream.Config{}, "sum"), user)
					s.Await("a failed purge", func() bool { return m.Health().Purge != nil })
					require.ErrorIs(s, m.Health().Purge, kerr.TopicAuthorizationFailed)
					require.ErrorContains(s, m.Health().Purge, streamtest.SumLink)
					require.NoError(s, m.Health().Ready())
					require.Contains(s, s.Logged(), "deleting processed records failed")
				})
			})
		}
	}
}

func TestAJobThatCannotReadItsSettingsRefusesExpiredState(t *testing.T) {
	acls := siteACLs(t)
	for i := range acls {
		acls[i].Operations = slices.DeleteFunc(acls[i].Operations, func(operation string) bool { return operation == "DescribeConfigs" })
	}

	streamtest.RunWithACLs(t, 1, acls, func(s *streamtest.Cluster, user persistence.Option) {
		const state = "j.sum.state"
		s.CreateTopic(state, 1, map[string]string{"cleanup.policy": "delete"})
		j := streamtest.VisitJob(stream.Config{}, "sum")
		m := s.StartJob(j, user)
		s.Send("visits", 0, 0, "a")
		s.Expect("sum a 1")
		m.Stop()

		s.DeleteRecordsBefore(s.Ends(state))
		require.ErrorContains(s, s.StartJob(j, user).Wait(), "state is lost unless the topic has always had cleanup.policy=compact")
	})
}

// Source partition 1 is quiet, so the only record with its time precedes the offsets that a receiver reads back.
func TestPurgingKeepsWhatFlowsReadBack(t *testing.T) {
	streamtest.RunWithACLs(t, 2, siteACLs(t), func(s *streamtest.Cluster, user persistence.Option) {
		j := streamtest.VisitJob(stream.Config{Partitions: 1}, "sum")
		s.Send("visits", 1, 0, "a")
		m := s.StartJob(j, user)
		s.Expect("sum a 1")
		s.SendBulk()
		s.Await("a purge", func() bool { return s.LinkStart() > 0 })
		m.Stop()
		require.NoError(s, m.Health().Purge)
		require.False(s, slices.ContainsFunc(s.Read(streamtest.SumLink, 0), func(r *kgo.Record) bool { return string(r.Key) == "a" }))

		deleted, err := s.Kadm.DeleteOffsets(s.Ctx, "j.source-visits", kadm.TopicsSet{"visits": {1: {}}})
		require.NoError(s, err)
		require.NoError(s, deleted["visits"][1])
		s.Send("visits", 1, 0, "b")
		s.StartJob(j, user)
		s.Expect("sum a 1", "sum b 1")
	})
}

func TestAPurgeOfSmallRecordsKeepsTheOffsetsThatFlowsReadBack(t *testing.T) {
	tier.Long(t)
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		const surplus = 500
		s.CreateTopic(streamtest.SumLink, 1, nil)
		s.Send(streamtest.SumLink, 0, 0, slices.Repeat([]string{"a"}, format.RecallOffsets+surplus)...)
		require.NoError(s, s.Kadm.CommitAllOffsets(s.Ctx, "j.sum", s.Ends(streamtest.SumLink)))

		link := admin.Link{Senders: 1, Group: "j.sum", Untimed: true}
		require.NoError(s, new(admin.Purger).Purge(s.Ctx, s.Producer, streamtest.SumLink, link, []int32{0}))
		require.EqualValues(s, surplus, s.LinkStart())
	})
}

func TestABoundedRunKeepsItsEndAndItsUnprocessedRecordsThroughAPurge(t *testing.T) {
	streamtest.Run(t, 1, func(s *streamtest.Cluster) {
		s.SendBulk()
		s.Send("visits", 0, 0, "last")
		release := make(chan struct{})
		j := stream.NewJob("j", stream.Config{Bounded: true})
		all := stream.By(stream.From(j, "visits", stream.Source[string]{}), func(key string) string { return key })
		stream.Fold("sum", all, func(k *stream.Key[string, int, string], _ stream.Event[string]) error {
			if k.Key == "last" {
				select {
				case <-release:
				case <-time.After(time.Minute):
				}
				k.Emit("last")
			}
			return nil
		}, nil, stream.AnyOrder()).To("out", nil, nil)
		m := s.StartJob(j)
		s.Await("a purge", func() bool { return s.LinkStart() > 0 })
		m.Cancel()
		close(release)
		require.ErrorContains(s, m.Wait(), "stopped before it was complete")
		for range 2 {
			require.NoError(s, s.StartJob(j).Wait())
			require.Equal(s, []string{"last"}, s.Outputs())
		}
	})
}

// Source partition 1 is quiet, so the purge must leave its time for the next owner.
func TestThePurgeIsBoundedInBytes(t *testing.T) {
	tier.Long(t)
	const eventBytes, keptBytes = 8000, 4 << 20
	j := stream.NewJob("j", stream.Config{Partitions: 1})
	all := stream.By(stream.From(j, "visits", stream.Source[string]{}), func(value string) string { return value[:1] })
	stream.Fold("sum", all, func(k *stream.Key[string, int, string], e stream.Event[string]) error {
		k.State++
		if len(e.Value) == 1 {
			k.Emit(fmt.Sprint(k.State))
		}
		return nil
	}, nil).To("out", nil, nil)

	streamtest.Run(t, 2, func(s *streamtest.Cluster) {
		s.Send("visits", 1, 10, "quiet")
		m := s.StartJob(j).AwaitReady()
		s.Send("visits", 0, 0, slices.Repeat([]string{strings.Repeat("a", eventBytes)}, 2000)...)
		s.Send("visits", 0, 1, "a")
		s.Await("a purge", func() bool { return s.LinkStart() > 0 })
		m.Stop()
		require.NoError(s, m.Health().Purge)

		kept := 0
		for _, r := range s.Read(streamtest.SumLink, 0) {
			kept += len(r.Value)
		}
		require.InDelta(s, 2*keptBytes, kept, keptBytes)

		s.Send("visits", 0, 2, "later")
		s.StartJob(j)
		s.Expect("2001")
	})
}

// The purger runs without the job, whose idle time would be costly to simulate.
func TestBackupsAreStillComparedAfterAQuietLinkWasPurged(t *testing.T) {
	tier.Long(t)
	for _, kind := range []string{readsSource, readsTable} {
		t.Run(kind, func(t *testing.T) {
			withRelay(t, kind, func(r *relay) {
				r.process("counted", 0, 1)
				old := r.backup()
				r.minute++
				r.process("counted", 0, 1)
				if kind != readsTable { // a running sender repeats its time, but the link of a table ends with its last row
					r.process("counted")
				}
				complete := r.backup()

				var purger admin.Purger
				topic := r.sender.Links[0]
				link := admin.Link{Senders: 2, Group: "j.total", Untimed: kind == readsTable}
				for _, keepsEvents := range []bool{true, true, false} {
					require.NoError(r, purger.Purge(r.Ctx, r.Producer, topic, link, []int32{0, 1}))
					kept := slices.Concat(r.Read(topic, 0), r.Read(topic, 1))
					require.Equal(r, keepsEvents, slices.ContainsFunc(kept, func(record *kgo.Record) bool { return record.Value != nil }))
					time.Sleep(admin.AgePeriod / 2)
				}

				r.restore(old)
				r.ExpireOffsets(r.sender.Group)
				r.expectRefusal()
				r.restore(complete)
				r.expectExact()
			})
		})
	}
}

// A receipt has the form of an announcement, but its source is no sender, and never ends.
func TestABoundedRunEndsAfterAPurgeHasLeftReceipts(t *testing.T) {
	tier.Long(t)
	for name, isProcessed := range map[string]bool{"before the committed offset": true, "after the committed offset": false} {
		t.Run(name, func(t *testing.T) {
			streamtest.Run(t, 1, func(s *streamtest.Cluster) {
				s.Send("visits", 0, 0, "a")
				m := s.StartJob(streamtest.MergedTotal(stream.Config{}, "visits")).AwaitReady()
				s.ExpectRows(map[string]string{"all": "1"})
				if !isProcessed {
					m.Stop()
				}

				for topic := range s.PartitionCounts() {
					if strings.HasPrefix(topic, "j.sum") && !strings.HasSuffix(topic, ".state") {
						s.ProduceAll(format.Receipt{Written: s.Epoch}.Record(topic, 0))
					}
				}
				s.Send("visits", 0, 0, "a")
				if isProcessed {
					s.ExpectRows(map[string]string{"all": "2"})
					m.Stop()
				}

				require.NoError(s, s.StartJob(streamtest.MergedTotal(stream.Config{Bounded: true}, "visits")).Wait())
				s.ExpectRows(map[string]string{"all": "2"})
			})
		})
	}
}
