package main

import (
	"context"
	"slices"
	"strconv"
	"strings"
	"time"
)

// outputTopics returns the service's output topics, including its dead-letter topic.
func (e *exam) written() []string {
	if e.deadLetters == "" || slices.Contains(e.outputs, e.deadLetters) {
		return e.outputs
	}
	return append(slices.Clip(e.outputs), e.deadLetters)
}

// checkOutputTopics checks that the output topics exist and are replicated. The service itself would
// notice a missing one only on its first write to it.
func (e *exam) outputTopics(ctx context.Context) {
	for _, topic := range e.written() {
		of := "topic " + topic
		t, err := e.topic(ctx, topic)
		if err != nil {
			e.tell(of, fail, "Create it, or allow Describe on it", "%v", err)
			continue
		}
		settings, err := e.topicSettings(ctx, topic)
		if err != nil {
			e.tell(of, warn, "Allow DescribeConfigs on it, to have its settings checked", "%d partitions; cannot check its configuration: %v", len(t.Partitions), err)
			continue
		}
		replicas := t.Partitions.NumReplicas()
		e.judge(of, replicas >= 3 && settings["min.insync.replicas"] != "1", warn, "Three replicas with min.insync.replicas=2 survive the loss of one broker while another is being restarted",
			"%d partitions, %d replicas, min.insync.replicas %s", len(t.Partitions), replicas, orDash(settings["min.insync.replicas"]))
		if topic == e.deadLetters {
			e.letterSettings(ctx, settings)
		}
	}
}

// checkDeadLetterConfig checks that compaction, retention and the size limit of the dead-letter
// topic do not lose dead letters.
func (e *exam) letterSettings(ctx context.Context, settings map[string]string) {
	policy := settings["cleanup.policy"]
	e.judge("dead letters' cleanup.policy", !strings.Contains(policy, "compact"), fail, "A compacted topic keeps only the latest dead letter of each key and rejects records without a key: set cleanup.policy=delete", "%s", policy)
	if ms, err := strconv.ParseInt(settings["retention.ms"], 10, 64); err == nil && ms >= 0 {
		kept := time.Duration(ms) * time.Millisecond
		e.judge("dead letters' retention.ms", kept >= 7*24*time.Hour, warn, "Retain them for at least 7 days, to leave time for a redrive", "dead letters are deleted after %v", kept)
	}
	input, err := e.topicSettings(ctx, e.input)
	if err != nil {
		return
	}
	most, _ := strconv.Atoi(settings["max.message.bytes"])
	events, _ := strconv.Atoi(input["max.message.bytes"])
	e.judge("dead letters' max.message.bytes", most >= events, warn, "An oversized dead letter only references its input record, which retention may delete: use at least the input's limit", "%d, and the input has %d", most, events)
}
