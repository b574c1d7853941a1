package kit

import (
	"errors"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
)

// Settle waits until the snapshot topic has no open transactions. It is needed after a commit or
// abort, because brokers respond to EndTxn before they write the markers.
func (w *Env) Settle() {
	w.Helper()
	w.Eventually("the transactions' markers are written", func() bool {
		for id := range w.Partitions {
			if w.Stable(w.State, id) != w.End(w.State, id) {
				return false
			}
		}
		return true
	})
}

// DeleteRecords advances a partition's log start offset.
func (w *Env) DeleteRecords(topic string, partition int32, to int64) {
	w.Helper()
	require.NoError(w, w.TryDeleteRecords(topic, partition, to))
	if topic == w.State {
		w.Eventually("cleanup.policy is restored", func() bool { return w.Setting(topic, "cleanup.policy") == "compact" })
	}
}

// TryDeleteRecords is like DeleteRecords, but returns errors. Brokers reject the request for
// compact-only topics, so it temporarily adds "delete" to the snapshot topic's cleanup.policy.
func (w *Env) TryDeleteRecords(topic string, partition int32, to int64) error {
	var at kadm.Offsets
	at.AddOffset(topic, partition, to, -1)
	adm := kadm.NewClient(w.Admin)
	set := func(policy string) error {
		_, err := adm.AlterTopicConfigs(w.Ctx, []kadm.AlterConfig{{Name: "cleanup.policy", Value: &policy}}, topic)
		return err
	}
	if topic == w.State {
		if err := set("compact,delete"); err != nil {
			return err
		}
	}
	for {
		rs, err := adm.DeleteRecords(w.Ctx, at)
		if err == nil {
			err = rs.Error()
		}
		switch {
		case errors.Is(err, kerr.PolicyViolation), // the new cleanup.policy is not in effect yet
			errors.Is(err, kerr.RequestTimedOut): // a replica has not applied the deletion yet
			time.Sleep(2 * time.Millisecond)
		case err != nil || topic != w.State:
			return err
		default:
			return set("compact")
		}
	}
}

// Recreate deletes a topic and recreates it as an empty compacted topic.
func (w *Env) Recreate(topic string) {
	w.Helper()
	w.Admin.PurgeTopicsFromProducing(topic) // drop the client's state for the old topic
	adm := kadm.NewClient(w.Admin)
	_, err := adm.DeleteTopic(w.Ctx, topic)
	require.NoError(w, err)
	compact := "compact"
	w.Eventually("the topic is recreated", func() bool {
		_, err := adm.CreateTopic(w.Ctx, w.Partitions, -1, map[string]*string{"cleanup.policy": &compact}, topic)
		return err == nil
	})
	// A broker keeps serving the old topic until it receives the new metadata.
	w.Eventually("topic "+topic+" has leaders, and is empty", func() bool {
		offsets, err := adm.ListEndOffsets(w.Ctx, topic)
		if err != nil || offsets.Error() != nil || len(offsets[topic]) != int(w.Partitions) {
			return false
		}
		for _, end := range offsets[topic] {
			if end.Offset > 0 {
				return false
			}
		}
		return true
	})
}

// DeleteGroup removes the group with its offsets, once all members have left.
func (w *Env) DeleteGroup() {
	w.Helper()
	w.Eventually("the group is deleted", func() bool {
		_, err := kadm.NewClient(w.Admin).DeleteGroup(w.Ctx, w.Group)
		return err == nil || errors.Is(err, kerr.GroupIDNotFound)
	})
}

// SetOffset commits an input offset from outside the group, like kafka-consumer-groups
// --reset-offsets. It retries until the group is empty.
func (w *Env) SetOffset(partition int32, offset int64) {
	w.Helper()
	var at kadm.Offsets
	at.AddOffset(w.Input, partition, offset, -1)
	w.Eventually("the group has no members", func() bool {
		return kadm.NewClient(w.Admin).CommitAllOffsets(w.Ctx, w.Group, at) == nil
	})
}

// Exists reports whether a topic exists.
func (w *Env) Exists(topic string) bool {
	w.Helper()
	details, err := kadm.NewClient(w.Admin).ListTopics(w.Ctx, topic)
	require.NoError(w, err)
	return details.Has(topic)
}

// PartitionsOf returns a topic's partition count.
func (w *Env) PartitionsOf(topic string) int {
	w.Helper()
	details, err := kadm.NewClient(w.Admin).ListTopics(w.Ctx, topic)
	require.NoError(w, err)
	return len(details[topic].Partitions)
}

// Setting returns the value of a topic config, or "" if there is none.
func (w *Env) Setting(topic, name string) string {
	w.Helper()
	rcs, err := kadm.NewClient(w.Admin).DescribeTopicConfigs(w.Ctx, topic)
	require.NoError(w, err)
	rc, err := rcs.On(topic, nil)
	require.NoError(w, err)
	for _, c := range rc.Configs {
		if c.Key == name {
			return c.MaybeValue()
		}
	}
	return ""
}

// Grow adds partitions and waits until they have leaders.
func (w *Env) Grow(topic string, by int) {
	w.Helper()
	want := w.PartitionsOf(topic) + by
	adm := kadm.NewClient(w.Admin)
	rs, err := adm.CreatePartitions(w.Ctx, by, topic)
	require.NoError(w, err)
	require.NoError(w, rs.Error())
	w.Eventually("the new partitions have leaders", func() bool {
		offsets, err := adm.ListEndOffsets(w.Ctx, topic)
		return err == nil && offsets.Error() == nil && len(offsets[topic]) == want
	})
}
