package main

import (
	"bytes"
	"errors"
	"math"
	"strconv"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
)

// This file's functions count a key's events, and write each count to the output topic.

const lettersTopic = "letters"

var errBadEvent = errors.New("the event is bad")

func init() {
	addPrograms("", countThenReject, rejectOrCountOnce)
	addPrograms("-unlimited", countWithoutLimit, once(countWithoutLimit))
}

func isBad(e *kgo.Record) bool { return bytes.HasPrefix(e.Value, []byte("bad")) }

// countThenReject also counts a bad event, because the dead letter replaces the writes of an atomic call.
func countThenReject(module *persistence.Module, e *kgo.Record) error {
	if err := countUpToLimit(module, e); err != nil || !isBad(e) {
		return err
	}
	return module.DeadLetter(e, lettersTopic, errBadEvent)
}

func rejectOrCountOnce(module *persistence.Module, e *kgo.Record) error {
	if isBad(e) {
		return module.DeadLetter(e, lettersTopic, errBadEvent)
	}
	return once(countUpToLimit)(module, e)
}

// once returns a function that skips an event if the state of its key contains the event.
func once(fn recordFunc) recordFunc {
	return func(module *persistence.Module, e *kgo.Record) error {
		s, _, err := module.Recover(e.Context, e.Key)
		if err != nil || s.Contains(e) {
			return err
		}
		return fn(module, e)
	}
}

// countUpToLimit deletes "a" at the count 2, "b" at 3, and so on, so that the snapshot topic and the local store also get tombstones.
func countUpToLimit(module *persistence.Module, e *kgo.Record) error {
	return count(module, e, 2+int(e.Key[0]-'a'))
}

func countWithoutLimit(module *persistence.Module, e *kgo.Record) error {
	return count(module, e, math.MaxInt)
}

func count(module *persistence.Module, e *kgo.Record, limit int) error {
	s, _, err := module.Recover(e.Context, e.Key)
	if err != nil {
		return err
	}

	n, _ := strconv.Atoi(string(s.Value))
	n++
	var value []byte
	if n < limit {
		value = []byte(strconv.Itoa(n))
	}

	return module.Apply(e.Context, persistence.Batch{
		Snapshots: []persistence.Snapshot{s.Update(e, value)},
		Outputs:   []*kgo.Record{output(string(e.Value), n)},
	})
}
