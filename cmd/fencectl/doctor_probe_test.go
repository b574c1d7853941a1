package main

import (
	"fmt"
	"regexp"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence/cmd/fencectl/internal/connection"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/wire"
	"github.com/kafkafence/persistence/stream"
)

func (f *jobFixture) probeService(want int) string {
	f.Helper()
	return f.call(want, fmt.Sprintf("doctor --probe --group %s --input %s --snapshots %s --prefix %s", f.Group, f.Input, f.State, f.Prefix))
}

// probeOffset fetches the offset that the probe leaves pending.
func (f *jobFixture) probeOffset() (wire.Commit, error) {
	return wire.NewCommittedOffsets(f.Admin, f.Group, f.Topic(f.State)).Get(f.Ctx, 0)
}

// editRequests lets edit change each request of its type before the cluster handles the request.
func editRequests[R kmsg.Request](f *jobFixture, edit func(R)) {
	var kind R
	f.cluster.ControlKey(kind.Key(), func(request kmsg.Request) (kmsg.Response, error, bool) {
		edit(request.(R))
		return nil, nil, false
	})
}

func isProbe(transactionalID string) bool {
	return strings.HasSuffix(transactionalID, "-snapshot-probe")
}

func TestTheProbePassesBesideAServiceAndCommitsNothing(t *testing.T) {
	withJobFixture(t, 1, func(f *jobFixture) {
		editRequests(f, func(r *kmsg.EndTxnRequest) { assert.False(t, isProbe(r.TransactionalID) && r.Commit) })
		require.Equal(f, 3, strings.Count(f.probeService(exitIncomplete), remedyNeedsService))

		member := f.Start(false)
		member.Own()
		before := f.Committed(0)
		text := f.probeService(exitOK)
		require.Equal(f, 4, strings.Count(text, "ok    fence, "), text)
		require.Contains(f, text, "ok    prefix", "the first probe's ID does not belong to another service")

		require.Equal(f, before, f.Committed(0))
		left, err := f.probeOffset()
		require.NoError(f, err)
		require.EqualValues(f, -1, left.Offset)
		require.NoError(f, member.Stop())

		require.Contains(f, f.probeService(exitIncomplete), "cannot check an old generation")
	})
}

func TestTheProbeFindsEachCheckThatABrokerLacks(t *testing.T) {
	for _, c := range []struct {
		name   string
		lack   func(*jobFixture)
		status int
		want   string
	}{
		{"member", func(f *jobFixture) {
			editRequests(f, func(r *kmsg.TxnOffsetCommitRequest) { r.MemberID, r.Generation = "", -1 })
		}, exitProblem, "FAIL  fence, generation: the brokers accepted an offset from an unknown member"},
		{"generation", func(f *jobFixture) {
			editRequests(f, func(r *kmsg.TxnOffsetCommitRequest) {
				if r.Generation == 0 {
					r.MemberID, r.Generation = "", -1
				}
			})
		}, exitProblem, "FAIL  fence, generation: the brokers accepted an offset from an old generation"},
		{"epoch of an offset", func(f *jobFixture) {
			newest := make(map[int64]int16)
			editRequests(f, func(r *kmsg.TxnOffsetCommitRequest) {
				r.ProducerEpoch = max(r.ProducerEpoch, newest[r.ProducerID])
				newest[r.ProducerID] = r.ProducerEpoch
			})
		}, exitProblem, "FAIL  fence, producer epoch: the brokers accepted TxnOffsetCommit"},
		{"epoch of the end", func(f *jobFixture) {
			newest := make(map[int64]int16)
			editRequests(f, func(r *kmsg.TxnOffsetCommitRequest) {
				newest[r.ProducerID] = max(r.ProducerEpoch, newest[r.ProducerID])
			})
			editRequests(f, func(r *kmsg.EndTxnRequest) { r.ProducerEpoch = max(r.ProducerEpoch, newest[r.ProducerID]) })
		}, exitProblem, "FAIL  fence, producer epoch: the brokers accepted EndTxn"},
		{"stable offsets", func(f *jobFixture) {
			editRequests(f, func(r *kmsg.OffsetFetchRequest) { r.RequireStable = false })
		}, exitProblem, "FAIL  fence, stable offsets"},
		{"metadata", func(f *jobFixture) {
			editRequests(f, func(r *kmsg.TxnOffsetCommitRequest) { r.Topics[0].Partitions[0].Metadata = nil })
		}, exitProblem, "FAIL  fence, commit metadata: 0 of 1"},
	} {
		t.Run(c.name, func(t *testing.T) {
			withJobFixture(t, 1, func(f *jobFixture) {
				c.lack(f)
				f.Start(false).Own()

				text := f.probeService(c.status)
				require.Contains(f, text, c.want)
				require.Equal(f, 3, strings.Count(text, "ok    fence, "), text)
			})
		})
	}
}

