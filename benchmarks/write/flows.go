package write

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
)

// keyFlows is a handler under Module.Run, with a flow for each key of a poll. A round sends an event for each key.
//
// Only the events of the first round, which warms up, have the keys' values. The later flows write the state that they have
// recovered, so the check of the snapshots also covers Recover.
type keyFlows struct {
	ours
	input    string
	producer *kgo.Client
	sent     int64 // the offset after the last event
	polls    chan finishedPoll
}

// finishedPoll describes a poll whose offset the handler has advanced.
type finishedPoll struct {
	next int64         // the offset after its last record
	took time.Duration // from the return of Poll
}

func (k *keyFlows) open(ctx context.Context, input, state string, _ workload) (err error) {
	k.input = input
	k.polls = make(chan finishedPoll)

	// Without the automatic flush, the small events of a round form one batch, and so arrive in one poll.
	k.producer, err = kgo.NewClient(kgo.SeedBrokers(k.brokers...), kgo.DefaultProduceTopic(input), kgo.ManualFlushing())
	if err != nil {
		return err
	}
	return k.start(ctx, input, state, k.handle)
}

func (k *keyFlows) handle(ctx context.Context, p *persistence.Partition) error {
	for {
		records, err := p.Poll(ctx)
		if err != nil {
			return err
		}

		began := time.Now()
		if err := k.runFlows(ctx, records); err != nil {
			return err
		}
		last := records[len(records)-1]
		if err := p.Advance(last); err != nil {
			return err
		}

		select {
		case k.polls <- finishedPoll{next: last.Offset + 1, took: time.Since(began)}:
		case <-p.Revoked():
		}
	}
}

// runFlows returns when the writes of all keys have ended.
func (k *keyFlows) runFlows(ctx context.Context, records []*kgo.Record) error {
	byKey := make(map[string][]*kgo.Record)
	for _, r := range records {
		if len(r.Key) > 0 { // each input begins with an event without a key
			byKey[string(r.Key)] = append(byKey[string(r.Key)], r)
		}
	}

	var running sync.WaitGroup
	var failed firstError
	for _, events := range byKey {
		running.Go(func() { failed.set(k.runFlow(ctx, events)) })
	}
	running.Wait()
	return failed.err
}

func (k *keyFlows) runFlow(ctx context.Context, events []*kgo.Record) error {
	state, _, err := k.module.Recover(ctx, events[0].Key)
	if err != nil {
		return err
	}

	for _, event := range events {
		if state.Contains(event) {
			continue
		}
		value := event.Value
		if value == nil {
			value = state.Value
		}
		state = state.Update(event, value)
	}
	return k.module.Write(ctx, state)
}

// write sends a round's events, and measures the time that the handler spends on them.
func (k *keyFlows) write(ctx context.Context, w workload) (measurement, error) {
	if err := k.sendEvents(ctx, w); err != nil {
		return measurement{}, err
	}

	var took time.Duration
	for {
		select {
		case poll := <-k.polls:
			took += poll.took
			if poll.next == k.sent {
				return throughput(w, took), nil
			}
		case err := <-k.ended:
			k.ended <- nil
			return measurement{}, errors.Join(errors.New("the module exited before it had processed all events"), err)
		}
	}
}

func (k *keyFlows) sendEvents(ctx context.Context, w workload) error {
	all, isFirstRound := values(w.bytes), k.sent == 0

	var failed firstError
	var event *kgo.Record
	for i := range w.writes {
		event = &kgo.Record{Key: keyOf(i)}
		if isFirstRound {
			event.Value = all[i%len(all)]
		}
		k.producer.Produce(ctx, event, func(_ *kgo.Record, err error) { failed.set(err) })
	}
	if err := k.producer.Flush(ctx); err != nil {
		return err
	}

	k.sent = event.Offset + 1
	return failed.err
}

// close also checks that the offset of the last event has committed.
func (k *keyFlows) close() error {
	if k.producer == nil {
		return nil
	}
	defer k.producer.Close()
	if err := k.ours.close(); err != nil || k.sent == 0 {
		return err
	}

	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	offsets, err := kadm.NewClient(k.producer).FetchOffsets(ctx, k.state) // the group has the name of its snapshot topic
	if err != nil {
		return err
	}
	if committed, _ := offsets.Lookup(k.input, 0); committed.At != k.sent {
		return fmt.Errorf("the committed offset is %d instead of %d", committed.At, k.sent)
	}
	return nil
}
