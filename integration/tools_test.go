package integration

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/integration/kafkatest"
	"github.com/kafkafence/persistence/internal/kafka/diagnose"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

// These tests run the commands of a diagnosis exactly as printed, with Apache Kafka's own tools.

// toolClasses are the programs behind Kafka's scripts.
var toolClasses = map[string]string{
	"kafka-transactions.sh":     "org.apache.kafka.tools.TransactionsCommand",
	"kafka-topics.sh":           "org.apache.kafka.tools.TopicCommand",
	"kafka-configs.sh":          "org.apache.kafka.tools.ConfigCommand",
	"kafka-consumer-groups.sh":  "org.apache.kafka.tools.consumer.group.ConsumerGroupCommand",
	"kafka-get-offsets.sh":      "org.apache.kafka.tools.GetOffsetShell",
	"kafka-console-consumer.sh": "org.apache.kafka.tools.consumer.ConsoleConsumer",
}

// shell returns a function that runs a command line with Kafka's tools in the PATH, and returns its
// output.
func shell(w *kit.Env) func(command string) string {
	w.Helper()
	for _, program := range []string{"java", "mvn"} {
		if _, err := exec.LookPath(program); err != nil {
			w.Skipf("Kafka's own tools need Java 25 and Maven: %v", err)
		}
	}
	jars, err := kafkatest.Jars(w.Ctx, kafkatest.DefaultVersion, w.Logf)
	require.NoError(w, err)
	dir := w.TempDir()
	for name, class := range toolClasses {
		script := fmt.Sprintf("#!/bin/sh\nexec java -XX:TieredStopAtLevel=1 -XX:+UseSerialGC -cp '%s/*' %s \"$@\"\n", jars, class)
		require.NoError(w, os.WriteFile(filepath.Join(dir, name), []byte(script), 0o755))
	}
	return func(command string) string {
		w.Helper()
		cmd := exec.CommandContext(w.Ctx, "sh", "-c", command)
		cmd.Env = append(os.Environ(), "PATH="+dir+":"+os.Getenv("PATH"))
		out, err := cmd.CombinedOutput()
		require.NoError(w, err, "%s\n%s", command, out)
		return string(out)
	}
}

// diagnoseAll logs and returns the diagnosis of each snapshot partition.
func diagnoseAll(w *kit.Env) []persistence.Diagnosis {
	w.Helper()
	all, err := diagnose.Topic(w.Ctx, w.Admin, w.State)
	require.NoError(w, err)
	for _, d := range all {
		w.Log(d)
	}
	return all
}

// A client must assume that a transaction hidden by ACLs is alive. Once it may describe all transactions,
// The diagnosis identifies the live one and reports the other as hanging.
func TestATransactionHiddenByACLsIsNotReportedAsHanging(t *testing.T) {
	tier.Nightly(t)
	t.Parallel()
	c := kafkatest.Start(t, kafkatest.BrokerConfig("authorizer.class.name", "org.apache.kafka.metadata.authorizer.StandardAuthorizer"),
		kafkatest.BrokerConfig("allow.everyone.if.no.acl.found", "true"), kafkatest.BrokerConfig("transaction.partition.verification.enable", "false"))
	w := kit.NewEnv(t, kit.Backend{Brokers: c.Brokers(), TransactionVersion: 2}, 2)
	run := shell(w)
	const unknownProducer = 1 << 40
	appendLate(w, 1, "late", unknownProducer, 0)
	alive := w.Foreign("it's $(alive)")
	alive.Begin("held", "1")

	// An ACL for another user hides the transaction from all other users.
	adm := kadm.NewClient(w.Admin)
	acls := kadm.NewACLs().TransactionalIDs(alive.ID).ResourcePatternType(kadm.ACLPatternLiteral).Operations(kadm.OpAll).Allow("User:somebody").AllowHosts("*")
	made, err := adm.CreateACLs(w.Ctx, acls)
	require.NoError(t, err)
	require.NoError(t, made[0].Err)
	w.Eventually("the ACL is in force", func() bool {
		_, err := adm.DescribeTransactions(w.Ctx, alive.ID)
		return err != nil
	})
	for id, d := range diagnoseAll(w) {
		require.Equal(t, persistence.TransactionOpen, d.Condition)
		require.False(t, d.Transactions[0].Hanging)
		require.Empty(t, d.Transactions[0].TransactionalID)
		require.Contains(t, d.Notes[0], "cannot describe every transactional ID")
		require.Len(t, d.Commands, 2)
		require.NotContains(t, run(d.Commands[0]), alive.ID, "the transaction is hidden from Kafka's tool too")
		require.Contains(t, run(d.Commands[1]), "StartOffset", id)
	}

	_, err = adm.DeleteACLs(w.Ctx, acls)
	require.NoError(t, err)
	w.Eventually("the ACL is gone", func() bool {
		_, err := adm.DescribeTransactions(w.Ctx, alive.ID)
		return err == nil
	})
	all := diagnoseAll(w)
	require.Equal(t, persistence.TransactionOpen, all[0].Condition)
	require.Equal(t, alive.ID, all[0].Transactions[0].TransactionalID)
	require.Equal(t, persistence.TransactionHanging, all[1].Condition)
	require.EqualValues(t, unknownProducer, all[1].Transactions[0].ProducerID)

	for _, d := range all {
		run(d.Commands[0])
	}
	w.Settle()
	for _, d := range diagnoseAll(w) {
		require.Equal(t, persistence.Readable, d.Condition)
	}
	require.Error(t, alive.EndTransaction(w.Ctx, kgo.TryCommit), "its producer was fenced, as the advice says")
}

// createOnReplicas creates a topic with one partition for each list of replicas.
func createOnReplicas(w *kit.Env, name string, configs map[string]string, replicas ...[]int32) {
	w.Helper()
	topic := kmsg.CreateTopicsRequestTopic{Topic: name, NumPartitions: -1, ReplicationFactor: -1}
	for partition, brokers := range replicas {
		assignment := kmsg.CreateTopicsRequestTopicReplicaAssignment{Partition: int32(partition), Replicas: brokers}
		topic.ReplicaAssignment = append(topic.ReplicaAssignment, assignment)
	}
	for key, value := range configs {
		topic.Configs = append(topic.Configs, kmsg.CreateTopicsRequestTopicConfig{Name: key, Value: &value})
	}

	request := kmsg.NewPtrCreateTopicsRequest()
	request.Topics = append(request.Topics, topic)
	response, err := request.RequestWith(w.Ctx, w.Admin)
	require.NoError(w, err)
	require.NoError(w, kerr.ErrorForCode(response.Topics[0].ErrorCode))
}
