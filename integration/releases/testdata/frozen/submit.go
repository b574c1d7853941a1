package main

import (
	"context"
	"strconv"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
)

func init() { programs["submit"] = func(ctx context.Context) error { return poll(ctx, submitCount) } }

// submitCount counts a key's events with Module.Submit. It deletes "a" at the count 2, "b" at 3, and so on, so that the
// snapshot topic and the local store also get tombstones.
func submitCount(module *persistence.Module, e *kgo.Record) error {
	s, _, err := module.Recover(e.Context, e.Key)
	if err != nil {
		return err
	}
	var batch persistence.Batch
	if !s.Contains(e) {
		n, _ := strconv.Atoi(string(s.Value))
		n++
		var value []byte
		if limit := 2 + int(e.Key[0]-'a'); n < limit {
			value = []byte(strconv.Itoa(n))
		}
		batch.Snapshots = []persistence.Snapshot{s.Update(e, value)}
		batch.Outputs = []*kgo.Record{output(string(e.Value), n)}
	}
	return module.Submit(e, batch)
}
