package matrix

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
	"time"
)

// mark is where the generated part of the page begins.
const mark = "<!-- make matrix writes what follows -->"

// Page replaces the generated part of a page.
func Page(page string, results []Result, handovers []Handover, took time.Duration) string {
	byHand, _, _ := strings.Cut(page, mark)
	var b strings.Builder
	b.WriteString(byHand + mark + "\n\n")
	writeSummary(&b, results, took)
	writeOutcomes(&b, results)
	writeHandovers(&b, handovers)
	return b.String()
}

func writeSummary(b *strings.Builder, results []Result, took time.Duration) {
	cells := make(map[string]int)
	failed := 0
	for _, r := range results {
		cells[r.Cluster]++
		if r.Failed {
			failed++
		}
	}
	fmt.Fprintf(b, "## What was run\n\n%d cells in %v, of which %d failed:\n\n| cluster | cells |\n|---|---|\n", len(results), took.Round(time.Minute), failed)
	for _, name := range inOrder(results, func(r Result) string { return r.Cluster }) {
		fmt.Fprintf(b, "| %s | %d |\n", name, cells[name])
	}
}

// writeOutcomes has a row for each outcome of a scenario, with where it was seen.
func writeOutcomes(b *strings.Builder, results []Result) {
	b.WriteString("\n## What came of it\n\n" +
		"Fences are counted over a row's cells: those that a partition survived, and those that ended an ownership although its member kept the partition.\n\n" +
		"| scenario | outcome | group protocols | clusters, with transaction.version | cells | fences survived | fatal |\n|---|---|---|---|---|---|---|\n")
	for _, s := range Scenarios() {
		rows := make(map[string][]Result)
		for _, r := range results {
			if r.Scenario != s.Name {
				continue
			}
			outcome := cmp.Or(r.Outcome, "goes on")
			if r.Failed {
				outcome = "**failed**"
			}
			rows[outcome] = append(rows[outcome], r)
		}
		what := fmt.Sprintf("**%s**: %s", s.Name, s.Doc)
		for _, outcome := range byNumber(rows) {
			some := rows[outcome]
			alive, fatal := 0, 0
			for _, r := range some {
				alive, fatal = alive+r.Survived, fatal+r.Fatal
			}
			fmt.Fprintf(b, "| %s | %s | %s | %s | %d | %d | %d |\n", what, outcome, protocolsOf(some), clustersOf(some), len(some), alive, fatal)
			what = ""
		}
	}
}

func byNumber(rows map[string][]Result) (outcomes []string) {
	for outcome := range rows {
		outcomes = append(outcomes, outcome)
	}
	slices.SortFunc(outcomes, func(a, b string) int {
		return cmp.Or(cmp.Compare(len(rows[b]), len(rows[a])), cmp.Compare(a, b))
	})
	return outcomes
}

func protocolsOf(some []Result) string {
	var names []string
	for _, p := range Protocols() {
		if slices.ContainsFunc(some, func(r Result) bool { return r.Protocol == p.Name }) {
			names = append(names, p.Name)
		}
	}
	if len(names) == len(Protocols()) {
		return "all"
	}
	return strings.Join(names, "; ")
}

func clustersOf(some []Result) string {
	var all []string
	for _, name := range inOrder(some, func(r Result) string { return r.Cluster }) {
		var versions []string
		for v := range 3 {
			if slices.ContainsFunc(some, func(r Result) bool { return r.Cluster == name && r.TransactionVersion == v }) {
				versions = append(versions, fmt.Sprint(v))
			}
		}
		all = append(all, name+": "+strings.Join(versions, ", "))
	}
	return strings.Join(all, "; ")
}

func inOrder(results []Result, name func(Result) string) (names []string) {
	for _, r := range results {
		names = append(names, name(r))
	}
	slices.Sort(names)
	return slices.Compact(names)
}

func writeHandovers(b *strings.Builder, all []Handover) {
	if len(all) == 0 {
		return
	}
	b.WriteString("\n## Handover times\n\n" +
		"From the end of a member to the first acknowledged write of a partition's new owner, which was in the group already: medians over the partitions that moved, with the lowest and the highest. " +
		"After SIGKILL the session timeout is subtracted, which counts from the last heartbeat, so that a time can be below zero.\n\n" +
		"| group protocol | partitions | clean leave | SIGKILL |\n|---|---|---|---|\n")
	for _, h := range all {
		if h.Killed {
			continue
		}
		killed := "not measured"
		for _, k := range all {
			if k.Killed && k.Protocol == h.Protocol && k.Partitions == h.Partitions {
				killed = k.spread()
			}
		}
		fmt.Fprintf(b, "| %s | %d | %s | %s |\n", h.Protocol, h.Partitions, h.spread(), killed)
	}
}
