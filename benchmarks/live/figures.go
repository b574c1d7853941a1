package live

import (
	"fmt"
	"strings"
	"time"

	"github.com/kafkafence/persistence/benchmarks/internal/result"
)

// measurement is the result of one run.
type measurement struct {
	samples          map[Load]sample
	startConnections int
	laterConnections int // 0 if they were not counted
}

// sample is the measurement of one interval.
type sample struct {
	took                         time.Duration
	transactions, offsets, bytes int64
	memberCPU, brokerCPU         time.Duration
	requests                     int64
	hasBrokerCPU                 bool
	millis                       []float64 // the sorted latencies; nil without events
}

// figure is one result of a sample. Lower is better.
type figure struct {
	name, unit string
	value      float64
}

// nearlyZero replaces 0 in a ratio. It is below the least value that any figure can have otherwise.
const nearlyZero = 0.001

func (s sample) figures() []figure {
	perSecond := func(count int64) float64 { return float64(count) / s.took.Seconds() }
	percent := func(used time.Duration) float64 { return 100 * used.Seconds() / s.took.Seconds() }

	all := []figure{
		{"transactions", "transactions/s", perSecond(s.transactions)},
		{"offsets", "offsets/s", perSecond(s.offsets)},
		{"bytes", "KB/s", perSecond(s.bytes) / 1000},
		{"requests", "requests/s", perSecond(s.requests)},
		{"member-cpu", "% of a core", percent(s.memberCPU)},
	}
	if s.hasBrokerCPU {
		all = append(all, figure{"broker-cpu", "% of a core", percent(s.brokerCPU)})
	}
	if len(s.millis) > 0 {
		all = append(all, figure{"p50", "ms", result.Percentile(s.millis, 50)}, figure{"p99", "ms", result.Percentile(s.millis, 99)})
	}
	return all
}

func (s sample) String() string {
	var parts []string
	for _, f := range s.figures() {
		parts = append(parts, fmt.Sprintf("%s %s", f.name, result.Number(f.value)))
	}
	return strings.Join(parts, ", ")
}

// comparisons compares the rounds of two contestants under a load, in each figure that all rounds have.
func comparisons(name string, load Load, ourRounds []measurement, peer string, peerRounds []measurement) (all []result.Compared) {
	for _, f := range ourRounds[0].samples[load].figures() {
		our, their := valuesOf(f.name, load, ourRounds), valuesOf(f.name, load, peerRounds)
		if len(our) == len(ourRounds) && len(their) == len(peerRounds) {
			all = append(all, compareCosts(name+"-"+load.Name+"-"+f.name, f.unit, our, peer, their))
		}
	}
	return all
}

func valuesOf(name string, load Load, rounds []measurement) (values []float64) {
	for _, round := range rounds {
		for _, f := range round.samples[load].figures() {
			if f.name == name {
				values = append(values, f.value)
			}
		}
	}
	return values
}

// compareConnections compares the connections of two contestants at the start and, if the first round counted them, later.
func compareConnections(name string, ourRounds []measurement, peer string, peerRounds []measurement) []result.Compared {
	const unit = "connections"
	atStart := func(m measurement) float64 { return float64(m.startConnections) }
	later := func(m measurement) float64 { return float64(m.laterConnections) }

	all := []result.Compared{compareCosts(name+"-start-connections", unit, result.Each(ourRounds, atStart), peer, result.Each(peerRounds, atStart))}
	if ourRounds[0].laterConnections > 0 {
		all = append(all, compareCosts(name+"-later-connections", unit, result.Each(ourRounds[:1], later), peer, result.Each(peerRounds[:1], later)))
	}
	return all
}

// compareCosts is like [result.CompareTimes], but accepts 0, because an idle member may do nothing at all. Two zeros tie.
func compareCosts(name, unit string, our []float64, peer string, their []float64) result.Compared {
	positive := func(value float64) float64 { return max(value, nearlyZero) }
	c := result.CompareTimes(name, unit, result.Each(our, positive), peer, result.Each(their, positive))

	if c.Ours == nearlyZero {
		c.Ours = 0
	}
	if c.PeerValue == nearlyZero {
		c.PeerValue = 0
	}
	return c
}
