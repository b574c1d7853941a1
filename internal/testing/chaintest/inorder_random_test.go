package chaintest_test

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"fmt"
	"log/slog"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/internal/testing/randomrun"
	"github.com/kafkafence/persistence/persistencetest"
	"github.com/kafkafence/persistence/store"
)

var inOrderPrograms = flag.Uint64("inorder.programs", 16, "number of random programs that fold in time order")

// Every call of a fold in time order must see what it sees in a sequential run over the sorted events, whatever the
// faults and the order in which the inputs fill.
func TestInOrderAgreesWithASortedRun(t *testing.T) {
	for seed := range faketest.Seeds(*inOrderPrograms) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			t.Parallel()
			rng := rand.New(rand.NewPCG(seed, 47))
			p := newInOrderProgram(seed, rng)
			persistencetest.Bubble(t, p.partitions, func(c *persistencetest.Cluster) { p.check(t, c, rng) })
		})
	}
}

// inOrderEvent is an event of a random program. Its action says what the fold does.
type inOrderEvent struct {
	id, key, action string
	recordKey       string // differs from key in the input that is rekeyed
	topic           string
	at, delay       int64
	padding         int
	late            bool
}

type inOrderProgram struct {
	partitions  int32
	workers     int
	grace       int64
	localStore  bool
	deadLetters bool
	backlog     bool
	persist     flow.Persist
	inputs      []string         // those that the test fills
	tieOrder    []string         // all inputs that are folded
	logs        [][]inOrderEvent // one for each partition of each input
}

// inOrderKey returns a key with the given prefix that belongs to the partition.
func inOrderKey(prefix string, partition, partitions int32) string {
	for i := 0; ; i++ {
		key := fmt.Sprint(prefix, i)
		if kgo.StickyKeyPartitioner(nil).ForTopic("").Partition(&kgo.Record{Key: []byte(key)}, int(partitions)) == int(partition) {
			return key
		}
	}
}

func newInOrderProgram(seed uint64, rng *rand.Rand) *inOrderProgram {
	p := &inOrderProgram{
		partitions: 1 + rng.Int32N(2), workers: 1 + rng.IntN(3), grace: faketest.Pick[int64](rng, 0, 3, 20), localStore: seed%2 == 1,
		deadLetters: seed/2%2 == 1, backlog: rng.IntN(3) == 0, persist: faketest.Pick(rng, flow.Every(0), flow.Every(20*time.Millisecond), flow.Every(time.Second)),
		tieOrder: faketest.Pick(rng, []string{"a", "b", "link"}, []string{"link", "b", "a"}),
	}
	// A link holds the watermark back until the other inputs are read, so only programs without one fold many events at once.
	if p.inputs = []string{"a", "b", "source"}; seed/4%2 == 1 {
		p.inputs, p.tieOrder = faketest.Pick(rng, p.inputs[:1], p.inputs[:2]), []string{"a", "b"}
	}
	actions := []string{"count", "count", "count", "put", "skip", "unchanged", "delete", "timer", "timer", "expire"}
	if p.deadLetters {
		actions = append(actions, "fail", "bad-output")
	}
	for _, topic := range p.inputs {
		for partition := range p.partitions {
			var log []inOrderEvent
			var highest int64
			for i, now := 0, int64(30); i < 40; i, now = i+1, now+rng.Int64N(4) {
				e := inOrderEvent{id: fmt.Sprint(topic, partition, ".", i), topic: topic, action: faketest.Pick(rng, actions...), delay: rng.Int64N(8),
					at: now - faketest.Pick(rng, 0, 0, 0, rng.Int64N(p.grace+3)), padding: faketest.Pick(rng, 0, 0, 0, 0, 0, 0, 0, 20_000)}
				e.key = inOrderKey(faketest.Pick(rng, "x", "y", "z"), partition, p.partitions)
				if e.recordKey = e.key; topic == "source" {
					e.key = inOrderKey(faketest.Pick(rng, "x", "y", "z"), rng.Int32N(p.partitions), p.partitions)
				}
				highest = max(highest, e.at)
				e.late = e.at+p.grace < highest
				log = append(log, e)
			}
			last := inOrderKey("last", partition, p.partitions)
			p.logs = append(p.logs, append(log, inOrderEvent{id: "last", key: last, recordKey: last, topic: topic, action: "skip", at: 10_000}))
		}
	}
	return p
}

