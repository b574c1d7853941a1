package main

import (
	"cmp"
	"fmt"
	"maps"
	"math"
	"slices"
	"strconv"
	"strings"

	"golang.org/x/text/language"
	"golang.org/x/text/message"
	textnumber "golang.org/x/text/number"

	"github.com/kafkafence/persistence/benchmarks/internal/result"
)

const notMeasured = "not measured"

// table is a Markdown table. The first row is its header.
type table [][]string

func (t table) String() string {
	var text strings.Builder
	for i, row := range t {
		fmt.Fprintf(&text, "| %s |\n", strings.Join(row, " | "))
		if i == 0 {
			text.WriteString(strings.Repeat("|---", len(row)) + "|\n")
		}
	}
	return text.String()
}

var english = message.NewPrinter(language.English)

// number formats x with three significant digits. It rounds first, because textnumber turns 0.9999 into 0.1.
func number(x float64) string {
	x, _ = strconv.ParseFloat(strconv.FormatFloat(x, 'g', 3, 64), 64)
	return english.Sprint(textnumber.Decimal(x, textnumber.Precision(3), textnumber.MaxFractionDigits(9)))
}

func ratioWithRange(c result.Compared) string {
	if c.Rounds == 1 {
		return number(c.Ratio) + " (one sample)"
	}
	return fmt.Sprintf("%s (%s–%s)", number(c.Ratio), number(c.Min), number(c.Max))
}

// Table lists the comparisons of a group.
func (r *report) Table(group string) (string, error) {
	rows, ok := groups[group]
	if !ok {
		return "", fmt.Errorf("there is no group %q", group)
	}
	t := table{{"Workload", "This library", "Peer", "Ratio"}}
	for _, row := range rows {
		if c, ok := r.comparison(row); ok {
			t = append(t, []string{r.title(row), number(c.Ours) + " " + c.Unit, peerName(c.Peer) + ": " + number(c.PeerValue), ratioWithRange(c)})
		} else {
			t = append(t, []string{r.title(row), notMeasured, "", ""})
		}
	}
	return t.String(), nil
}

// MeanRatio returns the geometric mean of a group's ratios. It needs all of them.
func (r *report) MeanRatio(group string) string {
	product, mark := 1.0, ""
	for _, row := range groups[group] {
		c, ok := r.comparison(row)
		if !ok {
			return notMeasured
		}
		product, mark = product*c.Ratio, cmp.Or(mark, r.mark(row.step))
	}
	return number(math.Pow(product, 1/float64(len(groups[group])))) + mark
}

// Programs lists the rates of the README's programs, and those of the loops also as fractions of its fold's.
func (r *report) Programs() string {
	t := table{{"The README's programs", "Loopback", "10 ms round trip"}}
	for _, program := range []struct{ title, suffix string }{
		{"The fold", ""},
		{"`Submit`, one goroutine", "-submit"},
		{"`Write`, 61 goroutines", "-write-lanes"},
		{"`Write`, one goroutine", "-write"},
	} {
		cells := []string{program.title}
		for _, step := range programSteps {
			if program.suffix == "" {
				cells = append(cells, r.Ours(step, "", ""))
				continue
			}
			cells = append(cells, r.figure(row{step: step, suffix: program.suffix, peers: "README"}, func(c result.Compared) string {
				return fmt.Sprintf("%s %s, %s of the fold", number(c.Ours), c.Unit, number(c.Ratio))
			}))
		}
		t = append(t, cells)
	}
	return t.String()
}

// Losses lists every comparison of the groups whose ratio is below 1, the worst first.
func (r *report) Losses() string {
	type loss struct {
		title string
		result.Compared
	}
	var losses []loss
	for _, group := range slices.Sorted(maps.Keys(groups)) {
		for _, row := range groups[group] {
			if c, ok := r.comparison(row); ok && c.Ratio < 1 {
				losses = append(losses, loss{r.title(row), c})
			}
		}
	}
	if losses == nil {
		return "No comparison on this page has a ratio below 1.\n"
	}
	slices.SortStableFunc(losses, func(a, b loss) int { return cmp.Compare(a.Ratio, b.Ratio) })
	t := table{{"Workload", "Peer", "Ratio", "Rounds lost"}}
	for _, l := range losses {
		lost := "all"
		if l.Max >= 1 {
			lost = "some"
		}
		t = append(t, []string{l.title, peerName(l.Peer), number(l.Ratio), lost})
	}
	return t.String()
}

// Ours, Peer and Ratio return one figure of a step's comparison with the best matching peer.
func (r *report) Ours(step, suffix, peers string) string {
	return r.figure(row{step: step, suffix: suffix, peers: peers}, func(c result.Compared) string { return number(c.Ours) + " " + c.Unit })
}

func (r *report) Peer(step, suffix, peers string) string {
	return r.figure(row{step: step, suffix: suffix, peers: peers}, func(c result.Compared) string { return number(c.PeerValue) + " " + c.Unit })
}

func (r *report) Ratio(step, suffix, peers string) string {
	return r.figure(row{step: step, suffix: suffix, peers: peers}, ratioWithRange)
}

// Duration returns the time that n writes took: for this library, or else for the peer.
func (r *report) Duration(n float64, ours bool, step, peers string) string {
	return r.figure(row{step: step, peers: peers}, func(c result.Compared) string {
		if ours {
			return number(1000*n/c.Ours) + " ms"
		}
		return number(1000*n/c.PeerValue) + " ms"
	})
}

func (r *report) figure(of row, format func(result.Compared) string) string {
	if c, ok := r.comparison(of); ok {
		return format(c) + r.mark(of.step)
	}
	return notMeasured
}

// Metric returns a figure that has no peer, with its range.
func (r *report) Metric(step, metric string) string {
	for _, m := range r.Find(step).Measured {
		if m.Metric == metric {
			return fmt.Sprintf("%s %s (%s to %s)", number(m.Value), m.Unit, number(m.Min), number(m.Max)) + r.mark(step)
		}
	}
	return notMeasured
}

// BytesPerKey adds up metrics in MiB, and divides them by the number of keys at full scale.
func (r *report) BytesPerKey(step string, keys float64, metrics ...string) string {
	sum, found := 0.0, 0
	for _, m := range r.Find(step).Measured {
		if slices.Contains(metrics, m.Metric) {
			sum, found = sum+m.Value, found+1
		}
	}
	if found < len(metrics) {
		return notMeasured
	}
	return number(sum*(1<<20)/(keys*r.Run.Scale)) + " bytes" + r.mark(step)
}
