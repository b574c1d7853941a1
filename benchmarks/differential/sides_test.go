package differential

import (
	"cmp"
	"context"
	"fmt"
	"os"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/benchmarks/internal/child"
	"github.com/kafkafence/persistence/benchmarks/internal/peer"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

const (
	left, right = "left", "right" // the input topics
	null        = "-"             // stands for a nil value
	none        = "none"          // stands for the partner of an unmatched event
	retracted   = "retracted"
	closingKey  = "closing" // of the events that only close windows
)

type event struct {
	topic, key string
	time       int64
	value      string // unique within an input
}

func (e event) String() string { return fmt.Sprintf("%s,%s,%d,%s", e.topic, e.key, e.time, e.value) }

// jsonRecord returns the event as the input of a job.
func (e event) jsonRecord() *kgo.Record {
	return &kgo.Record{Topic: e.topic, Key: []byte(e.key), Value: []byte(strconv.Quote(e.value)), Timestamp: time.UnixMilli(e.time)}
}

func indexOf(events []event, value string) int {
	return slices.IndexFunc(events, func(e event) bool { return e.value == value })
}

func topicsOf(events []event) []string {
	if slices.ContainsFunc(events, func(e event) bool { return e.topic == right }) {
		return []string{left, right}
	}
	return []string{left}
}

type result struct {
	Step      int // the index of the event that caused it
	Key       string
	Timestamp int64
	Value     string
}

// outcome is everything that one side made of an input.
type outcome struct {
	results []result // by key, and in the order of their emission within a key
	late    []int    // the indexes of the events that were reported as late, or dropped
}

// add parses a result, which both sides write as "STEP KEY TIMESTAMP VALUE".
func (o *outcome) add(t *testing.T, line string) {
	var r result
	_, err := fmt.Sscan(line, &r.Step, &r.Key, &r.Timestamp, &r.Value)
	require.NoError(t, err, line)
	if r.Key != closingKey {
		o.results = append(o.results, r)
	}
}

func (o *outcome) sortByKey() {
	slices.SortStableFunc(o.results, func(a, b result) int { return cmp.Compare(a.Key, b.Key) })
}

// runOurs sends the events to flow/window, with a restart now and then. The inputs are the topics that occur.
func runOurs(t *testing.T, op operator, events []event) (o outcome) {
	step := 0
	spec, err := op.spec(func(value string) *kgo.Record {
		return &kgo.Record{Topic: "results", Value: []byte(value), Headers: []kgo.RecordHeader{{Key: "step", Value: fmt.Append(nil, step)}}}
	})
	require.NoError(t, err, op.command)
	spec.LateTopic = "late"
	driver, err := flow.NewTestDriver(spec, flow.TestConfig{Inputs: topicsOf(events)})
	require.NoError(t, err)
	for i, e := range events {
		step = i
		record := &kgo.Record{Topic: e.topic, Key: []byte(e.key), Timestamp: time.UnixMilli(e.time)}
		if e.value != null {
			record.Value = []byte(e.value)
		}
		require.NoError(t, driver.Send(record), "%s: %v", op.command, e)
		if i%23 == 22 {
			require.NoError(t, driver.Restart())
		}
	}
	for _, r := range driver.Outputs("results") {
		o.add(t, fmt.Sprintf("%s %s %d %s", r.Headers[0].Value, r.Key, r.Timestamp.UnixMilli(), r.Value))
	}
	for _, r := range driver.Outputs(spec.LateTopic) {
		o.late = append(o.late, indexOf(events, valueOf(r)))
	}

	// A join also reports events that it has used, which Kafka Streams does not. Only the dropped events are compared.
	var before, after, grace int64
	if _, err := fmt.Sscanf(op.command, "join %d %d %d", &before, &after, &grace); err == nil {
		dropped := olderThan(events, before+after+grace)
		o.late = slices.DeleteFunc(o.late, func(i int) bool { return !slices.Contains(dropped, i) })
	}
	o.sortByKey()
	return o
}

// java holds the one virtual machine that all tests use, one test at a time.
var java = peer.NewPool(nil, func(string, ...any) {})

func TestMain(m *testing.M) {
	child.Main(revenueMember)
	defer java.Close()
	m.Run()
}

// requireJava skips the test with -short, or if Java or Maven is missing.
func requireJava(t *testing.T) {
	tier.Long(t)
	if err := peer.Missing(); err != nil && os.Getenv("REQUIRE_KAFKA") != "1" {
		t.Skipf("the results were NOT compared with Kafka Streams: %v (set REQUIRE_KAFKA=1 to fail instead)", err)
	}
}

// runStreams sends the events to Kafka Streams.
func runStreams(t *testing.T, op operator, events []event) (o outcome) {
	requireJava(t)
	oracle, err := java.Get(t.Context(), "peers.WindowOracle", peer.JVM{})
	require.NoError(t, err)
	ctx, cancel := context.WithTimeout(t.Context(), 2*time.Minute)
	defer cancel()
	require.NoError(t, oracle.Send("%s", command(op, events)))
	for {
		line, err := oracle.ReadLine(ctx)
		require.NoError(t, err, command(op, events))
		var step int
		if line == "end" {
			o.sortByKey()
			return o
		} else if _, err := fmt.Sscanf(line, "%d dropped", &step); err == nil {
			o.late = append(o.late, step)
		} else {
			o.add(t, line)
		}
	}
}

// command returns the line that WindowOracle.java reads. It also describes a failed case.
func command(op operator, events []event) string {
	return op.command + " " + strings.Trim(fmt.Sprint(events), "[]")
}