func (e inOrderEvent) record() *kgo.Record {
	return &kgo.Record{Topic: e.topic, Key: []byte(e.recordKey), Timestamp: time.UnixMilli(e.at),
		Value: fmt.Appendf(nil, "%s %s %s %d %s", e.id, e.key, e.action, e.delay, strings.Repeat("-", e.padding))}
}

// inOrderOutcome holds the results of each key.
type inOrderOutcome struct {
	Calls, Dead, Late map[string][]string
	States            map[string]string
}

func newInOrderOutcome() inOrderOutcome {
	return inOrderOutcome{map[string][]string{}, map[string][]string{}, map[string][]string{}, map[string]string{}}
}

// inOrderCall describes what a call sees.
func inOrderCall(name string, now int64, exists bool, state []int, entries int) string {
	return fmt.Sprintf("%s at %d: %t %v %d", name, now, exists, state, entries)
}

func (p *inOrderProgram) spec() flow.Spec[[]int] {
	items := flow.NewMap[string]("items", flow.JSON[int](1))
	emit := func(k *flow.Key[[]int], name string) {
		k.Emit(&kgo.Record{Topic: "calls", Key: k.Key(), Value: []byte(inOrderCall(name, k.Now().UnixMilli(), k.Exists(), k.State, items.Of(k).Len()))})
	}
	spec := flow.Spec[[]int]{
		Codec: flow.JSON[[]int](1), Clock: flow.WatermarkClock, InOrder: true, Grace: time.Duration(p.grace) * time.Millisecond,
		Workers: p.workers, Persist: p.persist, LateTopic: "late", Collections: []flow.Collection{items}, TieOrder: p.tieOrder[:1],
		Timer: func(_ context.Context, k *flow.Key[[]int], name string) error {
			emit(k, name)
			k.State = append(k.State, -1)
			return nil
		},
		Fold: func(_ context.Context, k *flow.Key[[]int], event *kgo.Record) error {
			var e inOrderEvent
			if _, err := fmt.Sscan(string(event.Value), &e.id, &e.key, &e.action, &e.delay); err != nil {
				return err
			}
			if e.action == "skip" {
				k.Skip()
				return nil
			}
			emit(k, fmt.Sprint(e.id, " of ", len(event.Value)))
			if e.action == "unchanged" {
				k.Unchanged()
				return nil
			}
			k.State = append(k.State, int(e.delay))
			switch due := k.Now().Add(time.Duration(e.delay) * time.Millisecond); e.action {
			case "put":
				items.Of(k).Put(e.id, 1)
			case "delete":
				k.Delete()
			case "timer":
				k.SetTimer("timer", due)
			case "expire":
				k.ExpireAt(due)
			case "fail":
				return errors.New("a poison pill")
			case "bad-output":
				k.Emit(&kgo.Record{Topic: "not a topic name"})
			}
			return nil
		},
	}
	if slices.Contains(p.inputs, "source") {
		spec.Rekey = []flow.Rekey{{From: "source", To: "link", Key: func(e *kgo.Record) ([]byte, error) { return []byte(strings.Fields(string(e.Value))[1]), nil }}}
	}
	if p.deadLetters {
		spec.Poison = flow.DeadLetters("dead")
	}
	return spec
}

// model folds each key's events in sorted order.
func (p *inOrderProgram) model() inOrderOutcome {
	want, byKey := newInOrderOutcome(), map[string][]inOrderEvent{}
	for _, log := range p.logs {
		for _, e := range log[:len(log)-1] {
			if e.late {
				want.Late[e.key] = append(want.Late[e.key], e.id)
			} else {
				byKey[e.key] = append(byKey[e.key], e)
			}
		}
	}
	rank := func(e inOrderEvent) int {
		return slices.Index(p.tieOrder, strings.Replace(e.topic, "source", "link", 1))
	}
	for key, events := range byKey {
		slices.SortStableFunc(events, func(a, b inOrderEvent) int { return cmp.Or(cmp.Compare(a.at, b.at), rank(a)-rank(b)) })
		var k struct {
			state         []int
			entries       int
			timer, expiry int64
		}
		empty := k
		fireUntil := func(now int64) {
			if k.timer != 0 && k.timer <= now && (k.expiry == 0 || k.timer < k.expiry) {
				want.Calls[key] = append(want.Calls[key], inOrderCall("timer", k.timer, true, k.state, k.entries))
				k.state, k.timer = append(k.state, -1), 0
			}
			if k.expiry != 0 && k.expiry <= now {
				k = empty
			}
		}
		for _, e := range events {
			switch fireUntil(e.at); e.action {
			case "skip":
				continue
			case "fail", "bad-output":
				want.Dead[key] = append(want.Dead[key], e.id)
				continue
			}
			want.Calls[key] = append(want.Calls[key], inOrderCall(fmt.Sprint(e.id, " of ", len(e.record().Value)), e.at, k.state != nil, k.state, k.entries))
			if e.action != "unchanged" {
				k.state = append(k.state, int(e.delay))
			}
			switch e.action {
			case "put":
				k.entries++
			case "delete":
				k = empty
			case "timer":
				k.timer = e.at + e.delay
			case "expire":
				k.expiry = e.at + e.delay
			}
		}
		if fireUntil(9000); k.state != nil {
			want.States[key] = strings.ReplaceAll(fmt.Sprint(k.state), " ", ",")
		}
	}
	for _, ids := range want.Late {
		slices.Sort(ids)
	}
	return want
}

