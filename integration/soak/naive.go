package main

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"strconv"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/integration/internal/soaktest"
)

// runNaive runs a member without fencing, which the check must catch. Like many services, it recovers its
// state on assignment, writes outputs and states with an idempotent producer, and commits offsets once those
// are acknowledged.
func runNaive(ctx context.Context, w env) error {
	producer, err := kgo.NewClient(soaktest.ClientOptions(w.brokers)...)
	if err != nil {
		return err
	}
	defer producer.Close()
	states := make(map[int32]map[string]state) // only touched while a poll blocks rebalances, or by its callbacks
	consumer, err := kgo.NewClient(append(groupOptions(w), kgo.DisableAutoCommit(), kgo.BlockRebalanceOnPoll(),
		kgo.OnPartitionsAssigned(func(ctx context.Context, _ *kgo.Client, assigned map[string][]int32) {
			for _, id := range assigned[w.input] {
				if states[id], err = recoverNaively(ctx, w, id); err != nil {
					panic(err)
				}
			}
		}),
		kgo.OnPartitionsRevoked(func(_ context.Context, _ *kgo.Client, removed map[string][]int32) {
			for _, id := range removed[w.input] {
				delete(states, id)
			}
		}))...)
	if err != nil {
		return err
	}
	defer consumer.Close()
	for ctx.Err() == nil {
		fetches := consumer.PollRecords(ctx, 500)
		var out []*kgo.Record
		fetches.EachRecord(func(e *kgo.Record) {
			number := numberOf(e.Value)
			if isPoison(number) {
				out = append(out, &kgo.Record{Topic: w.dead, Value: e.Value})
				return
			}
			s := states[e.Partition][string(e.Key)].fold(number)
			if states[e.Partition] == nil {
				states[e.Partition] = make(map[string]state)
			}
			states[e.Partition][string(e.Key)] = s
			text, _ := json.Marshal(s)
			out = append(out, &kgo.Record{Topic: w.output, Key: e.Key, Value: []byte(strconv.Itoa(number) + ":" + strconv.Itoa(s.Count))},
				&kgo.Record{Topic: w.state, Key: e.Key, Value: text})
		})
		if err := producer.ProduceSync(ctx, out...).FirstErr(); err != nil && ctx.Err() == nil {
			return err
		}
		if err := consumer.CommitUncommittedOffsets(ctx); err != nil && ctx.Err() == nil {
			fmt.Println("committing:", err)
		}
		consumer.AllowRebalance()
	}
	return nil
}

// recoverNaively reads the state topic up to its end. A partition's keys may be in
// any of its partitions, so all are read.
func recoverNaively(ctx context.Context, w env, id int32) (map[string]state, error) {
	ctx, cancel := context.WithTimeout(ctx, 30*time.Second)
	defer cancel()
	cl, err := kgo.NewClient(append(soaktest.ClientOptions(w.brokers), kgo.ConsumeTopics(w.state), kgo.ConsumeResetOffset(kgo.NewOffset().AtStart()))...)
	if err != nil {
		return nil, err
	}
	defer cl.Close()
	var ends kadm.ListedOffsets
	for { // retry until all partitions have leaders; otherwise the member would do no work while brokers are killed
		ends, err = kadm.NewClient(cl).ListEndOffsets(ctx, w.state)
		if err = cmp.Or(err, ends.Error()); err == nil {
			break
		}
		if ctx.Err() != nil {
			return nil, err
		}
		time.Sleep(50 * time.Millisecond)
	}
	left := make(map[int32]int64)
	ends.Each(func(o kadm.ListedOffset) {
		if o.Offset > 0 {
			left[o.Partition] = o.Offset
		}
	})
	all := make(map[string]state)
	for len(left) > 0 {
		fetches := cl.PollFetches(ctx)
		if ctx.Err() != nil {
			return nil, errors.Join(context.Cause(ctx), fetches.Err())
		}
		fetches.EachRecord(func(r *kgo.Record) {
			var s state
			if json.Unmarshal(r.Value, &s) == nil && int32(s.Last%memoryKeys%partitions) == id {
				all[string(r.Key)] = s
			}
			if r.Offset+1 >= left[r.Partition] {
				delete(left, r.Partition)
			}
		})
	}
	return all, nil
}
