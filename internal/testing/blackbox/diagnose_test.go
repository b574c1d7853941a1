package blackbox

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/kafka/diagnose"
	"github.com/kafkafence/persistence/internal/state/reconcile/inspect"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/scenario"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

// These tests diagnose faults that only an in-process cluster can inject: missing and unusual responses.

// intercept passes every request of type R to a function. If the function returns false, the cluster
// handles the request.
func intercept[R kmsg.Request](c *kfake.Cluster, with func(R) (resp kmsg.Response, ok bool)) {
	var r R
	c.ControlKey(r.Key(), func(kreq kmsg.Request) (kmsg.Response, error, bool) {
		c.KeepControl()
		resp, ok := with(kreq.(R))
		return resp, nil, ok
	})
}

// dropRequests makes a broker ignore requests with the given API keys.
func dropRequests(c *kfake.Cluster, node int32, keys ...kmsg.Key) {
	for _, k := range keys {
		c.ControlKey(k.Int16(), func(kmsg.Request) (kmsg.Response, error, bool) {
			c.KeepControl()
			return nil, nil, c.CurrentNode() == node
		})
	}
}

// hideTransactions makes ListTransactions return no transactions.
func hideTransactions(c *kfake.Cluster) {
	intercept(c, func(r *kmsg.ListTransactionsRequest) (kmsg.Response, bool) { return r.ResponseKind(), true })
}

// leaderless makes the metadata report that snapshot partition 0 has no leader.
func leaderless(w *kit.Env, c *kfake.Cluster) {
	id := c.TopicInfo(w.State).TopicID
	intercept(c, func(r *kmsg.MetadataRequest) (kmsg.Response, bool) {
		if len(r.Topics) != 1 || r.Topics[0].Topic == nil || *r.Topics[0].Topic != w.State {
			return nil, false
		}
		resp := r.ResponseKind().(*kmsg.MetadataResponse)
		rt := kmsg.NewMetadataResponseTopic()
		rt.Topic, rt.TopicID = &w.State, id
		rp := kmsg.NewMetadataResponseTopicPartition()
		rp.ErrorCode, rp.Leader, rp.LeaderEpoch, rp.Replicas = kerr.LeaderNotAvailable.Code, -1, 7, []int32{0, 2}
		rt.Partitions = append(rt.Partitions, rp)
		resp.Topics = append(resp.Topics, rt)
		return resp, true
	})
}

func TestRecoveryNamesATransactionThatNoCoordinatorKnows(t *testing.T) {
	tier.Long(t)
	w, c := realTimeEnv(t, scenario.HangingPartitions())
	hideTransactions(c)
	scenario.HangingEndings(scenario.On(w), func(partition int32) {
		f := w.Foreign(fmt.Sprint("hangs", partition))
		require.NoError(w, f.BeginTransaction())
		require.NoError(w, f.ProduceSync(w.Ctx, &kgo.Record{Topic: w.State, Partition: partition, Key: []byte("held"), Value: []byte("1")}).FirstErr())
	})
}