func TestAProbeThatCannotAbortDelaysNoTakeover(t *testing.T) {
	withJobFixture(t, 1, func(f *jobFixture) {
		first := f.Start(false)
		first.Own()
		require.NoError(f, first.Stop())

		var isOpen atomic.Bool
		editRequests(f, func(*kmsg.TxnOffsetCommitRequest) { isOpen.Store(true) })
		f.cluster.ControlKey(kmsg.InitProducerID.Int16(), func(request kmsg.Request) (kmsg.Response, error, bool) {
			f.cluster.KeepControl()
			id := request.(*kmsg.InitProducerIDRequest).TransactionalID
			refusal := request.ResponseKind().(*kmsg.InitProducerIDResponse)
			refusal.ErrorCode = kerr.UnknownServerError.Code
			return refusal, nil, isOpen.Load() && id != nil && isProbe(*id)
		})
		require.Contains(f, f.probeService(exitIncomplete), "the probe did not finish")

		f.Start(false).Own()
		_, err := f.probeOffset()
		require.ErrorIs(f, err, kerr.UnstableOffsetCommit, "the takeover has finished before the probe's transaction")

		time.Sleep(6 * time.Second)
		left, err := f.probeOffset()
		require.NoError(f, err)
		require.EqualValues(f, -1, left.Offset)
	})
}

func TestTheProbeDoesNotBlameTheBrokersForAnotherProbe(t *testing.T) {
	withJobFixture(t, 1, func(f *jobFixture) {
		f.Start(false).Own()
		other := f.Client(kgo.TransactionalID(format.ProbeTransactionalID(f.Prefix)))

		var isOpen atomic.Bool
		editRequests(f, func(r *kmsg.TxnOffsetCommitRequest) { isOpen.Store(isProbe(r.TransactionalID)) })
		editRequests(f, func(*kmsg.OffsetFetchRequest) {
			if isOpen.Swap(false) {
				f.cluster.SleepControl(func() { _, _, _ = other.ProducerID(f.Ctx) })
			}
		})
		require.Contains(f, f.probeService(exitIncomplete), "another probe may have aborted it")
	})
}

func TestTheProbeChecksAJob(t *testing.T) {
	withJobFixture(t, 1, func(f *jobFixture) {
		job := chainJob(stream.Source[string]{})
		description, err := job.Describe()
		require.NoError(f, err)
		stop := f.start(job)

		line := "doctor --probe --job " + description.Job
		require.Len(f, regexp.MustCompile(`ok    step \S+ fence, `).FindAllString(f.call(exitOK, line), -1), 4)

		stop()
		require.Contains(f, f.call(exitIncomplete, line), "cannot check an old generation")

		editRequests(f, func(r *kmsg.OffsetFetchRequest) { r.RequireStable = false })
		require.Regexp(f, `FAIL  step \S+ fence, stable offsets`, f.call(exitProblem, line))
	})
}

func TestTheProbeNeedsOnlyTheRightsOfTheService(t *testing.T) {
	user := func(name string, onIDs kmsg.ACLOperation) kfake.Opt {
		allow := func(resource kmsg.ACLResourceType, prefix string, operation kmsg.ACLOperation) kfake.ACL {
			return kfake.ACL{Resource: resource, Name: prefix, Pattern: kmsg.ACLResourcePatternTypePrefixed, Operation: operation, Allow: true}
		}
		return kfake.User("PLAIN", name, "secret",
			allow(kmsg.ACLResourceTypeGroup, "g", kmsg.ACLOperationRead),
			allow(kmsg.ACLResourceTypeTopic, "orders", kmsg.ACLOperationRead),
			allow(kmsg.ACLResourceTypeTopic, "state", kmsg.ACLOperationRead),
			allow(kmsg.ACLResourceTypeTopic, "state", kmsg.ACLOperationWrite),
			allow(kmsg.ACLResourceTypeTopic, "state", kmsg.ACLOperationDescribeConfigs),
			allow(kmsg.ACLResourceTypeTransactionalId, "p-snapshot-", onIDs))
	}
	b := newFixture(t, kfake.EnableSASL(), kfake.EnableACLs(), user("service", kmsg.ACLOperationWrite), user("reader", kmsg.ACLOperationDescribe))
	t.Setenv(connection.PasswordEnv, "secret")

	text, _ := b.call(exitIncomplete, serviceArgs("doctor", "--probe", "--prefix", "p", "--sasl", "plain", "--sasl-user", "service")...)
	require.Contains(t, text, "ok    fence, producer epoch")
	text, _ = b.call(exitProblem, serviceArgs("doctor", "--probe", "--prefix", "p", "--sasl", "plain", "--sasl-user", "reader")...)
	require.Regexp(t, `FAIL  fence: .*p-snapshot-probe.*Allow Write`, text)
}
