package main

import (
	"slices"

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

// Live lists the costs and the latency of live traffic, with a row for each step and load.
func (r *report) Live() string {
	header := []string{"Program, partitions", "Events/s"}
	for _, column := range liveColumns {
		header = append(header, column.title)
	}

	t := table{header}
	for _, step := range r.group("live") {
		title := r.title(step)
		if _, ok := r.comparison(step); !ok {
			t = append(t, append([]string{title, notMeasured}, make([]string, len(liveColumns))...))
			continue
		}

		for _, load := range slices.Backward(live.Loads()) {
			t = append(t, append([]string{title, result.Number(float64(load.Rate))}, r.liveCells(step, load)...))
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
	columns := slices.Clone(r.connectionColumns())
	for _, load := range slices.Backward(live.Loads()) {
		columns = append(columns, footprintColumn{"Requests/s at " + result.Number(float64(load.Rate)) + " events/s", "-" + load.Name + "-requests"})
	}

	header := []string{"Program, partitions"}
	for _, column := range columns {
		header = append(header, column.title)
	}

	t := table{header}
	for _, step := range r.group("footprint") {
		cells := []string{r.title(step)}
		for _, column := range columns {
			step.suffix = column.suffix
			cells = append(cells, r.figure(step, bothSides))
		}
		t = append(t, cells)
	}
	return t.String()
}

func (r *report) liveCells(of row, load live.Load) []string {
	cells := make([]string, len(liveColumns))
	for i, column := range liveColumns {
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