func TestDiagnoseReportsPartialResults(t *testing.T) {
	everyKey := []kmsg.Key{kmsg.ApiVersions, kmsg.Metadata, kmsg.ListOffsets, kmsg.DescribeProducers, kmsg.ListTransactions, kmsg.DescribeTransactions, kmsg.FindCoordinator}
	for name, c := range map[string]struct {
		open    bool // a transaction, from offset 1 on
		broken  func(w *kit.Env, c *kfake.Cluster)
		want    persistence.Condition
		finding string // in the finding
		notes   []string
		then    func(w *kit.Env, d persistence.Diagnosis)
	}{
		"nothing is wrong": {
			want:    persistence.Readable,
			finding: "the log can be read up to 1",
		},
		"the leader does not respond": {
			broken:  func(w *kit.Env, c *kfake.Cluster) { dropRequests(c, c.LeaderFor(w.State, 0), everyKey...) },
			want:    persistence.LeaderUnreachable,
			finding: "is not responding: ",
		},
		"the leader does not respond to ListOffsets": {
			broken:  func(w *kit.Env, c *kfake.Cluster) { dropRequests(c, c.LeaderFor(w.State, 0), kmsg.ListOffsets) },
			want:    persistence.LeaderUnreachable,
			finding: "is not responding: ",
		},
		"the partition has no leader": {
			broken:  leaderless,
			want:    persistence.LeaderUnreachable,
			finding: "the partition has no leader; its replicas are on brokers [0 2]",
			then: func(w *kit.Env, d persistence.Diagnosis) {
				require.EqualValues(w, -1, d.Leader)
				require.EqualValues(w, 7, d.LeaderEpoch)
				require.Contains(w, d.Commands[0], "--describe --topic "+w.State)
			},
		},
		"the client may not read the log's bounds": {
			broken: func(_ *kit.Env, c *kfake.Cluster) {
				c.Fault(kfake.Fault{Keys: []kmsg.Key{kmsg.ListOffsets}, Err: kerr.TopicAuthorizationFailed, Count: -1})
			},
			want:    persistence.ConditionUnknown,
			finding: "cannot read the log's start and end offsets",
			notes:   []string{"the log's bounds: TOPIC_AUTHORIZATION_FAILED"},
		},
		"the client may not see the producers": {
			open: true,
			broken: func(_ *kit.Env, c *kfake.Cluster) {
				c.Fault(kfake.Fault{Keys: []kmsg.Key{kmsg.DescribeProducers}, Err: kerr.TopicAuthorizationFailed, Count: -1})
			},
			want:    persistence.TransactionOpen,
			finding: "an open transaction holds the last stable offset at 1",
			notes:   []string{"the transactions open on the partition: TOPIC_AUTHORIZATION_FAILED"},
			then: func(w *kit.Env, d persistence.Diagnosis) {
				require.Empty(w, d.Transactions)
				require.Contains(w, d.Commands[0], "describe-producers --topic "+w.State+" --partition 0")
			},
		},
		"the coordinators do not list their transactions": {
			open: true,
			broken: func(_ *kit.Env, c *kfake.Cluster) {
				c.Fault(kfake.Fault{Keys: []kmsg.Key{kmsg.ListTransactions}, Err: kerr.CoordinatorLoadInProgress, TopLevel: true, Count: -1})
			},
			want:    persistence.TransactionOpen,
			finding: "open since offset 1",
			notes:   []string{"the transactional IDs of the open transactions: "},
			then: func(w *kit.Env, d persistence.Diagnosis) {
				require.False(w, d.Transactions[0].Hanging, "a failed lookup does not prove that the transaction hangs")
				require.Empty(w, d.Transactions[0].TransactionalID)
				require.EqualValues(w, -1, d.Transactions[0].Coordinator)
			},
		},
		"the client may not see the transaction": {
			open: true,
			broken: func(_ *kit.Env, c *kfake.Cluster) {
				c.Fault(kfake.Fault{Keys: []kmsg.Key{kmsg.DescribeTransactions}, Err: kerr.TransactionalIDAuthorizationFailed, Count: -1})
			},
			want:    persistence.TransactionOpen,
			finding: "-holds",
			notes:   []string{"the states of the open transactions: TRANSACTIONAL_ID_AUTHORIZATION_FAILED"},
			then:    notDescribed,
		},
		"the coordinator cannot describe the transaction": {
			open: true,
			broken: func(_ *kit.Env, c *kfake.Cluster) {
				c.Fault(kfake.Fault{Keys: []kmsg.Key{kmsg.DescribeTransactions}, Err: kerr.UnknownServerError, Count: -1})
			},
			want:    persistence.TransactionOpen,
			finding: "-holds",
			notes:   []string{"the state of transactional ID ", "-holds: UNKNOWN_SERVER_ERROR"},
			then:    notDescribed,
		},
		"no coordinator knows the transaction": {
			open:    true,
			broken:  func(_ *kit.Env, c *kfake.Cluster) { hideTransactions(c) },
			want:    persistence.TransactionHanging,
			finding: "no coordinator is tracking it",
			then: func(w *kit.Env, d persistence.Diagnosis) {
				require.Contains(w, d.Commands[0], "abort --topic "+w.State+" --partition 0 --start-offset 1")
			},
		},
		"the coordinator has the producer in a transaction without this partition": {
			open: true,
			broken: func(_ *kit.Env, c *kfake.Cluster) {
				intercept(c, func(r *kmsg.DescribeTransactionsRequest) (kmsg.Response, bool) {
					resp := r.ResponseKind().(*kmsg.DescribeTransactionsResponse)
					s := kmsg.NewDescribeTransactionsResponseTransactionState()
					s.TransactionalID, s.State = r.TransactionalIDs[0], "Ongoing"
					resp.TransactionStates = append(resp.TransactionStates, s)
					return resp, true
				})
			},
			want:    persistence.TransactionHanging,
			finding: "-holds",
		},
		"the transaction ends between the requests to the leader and the coordinators": {
			open: true,
			broken: func(w *kit.Env, c *kfake.Cluster) {
				c.ControlKey(kmsg.ListTransactions.Int16(), func(r kmsg.Request) (kmsg.Response, error, bool) {
					c.SleepControl(func() { abortAll(w) })
					return r.ResponseKind(), nil, true
				})
			},
			want:    persistence.Readable,
			finding: "the log can be read up to ",
		},
	} {
		t.Run(name, func(t *testing.T) {
			inVirtualTime(t, 1, func(w *kit.Env, cluster *kfake.Cluster) {
				w.Put("a", "1")
				if c.open {
					w.Foreign("holds").Begin("open", "1")
				}
				if c.broken != nil {
					c.broken(w, cluster)
				}
				began := time.Now()
				all, err := diagnose.Topic(w.Ctx, w.Client(), w.State)
				require.NoError(w, err)
				require.Less(w, time.Since(began), time.Minute)
				require.Len(w, all, 1)
				d := all[0]
				require.Equal(w, c.want, d.Condition, "%v", d)
				require.Contains(w, d.Finding, c.finding)
				if len(c.notes) == 0 {
					require.Empty(w, d.Notes)
				}
				for _, note := range c.notes {
					require.Contains(w, d.String(), note)
				}
				if c.then != nil {
					c.then(w, d)
				}
			})
		})
	}
}