// inOrderService returns a member that runs spec. started, if not nil, receives each member's flow.
func inOrderService[S any](spec flow.Spec[S], localStore bool, started func(*flow.Flow[S]), own ...persistence.Option) persistencetest.Run {
	stores := make(chan store.Store, 100) // those of the members that have exited
	return func(ctx context.Context, opts ...persistence.Option) error {
		f, err := flow.New(spec)
		if err != nil {
			return err
		}
		if started != nil {
			started(f)
		}
		opts = slices.Concat(opts, []persistence.Option{persistence.Logger(slog.New(slog.DiscardHandler))}, own)
		if localStore {
			local := store.Memory(2 << 10) // the cache holds only a few keys
			select {
			case local = <-stores:
			default:
			}
			defer func() { stores <- local }()
			opts = append(opts, persistence.LocalStore(local))
		}
		module, err := persistence.New(opts...)
		if err != nil {
			return err
		}
		return errors.Join(f.Run(ctx, module), module.Close(context.Background()))
	}
}

func (p *inOrderProgram) check(t *testing.T, c *persistencetest.Cluster, rng *rand.Rand) {
	spec, inputs := p.spec(), p.inputs
	var opts []persistence.Option
	if spec.Rekey != nil {
		inputs, opts = append(inputs, "link"), append(opts, persistence.MergeTieOrder("b"))
	}
	c.SetInputs(inputs...)
	for _, topic := range []string{"calls", "late", "dead"} {
		c.CreateTopic(topic)
	}

	logs := make([][]*kgo.Record, len(p.logs))
	for i, log := range p.logs {
		for _, e := range log {
			logs[i] = append(logs[i], e.record())
		}
	}
	batches := randomrun.Interleave(rng, logs, len(logs), 20)
	if p.backlog {
		batches = randomrun.Backlog(c, batches)
	}
	group := randomrun.Feed(t, rng, c, inOrderService(spec, p.localStore, nil, opts...), batches)
	c.Settle(group.Members...)
	require.NoError(t, group.StopAll())

	got := newInOrderOutcome()
	for _, r := range c.Read("calls") {
		got.Calls[string(r.Key)] = append(got.Calls[string(r.Key)], string(r.Value))
	}
	for topic, ids := range map[string]map[string][]string{"dead": got.Dead, "late": got.Late} {
		for _, r := range c.Read(topic) {
			ids[string(r.Key)] = append(ids[string(r.Key)], strings.Fields(string(r.Value))[0])
		}
	}
	for _, ids := range got.Late {
		slices.Sort(ids)
	}
	maps.Copy(got.States, c.State())
	require.Equal(t, p.model(), got)
	for _, key := range inOrderWaitingKeys(t, c) {
		require.Contains(t, key, "last", "an event is still waiting")
	}
}

// inOrderWaitingKeys returns the keys that have waiting events, and checks that the snapshots agree with the entries.
func inOrderWaitingKeys(t *testing.T, c *persistencetest.Cluster) (keys []string) {
	inventory := format.NewInventory()
	for _, r := range c.Read(c.Snapshots()) {
		id, err := format.Identify(r)
		require.NoError(t, err)
		require.NoError(t, inventory.Add(id, r, false))
	}
	require.Empty(t, inventory.Check().Problems)
	return slices.DeleteFunc(inventory.Keys(), func(key string) bool {
		return !slices.ContainsFunc(inventory.Visible(key), func(e format.Entry) bool { return e.Collection == format.WaitingCollection })
	})
}
