package main

import (
	"regexp"
	"slices"
	"strings"

	"github.com/kafkafence/persistence/benchmarks/internal/result"
)

// row selects the first of a step's comparisons that matches. A case writes its main figure first.
type row struct {
	step   string // its ID
	suffix string // of the case's name, if the step has several figures
	detail string // follows the workload in the title
	peers  string // a regular expression; empty matches all
}

// A case lists the Kafka Streams with the default commit interval first, so kafkaStreams selects that.
const (
	kafkaStreams      = "^kafka-streams"
	slowCommits       = ", commits every second"
	processAtomically = "^ProcessAtomically$"
	readmeFold        = "fold$"
	otherPeers        = kafkaStreams + "|^plain$" // leaves out other revisions of this library
)

func rows(peers string, steps ...string) (all []row) {
	for _, step := range steps {
		all = append(all, row{step: step, peers: peers})
	}
	return all
}

// peerRows has a row for each of some peers of a step.
func peerRows(step string, peers ...string) (all []row) {
	for _, peer := range peers {
		all = append(all, row{step: step, peers: peer})
	}
	return all
}

var nexmarkRows = rows(kafkaStreams, "local/nexmark-q3", "local/nexmark-q5", "local/nexmark-q7", "local/nexmark-q8", "local/nexmark-q9", "local/nexmark-q11")

// groups are the tables of comparisons of the pages and the README, by name.
var groups = map[string][]row{
	"readme": rows(kafkaStreams, "local/loop-uniform", "local/loop-zipf", "local/loop-json", "local/fold", "local/job-defaults", "local/job-running-total",
		"local/table-foreign-key-join"),
	"summary": rows(kafkaStreams, "local/loop-uniform", "local/loop-zipf", "local/loop-json", "local/fold", "local/disk-fold", "local/job-defaults",
		"local/job-running-total", "local/table-lookup", "local/table-foreign-key-join"),
	"live-summary": rows(kafkaStreams, "local/live-loop-6", "local/live-readme-fold-6", "local/live-running-total-6",
		"local/live-final-count-24", "local/live-twelve-steps-12"),
	"streams": append(rows(kafkaStreams, "local/loop-uniform", "local/loop-zipf",
		"local/loop-pay", "local/loop-json", "local/loop-transfer", "10ms/loop-one-partition",
		"local/fold", "10ms/fold", "10ms/fold-one-partition", "local/disk-fold",
		"local/job-defaults", "local/job-guide", "local/job-running-total",
		"local/job-total-million-keys", "local/job-total-nested-json",
		"local/table-lookup", "local/table-updating-count", "local/table-foreign-key-join", "local/table-changing-join"), nexmarkRows...),
	"postgres": rows("", "local/postgres-relay", "local/postgres-sink"),
	"floor":    rows("^GroupTransactSession", "local/loop-floor"),
	"own":      slices.Concat(peerRows("local/loop-uniform", processAtomically, readmeFold), peerRows("local/loop-zipf", processAtomically, readmeFold)),
	"latency":  {{"local/latency", "-p50", "median", kafkaStreams}, {"local/latency", "-p99", "p99", kafkaStreams}},
	"live": rows(kafkaStreams, "local/live-loop-6",
		"local/live-readme-fold-6", "local/live-readme-fold-24", "local/live-running-total-6", "local/live-running-total-24",
		"local/live-final-count-6", "local/live-final-count-24", "local/live-twelve-steps-12"),
	"footprint":       rows(kafkaStreams, "local/live-loop-6", "local/live-running-total-6", "local/live-running-total-24", "local/live-twelve-steps-12"),
	"many-partitions": rows("^plain$", "10ms/many-partitions"),
	"restart": {
		{"local/disk-restart", "-restore", "first restore", kafkaStreams},
		{"local/disk-restart", "-after-stop", "after a graceful stop", kafkaStreams},
		{"local/disk-restart", "-after-sigkill", "after SIGKILL", kafkaStreams},
	},
}

// withSlowCommits follows each row with one for its peer that commits every second, if the run has one.
func (r *report) withSlowCommits(rows []row) (all []row) {
	for _, of := range rows {
		all = append(all, of)

		of.peers = slowCommits + "$"
		if _, ok := r.comparison(of); ok {
			all = append(all, of)
		}
	}
	return all
}

// comparison returns the row's result, if the run has one.
func (r *report) comparison(of row) (result.Compared, bool) {
	peers := regexp.MustCompile(of.peers)
	for _, c := range r.Find(of.step).Compared {
		// A case without peers compares this library with itself.
		if strings.HasSuffix(c.Case, of.suffix) && c.Peer != "ours" && peers.MatchString(c.Peer) {
			return c, true
		}
	}
	return result.Compared{}, false
}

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
	if o.Network == "10ms" {
		title += ", 10 ms round trip"
	}
	return title
}

// peerName is the name that the pages use. The method section explains the settings.
func peerName(peer string) string {
	switch {
	case strings.HasSuffix(peer, slowCommits):
		return "Kafka Streams, 1 s commits"
	case strings.HasPrefix(peer, "kafka-streams"):
		return "Kafka Streams"
	}
	return peer
}
