package runner

import (
	"context"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/slots"
	"github.com/kafkafence/persistence/internal/base/stall"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/failure"
	"github.com/kafkafence/persistence/internal/engine/keystate"
	"github.com/kafkafence/persistence/internal/engine/scheduler"
	"github.com/kafkafence/persistence/internal/state/consumer"
	"github.com/kafkafence/persistence/internal/values/codecs"
)

// partition is a started runner with a real scheduler. It must be used in a synctest bubble.
//
// Its state is a list of keys, which only the codec can copy. The fold blocks for keys that begin with "hung" until unblock.
type partition struct {
	*Runner
	t       *testing.T
	revoked chan struct{}
	unblock func()
	stop    func() // stops the runner and cancels its context
	offset  int64  // of the next event

	mu    sync.Mutex
	began []string // the key of each attempt, and the name of each timer
	errs  []error  // the arguments of Config.Fail
}

// options has the user code and the settings of a partition. All fields are optional.
type options struct {
	fold   func(k *call.Key) error
	encode func()
	poison failure.Policy
	clock  *call.MachineClock
}

func start(t *testing.T, pool *slots.Pool, opts options) *partition {
	unblocked := make(chan struct{})
	p := &partition{t: t, revoked: make(chan struct{})}
	p.unblock = sync.OnceFunc(func() { close(unblocked) })
	if opts.clock == nil {
		opts.clock = new(call.MachineClock)
	}

	slots := pool.Join(1)
	spec := p.newSpec(opts, unblocked)
	spec.Workers = slots.Size()
	c := newScheduler(t, spec, opts.clock)
	p.Runner = New(Config{
		Scheduler:  c,
		Clock:      opts.clock,
		Slots:      slots,
		Waits:      c.Env.Waits,
		Revoked:    p.revoked,
		AfterBurst: func() {},
		OnProgress: func() {},
		Fail: func(err error) {
			p.mu.Lock()
			defer p.mu.Unlock()
			p.errs = append(p.errs, err)
		},
	})

	ctx, cancel := context.WithCancel(t.Context())
	p.Start(ctx)
	p.stop = sync.OnceFunc(func() {
		p.Stop()
		cancel()
	})
	t.Cleanup(func() {
		p.stop()
		p.unblock()
		p.Wait()
	})
	return p
}

func (p *partition) newSpec(opts options, unblocked <-chan struct{}) *call.Spec {
	encode := func(state []string) ([]byte, error) {
		if opts.encode != nil {
			opts.encode()
		}
		return []byte(strings.Join(state, " ")), nil
	}
	decode := func(data []byte) ([]string, error) { return strings.Fields(string(data)), nil }

	return &call.Spec{
		Codec:  codecs.Erase(codecs.New("words", 1, encode, decode)),
		Poison: opts.poison,
		Fold: func(_ context.Context, k *call.Key, _ *kgo.Record) error {
			key := string(k.Key())
			p.record(key)
			if strings.HasPrefix(key, "hung") {
				<-unblocked
			}

			state := k.State.(*[]string)
			*state = append(*state, key)
			if opts.fold == nil {
				return nil
			}
			return opts.fold(k)
		},
		Timer: func(_ context.Context, _ *call.Key, name string) error {
			p.record(name)
			return nil
		},
		AsError: func(f *failure.Failure) error { return f.Err },
		NewKey: func(a *call.Attempt) *call.Key {
			a.State = new([]string)
			return new(call.Key)
		},
	}
}

func newScheduler(t *testing.T, spec *call.Spec, clock *call.MachineClock) *scheduler.Scheduler {
	require.NoError(t, spec.Prepare())
	inputs := &keystate.Inputs{All: []consumer.Input{{Topic: "in"}}}
	store := keystate.NewStore(inputs, keystate.NewCodec(spec.Codec, nil))
	env := &call.Env{
		Spec:            spec,
		Inputs:          inputs,
		Codec:           &store.Codec,
		Clock:           clock,
		Waits:           new(stall.Waits),
		End:             new(call.EndOfTime),
		RollbackEnabled: spec.Poison.NeedsRollback(),
	}
	require.NoError(t, env.Complete(nil))

	return scheduler.New(scheduler.Config{
		Env:     env,
		Store:   store,
		Recycle: func([]call.Task) {},
		OnFlush: func() {},
	})
}

func (p *partition) record(name string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.began = append(p.began, name)
}

// calls returns the calls that have begun.
func (p *partition) calls() []string {
	p.mu.Lock()
	defer p.mu.Unlock()
	return slices.Clone(p.began)
}

// requireFailure checks that the runner has ended the ownership once, with the given error.
func (p *partition) requireFailure(want error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	require.Len(p.t, p.errs, 1)
	require.ErrorIs(p.t, p.errs[0], want)
}

// offer queues an event for each key, and lets the workers run until they block.
func (p *partition) offer(keys ...string) {
	var events []call.Task
	for _, key := range keys {
		events = append(events, call.Task{
			Event:    &kgo.Record{Topic: "in", Key: []byte(key), Offset: p.offset},
			Key:      []byte(key),
			Position: keystate.Position{Offset: p.offset},
			Source:   keystate.InputOffset{Offset: p.offset},
		})
		p.offset++
	}

	p.Do(func() { p.Scheduler.Offer(events, 0, keystate.Position{Offset: p.offset - 1}) })
	synctest.Wait()
}

// collect returns a transaction with all changes, whose encodings have not run.
func (p *partition) collect() *scheduler.Transaction {
	p.Lock()
	defer p.Unlock()

	p.Scheduler.Flush()
	tx, err := p.Scheduler.Collect(time.Now())
	require.NoError(p.t, err)
	return tx
}

// pass advances the virtual time, and lets the workers run until they block.
func pass(d time.Duration) {
	time.Sleep(d)
	synctest.Wait()
}
