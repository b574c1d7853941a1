package main

import (
	"fmt"
	"slices"
	"strings"

	"github.com/kafkafence/persistence/benchmarks/internal/result"
	"github.com/kafkafence/persistence/benchmarks/live"
)

// liveColumn is a column of the table of live traffic.
type liveColumn struct {
	title  string
	figure string // ends the name of its results
	format func(result.Compared) string
}

var liveColumns = []liveColumn{
	{"Transactions", "transactions", bothSides},
	{"Offsets", "offsets", bothSides},
	{"KB", "bytes", bothSides},
	{"Broker CPU", "broker-cpu", bothSides},
	{"Member CPU", "member-cpu", bothSides},
	{"Median ms", "p50", bothSides},
	{"p99 ms", "p99", bothSides},
	{"Ratio of offsets", "offsets", ratioUnlessZero},
	{"Ratio of medians", "p50", ratioUnlessZero},
}

var liveSummaryColumns = []liveColumn{
	{"Transactions/s", "transactions", bothSides},
	{"Broker CPU", "broker-cpu", bothSides},
	{"Member CPU", "member-cpu", bothSides},
	{"Median latency, ms", "p50", bothSides},
}

// Live lists the costs and the latency of live traffic.
func (r *report) Live() string { return r.liveTable("live", liveColumns, live.Loads()) }

// LiveSummary is like Live, but has only the main steps and columns, and no idle service.
func (r *report) LiveSummary() string {
	busy := slices.DeleteFunc(live.Loads(), func(load live.Load) bool { return load.Rate == 0 })
	return r.liveTable("live-summary", liveSummaryColumns, busy)
}

// liveTable has a row for each step of a group and each load.
func (r *report) liveTable(group string, columns []liveColumn, loads []live.Load) string {
	header := []string{"Program, partitions", "Events/s"}
	for _, column := range columns {
		header = append(header, column.title)
	}

	t := table{header}
	for _, step := range groups[group] {
		title := r.title(step)
		if _, ok := r.comparison(step); !ok {
			t = append(t, append([]string{title, notMeasured}, make([]string, len(columns))...))
			continue
		}

		for _, load := range slices.Backward(loads) {
			t = append(t, append([]string{title, result.Number(float64(load.Rate))}, r.liveCells(step, load, columns)...))
			title = "" // only the step's first row has it
		}
	}
	return t.String()
}

// footprintColumn is a column of the table of connections and requests.
type footprintColumn struct {
	title  string
	suffix string // of the name of its results
}

var connectionColumns = []footprintColumn{{"Connections at the start", "-start-connections"}, {"After a minute", "-later-connections"}}

// Footprint lists a member's connections, and its requests under each load.
func (r *report) Footprint() string {
	columns := slices.Clone(connectionColumns)
	for _, load := range slices.Backward(live.Loads()) {
		columns = append(columns, footprintColumn{"Requests/s at " + result.Number(float64(load.Rate)) + " events/s", "-" + load.Name + "-requests"})
	}

	header := []string{"Program, partitions"}
	for _, column := range columns {
		header = append(header, column.title)
	}

	t := table{header}
	for _, step := range groups["footprint"] {
		cells := []string{r.title(step)}
		for _, column := range columns {
			step.suffix = column.suffix
			cells = append(cells, r.figure(step, bothSides))
		}
		t = append(t, cells)
	}
	return t.String()
}

// Connections gives a member's connections at its start and after a minute, and the later count of Kafka Streams.
func (r *report) Connections(step string) string {
	whole := func(n float64) string { return strings.TrimSuffix(result.Number(n), ".0") }
	atStart := r.figure(row{step: step, suffix: "-start-connections", peers: kafkaStreams}, func(c result.Compared) string {
		return whole(c.Ours)
	})
	return r.figure(row{step: step, suffix: "-later-connections", peers: kafkaStreams}, func(c result.Compared) string {
		return fmt.Sprintf("%s connections to one broker at its start, and %s after a minute. Kafka Streams had %s", atStart, whole(c.Ours), whole(c.PeerValue))
	})
}

func (r *report) liveCells(of row, load live.Load, columns []liveColumn) []string {
	cells := make([]string, len(columns))
	for i, column := range columns {
		of.suffix = "-" + load.Name + "-" + column.figure
		if c, ok := r.comparison(of); ok {
			cells[i] = column.format(c)
		}
	}
	return cells
}

// bothSides is bold if the peer won every round.
func bothSides(c result.Compared) string {
	text := result.Number(c.Ours) + " / " + result.Number(c.PeerValue)
	if c.Max < 1 {
		return "**" + text + "**"
	}
	return text
}

// ratioUnlessZero leaves out a ratio that shows only the resolution of the measurement.
func ratioUnlessZero(c result.Compared) string {
	if c.Ours == 0 || c.PeerValue == 0 {
		return ""
	}
	return c.Verdict()
}
