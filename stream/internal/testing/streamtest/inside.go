package streamtest

import (
	"bytes"
	"reflect"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/stream"
	"github.com/kafkafence/persistence/stream/internal/assemble"
	"github.com/kafkafence/persistence/stream/internal/graph"
	"github.com/kafkafence/persistence/stream/internal/jobdriver"
)

// This file looks inside a job and its test driver, so that package stream need not export anything for its tests.

// privateField returns a pointer to a field of the struct that owner points to. It panics unless the field has the type T.
func privateField[T any](owner any, name string) *T {
	field := reflect.ValueOf(owner).Elem().FieldByName(name)
	return reflect.NewAt(field.Type(), field.Addr().UnsafePointer()).Interface().(*T)
}

func insideOf(d *stream.TestDriver) *jobdriver.Driver {
	return privateField[jobdriver.Driver](d, "driver")
}

// GraphOf returns the job's steps and their connections.
func GraphOf(j *stream.Job) *graph.Job { return privateField[graph.Job](j, "graph") }

// Describe is like Job.Describe, but returns everything that a deploy stores.
func Describe(j *stream.Job) (definition.Description, error) { return assemble.Describe(GraphOf(j)) }

// UnreadRecords returns what the job has written to an output, JOB.late or JOB.dead-letters.
func UnreadRecords(d *stream.TestDriver, topic string) []*kgo.Record {
	return insideOf(d).Unread[topic]
}

// StoredRecords returns the number of states and entries that the job's steps have, apart from a waiting record of AdvanceTo.
func StoredRecords(d *stream.TestDriver) (n int) {
	for _, driver := range insideOf(d).StepDrivers {
		for _, s := range driver.Log.Snapshots() {
			if s.Value != nil && !bytes.Contains(s.Key, []byte("advance")) {
				n++
			}
		}
	}
	return n
}

// SendToLink runs only the job's first step, and returns the event in its link. The driver's next call delivers that.
func SendToLink(t *testing.T, d *stream.TestDriver, record *kgo.Record) *kgo.Record {
	driver := insideOf(d)
	require.NoError(t, driver.StepDrivers[0].Send(record))
	link := driver.Steps[0].Links[0]
	driver.Unread[link] = driver.StepDrivers[0].Log.TakeOutputs()
	i := slices.IndexFunc(driver.Unread[link], func(r *kgo.Record) bool { return len(r.Key) > 0 })
	return driver.Unread[link][i]
}
