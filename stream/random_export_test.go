package stream

import (
	"bytes"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/stream/internal/graph"
)

// GraphOf returns the job's steps and their connections.
func GraphOf(j *Job) *graph.Job { return &j.graph }

// UnreadRecords returns what the job has written to an output, JOB.late or JOB.dead-letters.
func UnreadRecords(d *TestDriver, topic string) []*kgo.Record { return d.driver.Unread[topic] }

// StoredRecords returns the number of states and entries that the job's steps have, apart from a waiting record of AdvanceTo.
func StoredRecords(d *TestDriver) (n int) {
	for _, driver := range d.driver.StepDrivers {
		for _, s := range driver.Log.Snapshots() {
			if s.Value != nil && !bytes.Contains(s.Key, []byte("advance")) {
				n++
			}
		}
	}
	return n
}

// SendToLink runs only the job's first step, and returns the event in its link. The driver's next call delivers that.
func SendToLink(t *testing.T, d *TestDriver, record *kgo.Record) *kgo.Record {
	require.NoError(t, d.driver.StepDrivers[0].Send(record))
	link := d.driver.Steps[0].Links[0]
	d.driver.Unread[link] = d.driver.StepDrivers[0].Log.TakeOutputs()
	i := slices.IndexFunc(d.driver.Unread[link], func(r *kgo.Record) bool { return len(r.Key) > 0 })
	return d.driver.Unread[link][i]
}
