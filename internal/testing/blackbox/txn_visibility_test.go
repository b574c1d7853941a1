package blackbox

import (
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/sasl/plain"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/kafka/diagnose"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

// These tests diagnose another producer's transaction that ACLs may hide from the client.

// withAuthorizer runs test in virtual time, on a cluster with an authorizer. Env.Admin is a superuser, and
// the user "service" has the ACLs that the manual requires.
func withAuthorizer(t *testing.T, test func(w *kit.Env, c *kfake.Cluster)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		b, c := kit.Virtual(t, kfake.EnableSASL(), kfake.EnableACLs(),
			kfake.Superuser("PLAIN", "admin", "admin"), kfake.User("PLAIN", "service", "service"))
		b.Opts = append(b.Opts, kgo.SASL(plain.Auth{User: "admin", Pass: "admin"}.AsMechanism()))
		w := kit.NewEnv(t, b, 1)
		allow(w, kadm.NewACLs().Topics(w.Input), kadm.ACLPatternLiteral, kadm.OpRead, kadm.OpDescribe)
		allow(w, kadm.NewACLs().Topics(w.State), kadm.ACLPatternLiteral, kadm.OpRead, kadm.OpWrite, kadm.OpDescribe, kadm.OpDescribeConfigs)
		allow(w, kadm.NewACLs().Groups(w.Group), kadm.ACLPatternLiteral, kadm.OpRead)
		allow(w, kadm.NewACLs().TransactionalIDs(w.Prefix+"-snapshot-"), kadm.ACLPatternPrefixed, kadm.OpWrite, kadm.OpDescribe)
		test(w, c)
	})
}

func allow(w *kit.Env, b *kadm.ACLBuilder, pattern kadm.ACLPattern, ops ...kadm.ACLOperation) {
	w.Helper()
	createACLs(w, b.Allow("User:service").AllowHosts("*"), pattern, ops...)
}

func deny(w *kit.Env, b *kadm.ACLBuilder, pattern kadm.ACLPattern, ops ...kadm.ACLOperation) {
	w.Helper()
	createACLs(w, b.Deny("User:service").DenyHosts("*"), pattern, ops...)
}

func createACLs(w *kit.Env, b *kadm.ACLBuilder, pattern kadm.ACLPattern, ops ...kadm.ACLOperation) {
	w.Helper()
	made, err := kadm.NewClient(w.Admin).CreateACLs(w.Ctx, b.ResourcePatternType(pattern).Operations(ops...))
	require.NoError(w, err)
	for _, acl := range made {
		require.NoError(w, acl.Err)
	}
}

// asService makes later clients and members authenticate as the user "service".
func asService(w *kit.Env) {
	w.Opts = append(slices.Clone(w.Opts[:1]), kgo.SASL(plain.Auth{User: "service", Pass: "service"}.AsMechanism()))
}

// requireNoAbortAdvice checks that a text neither calls a transaction hanging nor advises aborting it.
func requireNoAbortAdvice(w *kit.Env, text string) {
	w.Helper()
	text = strings.NewReplacer("find-hanging", "", "Do not abort it", "", "looks like a hanging one", "", "reports a hanging transaction", "").Replace(text)
	for _, phrase := range []string{"hanging", "hangs", " abort ", "forceterminate"} {
		require.NotContains(w, strings.ToLower(text), phrase)
	}
}

// A service that is blocked by a transaction hidden by ACLs does not advise aborting it, in its log or its
// error.
func TestAServiceDoesNotAdviseAbortingAHiddenTransaction(t *testing.T) {
	withAuthorizer(t, func(w *kit.Env, _ *kfake.Cluster) {
		w.Put("a", "1")
		f := w.Foreign("migration")
		f.Begin("held", "1")
		asService(w)
		logs := w.LogRecorder()
		err := w.Start(false, persistence.Logger(logs.Logger()), persistence.RecoveryStallTimeout(10*time.Second)).Wait()
		var stalled *persistence.RecoveryStalledError
		require.ErrorAs(w, err, &stalled)
		d := stalled.Diagnosis
		require.Equal(w, persistence.TransactionOpen, d.Condition)
		require.False(w, d.Transactions[0].Hanging)
		require.Len(w, d.Commands, 2)
		require.Contains(w, d.Commands[0], " --command-config FILE list")
		require.Contains(w, d.Commands[1], " --command-config FILE find-hanging --topic "+w.State+" --partition 0")
		require.NotEmpty(w, d.Notes)
		requireNoAbortAdvice(w, err.Error())
		logs.Await("level=WARN", `condition="transaction open"`)
		require.False(w, logs.Has("transaction hanging"))

		f.End(kgo.TryCommit)
		w.Start(false).Own() // the transaction's record is committed, not aborted
		require.Contains(w, values(w, w.State, 0), "1")
	})
}

