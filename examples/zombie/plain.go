package main

import (
	"context"
	"strconv"

	"github.com/twmb/franz-go/pkg/kgo"
)

// plainOwner is an unfenced member: a group consumer and an independent snapshot producer.
type plainOwner struct {
	variant    *variant
	consumer   *kgo.Client
	producer   *kgo.Client
	heartbeats *heartbeatGate

	balance int
	next    int64       // the offset to consume next
	last    *kgo.Record // the last record consumed
}

// startPlainOwner joins the group, waits for the partition and recovers the balance.
func (v *variant) startPlainOwner(ctx context.Context) (o *plainOwner, err error) {
	o = &plainOwner{variant: v, heartbeats: newHeartbeatGate()}
	context.AfterFunc(ctx, o.heartbeats.resume) // cancellation also ends the pause
	assigned := make(chan struct{}, 10)
	o.consumer, err = kgo.NewClient(append(v.groupOptions(), kgo.DisableAutoCommit(), kgo.Dialer(o.heartbeats.dial),
		kgo.ConsumeResetOffset(kgo.NewOffset().AtStart()),
		kgo.OnPartitionsAssigned(func(_ context.Context, _ *kgo.Client, got map[string][]int32) {
			if len(got[v.input]) > 0 {
				assigned <- struct{}{}
			}
		}))...)
	if err != nil {
		return nil, err
	}
	o.producer, err = kgo.NewClient(kgo.SeedBrokers(v.env.Brokers...), kgo.DefaultProduceTopic(v.snapshots), kgo.Dialer(o.heartbeats.dial))
	if err != nil {
		o.consumer.Close()
		return nil, err
	}
	select {
	case <-assigned:
	case <-ctx.Done():
		o.stop()
		return nil, context.Cause(ctx)
	}
	if o.next, err = v.env.CommittedOffset(ctx, v.group, v.input, 0); err == nil {
		o.next = max(o.next, 0)
		o.balance, err = v.latestBalance(ctx)
	}
	if err != nil {
		o.stop()
		return nil, err
	}
	return o, nil
}

// latestBalance returns the value of the snapshot topic's last record, or 0 if it is empty.
func (v *variant) latestBalance(ctx context.Context) (balance int, err error) {
	end, err := v.env.EndOffset(ctx, v.snapshots, 0)
	if err != nil || end == 0 {
		return 0, err
	}
	cl, err := kgo.NewClient(kgo.SeedBrokers(v.env.Brokers...), kgo.ConsumePartitions(map[string]map[int32]kgo.Offset{v.snapshots: {0: kgo.NewOffset().AtStart()}}))
	if err != nil {
		return 0, err
	}
	defer cl.Close()
	for {
		fetches := cl.PollFetches(ctx)
		if err := fetches.Err(); err != nil {
			return 0, err
		}
		for _, r := range fetches.Records() {
			if balance, err = parseAmount(r.Value); err != nil || r.Offset >= end-1 {
				return balance, err
			}
		}
	}
}

// foldUntil produces the deposits below offset and adds them to the in-memory balance.
func (o *plainOwner) foldUntil(ctx context.Context, offset int) error {
	if err := o.variant.depositUntil(ctx, offset); err != nil {
		return err
	}
	for o.next < int64(offset) {
		fetches := o.consumer.PollFetches(ctx)
		if err := fetches.Err(); err != nil {
			return err
		}
		for _, r := range fetches.Records() {
			n, err := parseAmount(r.Value)
			if err != nil {
				return err
			}
			o.balance += n
			o.next, o.last = r.Offset+1, r
		}
	}
	return nil
}

// snapshot writes the balance as an ordinary record, which the broker accepts even from a stale
// owner.
func (o *plainOwner) snapshot(ctx context.Context) error {
	return o.producer.ProduceSync(ctx, &kgo.Record{Key: []byte(account), Value: []byte(strconv.Itoa(o.balance))}).FirstErr()
}

// save writes a snapshot and then commits the offset. The coordinator would reject a stale owner's
// commit, but only after the snapshot is written.
func (o *plainOwner) save(ctx context.Context) error {
	if err := o.snapshot(ctx); err != nil {
		return err
	}
	return o.consumer.CommitRecords(ctx, o.last)
}

func (o *plainOwner) stop() {
	o.heartbeats.resume()
	o.consumer.Close()
	o.producer.Close()
}

// runPlain runs the scenario without the library.
func runPlain(ctx context.Context, v *variant) (out outcome, err error) {
	owner1, err := v.startPlainOwner(ctx)
	if err != nil {
		return out, err
	}
	defer owner1.stop()
	if err := owner1.foldUntil(ctx, firstOffset); err != nil {
		return out, err
	}
	if err := owner1.save(ctx); err != nil {
		return out, err
	}
	v.logf("owner 1: wrote balance %d, committed offset %d", owner1.balance, owner1.next)
	if err := owner1.foldUntil(ctx, staleOffset); err != nil {
		return out, err
	}
	// Only heartbeats are blocked, and they stay blocked, so owner 1 writes before it learns that it has
	// lost the partition.
	owner1.heartbeats.pause()
	out.stale = owner1.balance
	v.logf("owner 1: paused before writing balance %d", owner1.balance)

	owner2, err := v.startPlainOwner(ctx)
	if err != nil {
		return out, err
	}
	defer owner2.stop()
	v.logf("owner 2: took over, recovered %d at offset %d", owner2.balance, owner2.next)
	if err := owner2.foldUntil(ctx, newerOffset); err != nil {
		return out, err
	}
	if err := owner2.save(ctx); err != nil {
		return out, err
	}
	out.newer = owner2.balance
	v.logf("owner 2: wrote balance %d, committed offset %d", owner2.balance, owner2.next)

	if err := owner1.snapshot(ctx); err != nil {
		out.rejected, out.writeErr = true, err
		v.logf("owner 1: woke up, its snapshot of %d failed: %v", owner1.balance, err)
	} else {
		v.logf("owner 1: woke up, its snapshot of %d was accepted", owner1.balance)
	}
	if out.committed, err = v.env.CommittedOffset(ctx, v.group, v.input, 0); err != nil {
		return out, err
	}
	owner1.stop()
	owner2.stop()

	owner3, err := v.startPlainOwner(ctx)
	if err != nil {
		return out, err
	}
	defer owner3.stop()
	out.recovered, out.resumed = owner3.balance, owner3.next
	v.logf("owner 3: recovered %d at offset %d", owner3.balance, owner3.next)
	if err := owner3.foldUntil(ctx, finalOffset); err != nil {
		return out, err
	}
	out.final = owner3.balance
	v.logf("owner 3: final balance %d", owner3.balance)
	return out, nil
}
