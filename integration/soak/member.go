package main

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"os/exec"
	"os/signal"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
)

const memberEnv = "PERSISTENCE_SOAK_MEMBER"

// unflushed is the exit status of a member that was closed with a write under way and
// said so: a broker that has only just come back may take longer than RevokeTimeout. The
// logs tell whether such a write was committed, once or not at all.
const unflushed = 3

// memberMain runs a member, if this process is one, and exits.
func memberMain() {
	spec := os.Getenv(memberEnv)
	if spec == "" {
		return
	}
	var brokers, fence, persist, pace string
	var seed uint64
	var w world
	_, err := fmt.Sscan(spec, &brokers, &w.input, &w.state, &w.output, &w.dead, &w.group, &fence, &persist, &pace, &seed)
	w.brokers = strings.Split(brokers, ",")
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	every, bad := time.ParseDuration(persist)
	often, worse := time.ParseDuration(pace)
	switch err = errors.Join(err, bad, worse); {
	case err != nil:
	case os.Getenv(storeEnv) != "":
		instance, options := diskOptions(os.Getenv(storeEnv))
		err = fenced(ctx, w, every, instance, options...)
	case fence == "true":
		err = fenced(ctx, w, every, disturbed(ctx, seed, often))
	default:
		err = naive(ctx, w)
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		if errors.As(err, new(*persistence.UnflushedError)) {
			os.Exit(unflushed)
		}
		os.Exit(1)
	}
	os.Exit(0)
}

// membership is short, so that the others soon go on.
func membership(w world) []kgo.Opt {
	return append(impatient(w.brokers), kgo.ConsumerGroup(w.group), kgo.ConsumeTopics(w.input),
		kgo.SessionTimeout(3*time.Second), kgo.RebalanceTimeout(3*time.Second), kgo.HeartbeatInterval(500*time.Millisecond),
		kgo.FetchMaxWait(200*time.Millisecond), kgo.ConsumeResetOffset(kgo.NewOffset().AtStart()))
}

var errPoison = errors.New("it is poison")

// paddedState is a state as it is stored.
type paddedState struct {
	state
	Padding string `json:",omitempty"`
}

// fenced is a member that uses the library. disk is empty if its state is in memory.
func fenced(ctx context.Context, w world, every time.Duration, kafka kgo.Opt, disk ...persistence.Option) error {
	policy := flow.EveryEvent()
	if every > 0 {
		policy = flow.Every(every)
	}
	f, err := flow.New(flow.Spec[paddedState]{
		Codec:   flow.JSON[paddedState](1),
		Persist: policy,
		Poison:  flow.DeadLetters(w.dead),
		Fold: func(_ context.Context, k *flow.Key[paddedState], e *kgo.Record) error {
			number := numberOf(e.Value)
			if isPoison(number) {
				return errPoison
			}
			if k.State.state = k.State.fold(number); len(disk) > 0 {
				k.State.Padding = fmt.Sprintf("%0*d", diskPadding, number)
			}
			k.Emit(&kgo.Record{Topic: w.output, Key: e.Key, Value: []byte(strconv.Itoa(number) + ":" + strconv.Itoa(k.State.Count))})
			return nil
		},
	})
	if err != nil {
		return err
	}
	module, err := persistence.New(append(disk,
		persistence.Kafka(append(membership(w), kafka)...),
		persistence.SnapshotTopic(w.state),
		persistence.TransactionalIDPrefix(w.group),
		persistence.TransactionTimeout(10*time.Second),
		persistence.CommitInterval(500*time.Millisecond),
		persistence.Logger(slog.New(slog.NewTextHandler(os.Stderr, &slog.HandlerOptions{Level: slog.LevelWarn}))),
	)...)
	if err != nil {
		return err
	}
	defer module.Close(context.Background())
	if len(disk) > 0 {
		go printRestores(ctx, module)
	}
	return f.Run(ctx, module)
}

// members are the processes. One that ends is replaced, as a supervisor does.
type members struct {
	spec string
	seed uint64
	tell func(string, ...any)

	mu      sync.Mutex
	running []*member
	started int
}

type member struct {
	name   string
	cmd    *exec.Cmd
	store  string // its directory; empty without -store
	events *events
	stderr tail
	ended  chan struct{}
	err    error // once ended
	paused bool
}

func newMembers(cfg config, w *world, tell func(string, ...any)) *members {
	return &members{spec: w.spec(cfg), seed: cfg.seed, tell: tell}
}

