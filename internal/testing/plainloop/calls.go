package plainloop

import (
	"fmt"
	"strconv"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
)

// This file connects the function to a module.

// callHeader has the ID of the call that an output comes from. The cause of a dead letter begins with that ID instead.
const callHeader = "call"

// moduleCall is the world of a member. It passes each operation to the module immediately.
type moduleCall struct {
	module *persistence.Module
	record *kgo.Record
	call   call

	skipsPauses bool
	lastRead    persistence.Snapshot
	outputCount int                   // includes a dead letter
	afterOutput func(count int) error // nil, or a disturbance in the middle of the call
}

func (c *moduleCall) newOutput(key, value string) *kgo.Record {
	c.outputCount++
	headers := []kgo.RecordHeader{{Key: callHeader, Value: []byte(strconv.Itoa(c.call.id))}}
	return &kgo.Record{Topic: outputTopic, Key: []byte(key), Value: []byte(value), Headers: headers}
}

// deadLetter uses the topic of the outputs, so that the order of both is visible.
func (c *moduleCall) deadLetter(cause string) error {
	c.outputCount++
	return c.module.DeadLetter(c.record, outputTopic, fmt.Errorf("%d %s", c.call.id, cause))
}

func (c *moduleCall) pause(d time.Duration) {
	if !c.skipsPauses {
		time.Sleep(d)
	}
}

// bytesOrNil returns nil, which deletes a state, for the empty value.
func bytesOrNil(value string) []byte {
	if value == "" {
		return nil
	}
	return []byte(value)
}

func (c *moduleCall) read(state string) (_ string, err error) {
	c.lastRead, _, err = c.module.Recover(c.record.Context, []byte(state))
	return string(c.lastRead.Value), err
}

func (c *moduleCall) scan(prefix string, visit visitor) error {
	if c.call.loop != sequential { // ProcessAtomically cannot scan
		return scanByReading(c, prefix, visit)
	}

	for state, err := range c.module.Scan(c.record.Context, bytesOrNil(prefix)) {
		if err != nil {
			return err
		}

		c.lastRead = state
		if err := visit(string(state.Key), string(state.Value)); err != nil {
			return err
		}
	}
	return nil
}

func (c *moduleCall) write(state, value string) error {
	next := persistence.Snapshot{Key: []byte(state), Value: bytesOrNil(value)}
	if string(c.lastRead.Key) == state {
		next = c.lastRead.Update(c.record, next.Value)
	}
	return c.module.Write(c.record.Context, next)
}

func (c *moduleCall) emit(key, value string) error {
	err := c.module.Emit(c.record.Context, c.newOutput(key, value))
	if err != nil || c.afterOutput == nil {
		return err
	}
	return c.afterOutput(c.outputCount)
}
