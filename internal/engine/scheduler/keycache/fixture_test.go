package keycache

import (
	"context"
	"fmt"
	"log/slog"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/slots"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/keystate"
	"github.com/kafkafence/persistence/internal/engine/keystate/timer"
	"github.com/kafkafence/persistence/internal/engine/scheduler"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/state/consumer"
	"github.com/kafkafence/persistence/internal/state/localcopy"
	"github.com/kafkafence/persistence/internal/values/codecs"
	"github.com/kafkafence/persistence/store"
)

const (
	budget    = 64 << 10
	manyKeys  = budget / cacheItemBytes // more than the budget can hold
	slotCount = 4
)

// disk is a store whose reads can be slow or fail.
type disk struct {
	store.DB
	delay time.Duration
	err   error
}

func (d *disk) Open(context.Context) (store.DB, error) { return d, nil }

func (d *disk) Get(key []byte) ([]byte, bool, error) {
	time.Sleep(d.delay) // simulates a slow read
	if d.err != nil {
		return nil, false, d.err
	}
	return d.DB.Get(key)
}

// member has the local copies, which follow no topic. Committed rows stay in their lease, and other keys are sought on the disk.
type member struct {
	t      *testing.T
	disk   *disk
	copies *localcopy.Set
}

func newMember(t *testing.T) *member {
	db, err := store.Memory(budget).Open(t.Context())
	require.NoError(t, err)

	m := &member{t: t, disk: &disk{DB: db}}
	m.copies, err = localcopy.Open(t.Context(), localcopy.Config{Store: m.disk, Logger: slog.New(slog.DiscardHandler)})
	require.NoError(t, err)
	return m
}

// partition drives a cache in place of the scheduler, and is its Owner.
type partition struct {
	*Cache
	t        *testing.T
	position int64 // of the next event

	busy    string          // the key that is in a call
	changed map[string]bool // the keys with a pending change
	ticking bool
	wakes   int
}

func (m *member) partition(id int32) *partition {
	slots := slots.NewPool(slotCount).Join(1)
	require.True(m.t, slots.TryTake()) // that of the worker which runs the loads

	inputs := &keystate.Inputs{All: []consumer.Input{{Topic: "in"}}}
	codec := keystate.NewCodec(codecs.Erase(codecs.JSON[int](1)), nil)
	p := &partition{t: m.t, changed: make(map[string]bool)}
	p.Cache = New(Config{
		Lease: m.copies.Acquire(id, localcopy.LeaseConfig{}),
		Store: keystate.NewStore(inputs, codec),
		Slots: slots,
		Owner: p,
	})
	p.Join()
	return p
}

func (p *partition) TryLock() bool   { return true }
func (p *partition) Unlock()         {}
func (p *partition) IsTicking() bool { return p.ticking }
func (p *partition) Wake()           { p.wakes++ }

func (p *partition) Pins(key string, _ *keystate.Entry) (pinned, flushing bool) {
	if key == p.busy {
		return true, false
	}
	return p.changed[key], p.changed[key]
}

// row returns a key's snapshot with the state 7 and no source offset.
func (p *partition) row(key string, timers ...timer.Timer) localcopy.Row {
	headers := []kgo.RecordHeader{{Key: format.FlowCodec, Value: codecs.Tag(p.Store.Codec.Untyped, 1)}}
	if len(timers) > 0 {
		headers = append(headers, kgo.RecordHeader{Key: format.FlowTimers, Value: timer.Format(timers)})
	}
	return localcopy.Row{Key: []byte(key), Value: []byte("7"), Source: -1, Headers: headers}
}

// put makes rows readable, as a commit does.
func (p *partition) put(rows ...localcopy.Row) { p.Lease.Committed(rows, 1) }

// commitOffset reports that all events so far are committed.
func (p *partition) commitOffset() { p.Committed(p.position, []int64{p.position - 1}) }

func (p *partition) has(key string) bool { return p.Store.Get(key) != nil }

func (p *partition) run(l scheduler.Load) error {
	l.Read(p.t.Context())
	return l.Install()
}

// load reads the first key, while events of all the keys are queued.
func (p *partition) load(keys ...string) error {
	var queued []*call.Task
	for i, key := range keys {
		queued = append(queued, &call.Task{Key: []byte(key), Position: keystate.Position{Offset: p.position + int64(i)}})
	}
	return p.run(p.LoadKey(queued[0], slices.Values(queued)))
}

// use begins the call of the next event, for which it loads the key if necessary.
func (p *partition) use(key string) *keystate.Entry {
	if !p.has(key) {
		require.NoError(p.t, p.load(key))
	}

	e := p.Store.Get(key)
	p.Use(e, p.position)
	p.position++
	return e
}

// advance is use for an event that moves the key's source offset.
func (p *partition) advance(key string) *keystate.Entry {
	e := p.use(key)
	e.SourceOffset = p.position - 1
	p.Advanced(e)
	return e
}

// flood uses so many new keys that all earlier ones are evicted, unless something keeps them.
func (p *partition) flood() {
	for range manyKeys {
		p.use(fmt.Sprint("flood ", p.position))
	}
}

// numbered returns n keys in ascending order.
func numbered(n int) (keys []string) {
	for i := range n {
		keys = append(keys, fmt.Sprintf("key %03d", i))
	}
	return keys
}