// notDescribed checks that a listed transaction is not reported as hanging merely because it cannot be
// described.
func notDescribed(w *kit.Env, d persistence.Diagnosis) {
	require.False(w, d.Transactions[0].Hanging)
	require.Equal(w, "Ongoing", d.Transactions[0].State)
	require.Zero(w, d.Transactions[0].Expires())
}

// abortAll writes abort markers for all transactions on snapshot partition 0.
func abortAll(w *kit.Env) {
	adm := kadm.NewClient(w.Admin)
	at := make(kadm.TopicsSet)
	at.Add(w.State, 0)
	described, err := adm.DescribeProducers(w.Ctx, at)
	require.NoError(w, err)
	for _, p := range described[w.State].Partitions[0].ActiveProducers {
		_, err := adm.WriteTxnMarkers(w.Ctx, kadm.TxnMarkers{ProducerID: p.ProducerID, ProducerEpoch: p.ProducerEpoch, Topics: at})
		require.NoError(w, err)
	}
}

func TestDiagnoseFailsForATopicThatCannotBeLookedUp(t *testing.T) {
	inVirtualTime(t, 1, func(w *kit.Env, c *kfake.Cluster) {
		c.Fault(kfake.Fault{Keys: []kmsg.Key{kmsg.Metadata}, Topic: w.State, Err: kerr.TopicAuthorizationFailed, Count: -1})
		_, err := diagnose.Topic(w.Ctx, w.Client(), w.State)
		require.ErrorIs(w, err, kerr.TopicAuthorizationFailed)
		require.ErrorContains(w, err, w.State)
	})
}

func TestDiagnoseFailsIfNoBrokerResponds(t *testing.T) {
	inVirtualTime(t, 1, func(w *kit.Env, c *kfake.Cluster) {
		for node := range int32(3) {
			dropRequests(c, node, kmsg.Metadata)
		}
		began := time.Now()
		_, err := diagnose.Topic(w.Ctx, w.Admin, w.State)
		require.ErrorContains(w, err, "diagnosing topic "+w.State+": no broker is reachable: ")
		require.Less(w, time.Since(began), 30*time.Second)
	})
}

// An unresponsive broker delays the diagnosis by one timeout, however many partitions it leads.
func TestDiagnoseChecksPartitionsConcurrently(t *testing.T) {
	inVirtualTime(t, 30, func(w *kit.Env, c *kfake.Cluster) {
		dropRequests(c, 0, kmsg.ListOffsets)
		began := time.Now()
		all, err := diagnose.Topic(w.Ctx, w.Client(), w.State)
		require.NoError(w, err)
		require.Less(w, time.Since(began), 15*time.Second)
		conditions := make(map[persistence.Condition]int)
		for i, d := range all {
			require.EqualValues(w, i, d.Partition)
			conditions[d.Condition]++
		}
		require.Len(w, conditions, 2)
		require.NotZero(w, conditions[persistence.Readable])
		require.NotZero(w, conditions[persistence.LeaderUnreachable])
	})
}

// A diagnosis ends with its context.
func TestDiagnoseEndsWithItsContext(t *testing.T) {
	inVirtualTime(t, 2, func(w *kit.Env, c *kfake.Cluster) {
		for node := range int32(3) {
			dropRequests(c, node, kmsg.ListOffsets)
		}
		ctx, cancel := context.WithTimeout(w.Ctx, 2*time.Second)
		defer cancel()
		began := time.Now()
		_, err := diagnose.Topic(ctx, w.Client(), w.State)
		require.ErrorIs(w, err, context.DeadlineExceeded)
		require.Less(w, time.Since(began), 3*time.Second)
	})
}

func TestAnInspectionEndsAtItsStallTimeout(t *testing.T) {
	inVirtualTime(t, 1, func(w *kit.Env, _ *kfake.Cluster) {
		w.Seed()
		w.Foreign("open").Begin("k", "1")
		began := time.Now()
		_, err := inspect.Service{Client: w.Admin, Group: w.Group, Input: w.Input, Snapshots: w.State, StallTimeout: 5 * time.Second}.Inspect(w.Ctx)
		require.ErrorContains(w, err, "(transaction open)\nan open transaction holds the last stable offset")
		require.InDelta(w, 5, time.Since(began).Seconds(), 1)
	})
}
