package main

import (
	"regexp"
	"slices"
	"strings"

	"github.com/kafkafence/persistence/benchmarks/internal/result"
)

// row selects one comparison: the one with the best matching peer.
type row struct {
	step   string // its ID
	suffix string // of the case's name, if the step has several figures
	detail string // follows the workload in the title
	peers  string // a regular expression; empty matches all
}

const (
	java          = "^kafka-"
	kafkaStreams  = "^kafka-streams"
	plainProducer = "^plain$"
)

// groups are the page's tables of comparisons with other clients, by name.
var groups = map[string][]row{
	"loops": {
		{step: "local/loop-50B"}, {step: "2ms/loop-50B"}, {step: "10ms/loop-50B"},
		{step: "local/loop-10KiB"}, {step: "10ms/loop-10KiB"},
		{step: "local/fold"}, {step: "10ms/fold"},
		{step: "local/tumbling-count"},
	},
	"nexmark": {
		{step: "local/nexmark-q3"}, {step: "local/nexmark-q5"}, {step: "local/nexmark-q7"},
		{step: "local/nexmark-q8"}, {step: "local/nexmark-q9"}, {step: "local/nexmark-q11"},
	},
	"postgres": {{step: "local/postgres-sink"}, {step: "local/postgres-relay"}},
	"latency": {
		{"local/latency", "-p50", "median", java}, {"local/latency", "-p99", "p99", java},
		{"10ms/latency", "-p50", "median", java}, {"10ms/latency", "-p99", "p99", java},
	},
	"writes": {
		{step: "local/sequential", peers: plainProducer}, {step: "local/concurrent", peers: plainProducer}, {step: "local/burst", peers: plainProducer},
		{step: "10ms/200-partitions"}, {step: "6-nodes-10ms/200-partitions"},
		{step: "local/commit-order", peers: java},
	},
	"recovery": {{step: "local/recovery"}, {step: "10ms/recovery"}},
	"disk": {
		{step: "local/disk-fold", peers: kafkaStreams}, {step: "local/disk-cold", peers: kafkaStreams},
		{"local/disk-restart", "-restore", "first restore", kafkaStreams},
		{"local/disk-restart", "-after-stop", "restart after a graceful stop", kafkaStreams},
		{"local/disk-restart", "-after-sigkill", "restart after SIGKILL", kafkaStreams},
		{"local/disk-restart", "-peak-memory", "peak resident memory", kafkaStreams},
	},
}

// summaryRows are the README's figures.
var summaryRows = []row{
	{step: "local/fold"}, {step: "local/loop-50B"}, {step: "10ms/loop-50B"},
	{"local/latency", "-p50", "median", java}, {step: "10ms/200-partitions"}, {step: "local/recovery"},
	{step: "local/postgres-sink"}, {step: "local/postgres-relay"},
}

// programSteps measure the programs of the README.
var programSteps = []string{"local/readme", "10ms/readme"}

// suffixes mark the secondary figures of a case. A row without a suffix excludes them.
var suffixes = []string{"-p50", "-p99", "-fold", "-restore", "-after-stop", "-after-sigkill", "-peak-memory", "-submit", "-write-lanes", "-write",
	"-cpu", "-geometric-mean"}

// comparison returns the row's result, if the run has one.
func (r *report) comparison(of row) (best result.Compared, found bool) {
	peers := regexp.MustCompile(of.peers)
	for _, c := range r.Find(of.step).Compared {
		suffix := ""
		if i := slices.IndexFunc(suffixes, func(s string) bool { return strings.HasSuffix(c.Case, s) }); i >= 0 {
			suffix = suffixes[i]
		}
		// A case without peers compares this library with itself.
		if suffix == of.suffix && c.Peer != "ours" && peers.MatchString(c.Peer) && (!found || c.Ratio < best.Ratio) {
			best, found = c, true
		}
	}
	return best, found
}

var networkNames = map[string]string{"2ms": "2 ms", "10ms": "10 ms", "6-nodes-10ms": "six brokers, 10 ms"}

// title describes a row's workload and, unless it is the local one, its network.
func (r *report) title(of row) string {
	o := r.Find(of.step)
	title := o.Workload
	if title == "" {
		title = "`" + of.step + "`"
	}
	if of.detail != "" {
		title += ", " + of.detail
	}
	if name, ok := networkNames[o.Network]; ok {
		title += " (" + name + " round trip)"
	}
	return title + r.mark(of.step)
}

// peerName is the name that the page uses. Its method section explains the settings.
func peerName(peer string) string {
	switch {
	case strings.HasPrefix(peer, "kafka-streams"):
		return "Kafka Streams"
	case strings.HasPrefix(peer, "kafka-clients"):
		return "Java client"
	case strings.HasPrefix(peer, "kgo-loop"):
		return "franz-go consumer"
	case peer == "plain":
		return "plain producer"
	}
	return peer
}