// An unlisted transaction is reported as hanging only if the client could list every live transaction.
func TestOnlyAClientThatSeesEveryTransactionReportsOneAsHanging(t *testing.T) {
	everything := func(w *kit.Env) {
		allow(w, kadm.NewACLs().Clusters(), kadm.ACLPatternLiteral, kadm.OpDescribe)
		allow(w, kadm.NewACLs().Topics("__transaction_state"), kadm.ACLPatternLiteral, kadm.OpDescribe)
		allow(w, kadm.NewACLs().TransactionalIDs("*"), kadm.ACLPatternLiteral, kadm.OpDescribe)
	}
	for name, c := range map[string]struct {
		grant  func(w *kit.Env)
		breaks func(w *kit.Env, c *kfake.Cluster)
		want   persistence.Condition
		note   string
	}{
		"it may describe every transactional id": {grant: everything, want: persistence.TransactionHanging},
		"it may not describe the cluster, and so not see the ACLs": {want: persistence.TransactionOpen, note: "CLUSTER_AUTHORIZATION_FAILED", grant: func(w *kit.Env) {
			allow(w, kadm.NewACLs().TransactionalIDs("*"), kadm.ACLPatternLiteral, kadm.OpDescribe)
			allow(w, kadm.NewACLs().Topics("__transaction_state"), kadm.ACLPatternLiteral, kadm.OpDescribe)
		}},
		"it may describe only its own": {want: persistence.TransactionOpen, note: "cannot describe every transactional ID", grant: func(w *kit.Env) {
			allow(w, kadm.NewACLs().Clusters(), kadm.ACLPatternLiteral, kadm.OpDescribe)
			allow(w, kadm.NewACLs().Topics("__transaction_state"), kadm.ACLPatternLiteral, kadm.OpDescribe)
		}},
		"it may not describe one": {want: persistence.TransactionOpen, note: "cannot describe every transactional ID", grant: func(w *kit.Env) {
			everything(w)
			deny(w, kadm.NewACLs().TransactionalIDs("secret"), kadm.ACLPatternLiteral, kadm.OpDescribe)
		}},
		"it may not describe IDs with a prefix": {want: persistence.TransactionOpen, note: "cannot describe every transactional ID", grant: func(w *kit.Env) {
			everything(w)
			deny(w, kadm.NewACLs().TransactionalIDs("secret-"), kadm.ACLPatternPrefixed, kadm.OpDescribe)
		}},
		"a partition of the transaction log has no leader": {want: persistence.TransactionOpen, note: "partition 1 of topic __transaction_state has no leader", grant: everything,
			breaks: func(_ *kit.Env, c *kfake.Cluster) { setCoordinators(c, []int32{0}, []int32{-1}) }},
		"a coordinator changes during the lookup": {want: persistence.TransactionOpen, note: "the transaction coordinators changed during the lookup", grant: everything,
			breaks: func(_ *kit.Env, c *kfake.Cluster) { setCoordinators(c, []int32{0, 0}, []int32{1, 2}) }},
		"each coordinator stays": {want: persistence.TransactionHanging, grant: everything,
			breaks: func(_ *kit.Env, c *kfake.Cluster) { setCoordinators(c, []int32{0}, []int32{1}) }},
		"one broker has no authorizer": {want: persistence.TransactionOpen, note: "some brokers have an authorizer, and some have none", grant: everything,
			breaks: func(_ *kit.Env, c *kfake.Cluster) { noAuthorizer(c, 1) }},
		"no broker has an authorizer": {want: persistence.TransactionHanging, grant: everything,
			breaks: func(_ *kit.Env, c *kfake.Cluster) { noAuthorizer(c, 0, 1, 2) }},
	} {
		t.Run(name, func(t *testing.T) {
			withAuthorizer(t, func(w *kit.Env, cluster *kfake.Cluster) {
				c.grant(w)
				w.Put("a", "1")
				w.Foreign("holds").Begin("held", "1")
				asService(w)
				hideTransactions(cluster)
				if c.breaks != nil {
					c.breaks(w, cluster)
				}
				all, err := diagnose.Topic(w.Ctx, w.Client(), w.State)
				require.NoError(w, err)
				d := all[0]
				require.Equal(w, c.want, d.Condition, "%v", d)
				require.Equal(w, c.want == persistence.TransactionHanging, d.Transactions[0].Hanging)
				if c.note == "" {
					require.Empty(w, d.Notes)
					require.Contains(w, d.Commands[0], " --command-config FILE abort --topic "+w.State)
					return
				}
				requireNoAbortAdvice(w, d.String())
				require.Contains(w, strings.Join(d.Notes, "; "), c.note)
			})
		})
	}
}

// setCoordinators overrides the metadata of __transaction_state. Each argument lists one partition's
// leaders in successive responses, and the last leader is repeated.
func setCoordinators(c *kfake.Cluster, leaders ...[]int32) {
	asked := 0
	intercept(c, func(r *kmsg.MetadataRequest) (kmsg.Response, bool) {
		if len(r.Topics) != 1 || r.Topics[0].Topic == nil || *r.Topics[0].Topic != "__transaction_state" {
			return nil, false
		}
		resp := r.ResponseKind().(*kmsg.MetadataResponse)
		rt := kmsg.NewMetadataResponseTopic()
		rt.Topic = r.Topics[0].Topic
		for id, of := range leaders {
			rp := kmsg.NewMetadataResponseTopicPartition()
			rp.Partition, rp.Leader = int32(id), of[min(asked, len(of)-1)]
			rt.Partitions = append(rt.Partitions, rp)
		}
		asked++
		resp.Topics = append(resp.Topics, rt)
		return resp, true
	})
}

// noAuthorizer makes the given brokers respond as if they had no authorizer.
func noAuthorizer(c *kfake.Cluster, nodes ...int32) {
	intercept(c, func(r *kmsg.DescribeACLsRequest) (kmsg.Response, bool) {
		resp := r.ResponseKind().(*kmsg.DescribeACLsResponse)
		resp.ErrorCode = kerr.SecurityDisabled.Code
		return resp, slices.Contains(nodes, c.CurrentNode())
	})
}