// start starts a member with the given store directory, which may be empty.
func (ms *members) start(store string) (*member, error) {
	self, err := os.Executable()
	if err != nil {
		return nil, err
	}
	ms.mu.Lock()
	defer ms.mu.Unlock()
	ms.started++
	m := &member{name: fmt.Sprintf("member %d", ms.started), cmd: exec.Command(self, "-test.run=^$"), store: store, events: newEvents(), ended: make(chan struct{})}
	m.cmd.Env = append(os.Environ(), fmt.Sprint(memberEnv, "=", ms.spec, " ", ms.seed+uint64(ms.started)), storeEnv+"="+store)
	m.cmd.Stdout, m.cmd.Stderr = m.events, &m.stderr
	if err := m.cmd.Start(); err != nil {
		return nil, fmt.Errorf("starting a member: %w", err)
	}
	go func() {
		m.err = m.cmd.Wait()
		close(m.ended)
	}()
	ms.running = append(ms.running, m)
	return m, nil
}

func (ms *members) all() []*member {
	ms.mu.Lock()
	defer ms.mu.Unlock()
	return slices.Clone(ms.running)
}

// replace starts a member for each that has ended.
func (ms *members) replace() error {
	ms.mu.Lock()
	var left, gone []*member
	for _, m := range ms.running {
		select {
		case <-m.ended:
			gone = append(gone, m)
			ms.tell("%s ended: %v: %s", m.name, m.err, m.stderr.last())
		default:
			left = append(left, m)
		}
	}
	ms.running = left
	ms.mu.Unlock()
	for _, m := range gone {
		if _, err := ms.start(m.store); err != nil {
			return err
		}
	}
	return nil
}

// pick returns one that is running and not paused, if another such one is left.
func (ms *members) pick(n int) *member {
	ms.mu.Lock()
	defer ms.mu.Unlock()
	var up []*member
	for _, m := range ms.running {
		if !m.paused {
			up = append(up, m)
		}
	}
	if len(up) < 2 {
		return nil
	}
	return up[n%len(up)]
}

// kill ends a process, which is replaced.
func (ms *members) kill(m *member) error {
	ms.remove(m)
	_, err := ms.start(m.store)
	return err
}

// remove kills a process and waits for its end.
func (ms *members) remove(m *member) {
	_ = m.cmd.Process.Kill() // it may have ended by itself
	<-m.ended
	ms.mu.Lock()
	defer ms.mu.Unlock()
	ms.running = slices.DeleteFunc(ms.running, func(other *member) bool { return other == m })
}

// freeze stops a process as SIGSTOP does, and thaw lets it go on.
func (ms *members) freeze(m *member) { ms.signal(m, syscall.SIGSTOP, true) }
func (ms *members) thaw(m *member)   { ms.signal(m, syscall.SIGCONT, false) }

func (ms *members) signal(m *member, s syscall.Signal, paused bool) {
	ms.mu.Lock()
	defer ms.mu.Unlock()
	m.paused = paused
	_ = m.cmd.Process.Signal(s) // it may have ended by itself
}

// stopAll ends all in order.
func (ms *members) stopAll(ctx context.Context) error {
	ms.mu.Lock()
	defer ms.mu.Unlock()
	for _, m := range ms.running {
		_ = m.cmd.Process.Signal(syscall.SIGTERM)
	}
	for _, m := range ms.running {
		select {
		case <-m.ended:
		case <-ctx.Done():
			return fmt.Errorf("%s did not end: %w", m.name, context.Cause(ctx))
		}
		switch {
		case m.foundDamage() != nil:
			return m.foundDamage()
		case m.err != nil && m.cmd.ProcessState.ExitCode() == unflushed:
			ms.tell("%s: %s", m.name, m.stderr.last())
		case m.err != nil:
			return fmt.Errorf("%s ended: %w: %s", m.name, m.err, m.stderr.last())
		}
	}
	ms.running = nil
	return nil
}

// killAll is for the end, whatever happened.
func (ms *members) killAll() {
	ms.mu.Lock()
	defer ms.mu.Unlock()
	for _, m := range ms.running {
		_ = m.cmd.Process.Kill()
		<-m.ended
	}
	ms.running = nil
}

// tail keeps the end of what a process says.
type tail struct {
	mu   sync.Mutex
	text []byte
}

func (t *tail) Write(b []byte) (int, error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.text = append(t.text, b...)
	if extra := len(t.text) - 4096; extra > 0 {
		t.text = t.text[extra:]
	}
	return len(b), nil
}

// last is the last line.
func (t *tail) last() string {
	t.mu.Lock()
	defer t.mu.Unlock()
	lines := strings.Split(strings.TrimSpace(string(t.text)), "\n")
	return lines[len(lines)-1]
}
