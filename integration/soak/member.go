package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"os/signal"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/integration/internal/soaktest"
	"github.com/kafkafence/persistence/internal/testing/subprocess"
)

const memberEnv = "PERSISTENCE_SOAK_MEMBER"

// exitUnflushed is the exit status of a member that reported an UnflushedError. This is allowed, because a
// broker that has just restarted may take longer than RevokeTimeout. The final check still requires each input
// to take effect once.
const exitUnflushed = 3

// memberMain runs a member, if this process is one, and exits.
func memberMain() {
	spec := os.Getenv(memberEnv)
	if spec == "" {
		return
	}
	var brokers, fence, persist, pace string
	var seed uint64
	var w env
	_, err := fmt.Sscan(spec, &brokers, &w.input, &w.state, &w.output, &w.dead, &w.group, &w.tables, &w.sequential, &fence, &persist, &pace, &seed)
	w.brokers = strings.Split(brokers, ",")
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	every, persistErr := time.ParseDuration(persist)
	faultInterval, paceErr := time.ParseDuration(pace)
	switch err = errors.Join(err, persistErr, paceErr); {
	case err != nil:
	case os.Getenv(storeEnv) != "":
		instance, options := diskOptions(os.Getenv(storeEnv))
		err = runFenced(ctx, w, every, instance, options...)
	case fence == "true":
		err = runServices(ctx, w, every, func() kgo.Opt { return faultyNetwork(ctx, seed, faultInterval) })
	default:
		err = runNaive(ctx, w)
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, strings.ReplaceAll(err.Error(), "\n", "; ")) // the parent reports only the last line
		if errors.As(err, new(*persistence.UnflushedError)) {
			os.Exit(exitUnflushed)
		}
		os.Exit(1)
	}
	os.Exit(0)
}

// runServices runs the flow, the service of loop.go and the job until one of them ends. Each has its own network, so
// that a fault for the next request hits them all.
func runServices(ctx context.Context, w env, every time.Duration, newNetwork func() kgo.Opt) error {
	ctx, cancel := context.WithCancel(ctx)
	ended := make(chan error)
	go func() { ended <- runFenced(ctx, w, every, newNetwork()) }()
	go func() { ended <- runLoop(ctx, w.withLoopNames(), newNetwork()) }()
	go func() {
		ended <- w.newJob(flow.Every(every)).Run(ctx, moduleOptions(append(consumerOptions(w), newNetwork()))...)
	}()

	first := <-ended
	cancel()
	all := []error{first, <-ended, <-ended}

	// An UnflushedError is allowed, so it must not hide another error.
	for _, err := range all {
		if err != nil && !errors.As(err, new(*persistence.UnflushedError)) {
			return err
		}
	}
	return cmp.Or(all...)
}

// groupOptions returns the options of a consumer in the group of w.
func groupOptions(w env) []kgo.Opt {
	return append(consumerOptions(w), kgo.ConsumerGroup(w.group), kgo.ConsumeTopics(w.input))
}

// consumerOptions uses short timeouts, so that other members take over quickly.
func consumerOptions(w env) []kgo.Opt {
	return append(soaktest.ClientOptions(w.brokers),
		kgo.SessionTimeout(3*time.Second), kgo.RebalanceTimeout(3*time.Second), kgo.HeartbeatInterval(500*time.Millisecond),
		kgo.FetchMaxWait(200*time.Millisecond), kgo.ConsumeResetOffset(kgo.NewOffset().AtStart()))
}

// moduleOptions returns the options that all services have in common.
func moduleOptions(kafka []kgo.Opt) []persistence.Option {
	return []persistence.Option{
		persistence.Kafka(kafka...),
		persistence.TransactionTimeout(10 * time.Second),
		// Without it, a member would exit if its network is cut before any broker has answered.
		persistence.OutageTimeout(5 * time.Minute),
		persistence.CommitInterval(500 * time.Millisecond),
		persistence.Logger(memberLogger()),
	}
}

var errPoison = errors.New("poison input")

// paddedState is a state as it is stored.
type paddedState struct {
	state
	Padding string `json:",omitempty"`
}

// outputRecord returns the output of an input, given its key's state after it.
func (w *env) outputRecord(key []byte, number int, after state) *kgo.Record {
	return &kgo.Record{Topic: w.output, Key: key, Value: []byte(strconv.Itoa(number) + ":" + strconv.Itoa(after.Count))}
}

// runFenced runs a member of the flow. disk is empty if its state is in memory.
func runFenced(ctx context.Context, w env, every time.Duration, kafka kgo.Opt, disk ...persistence.Option) error {
	f, err := flow.New(flow.Spec[paddedState]{
		Codec:   flow.JSON[paddedState](1),
		Persist: flow.Every(every),
		Poison:  flow.DeadLetters(w.dead),
		Fold: func(_ context.Context, k *flow.Key[paddedState], e *kgo.Record) error {
			number := numberOf(e.Value)
			if isPoison(number) {
				return errPoison
			}

			k.State.state = k.State.fold(number)
			if len(disk) > 0 {
				k.State.Padding = fmt.Sprintf("%0*d", diskPadding, number)
			}
			k.Emit(w.outputRecord(e.Key, number, k.State.state))
			return nil
		},
	})
	if err != nil {
		return err
	}

	module, err := persistence.New(append(slices.Concat(disk, moduleOptions(append(groupOptions(w), kafka))),
		persistence.SnapshotTopic(w.state),
		persistence.TransactionalIDPrefix(w.group),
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

// members supervises the member processes.
type members struct {
	unfenced bool // they do not use the library
	spec     string
	seed     uint64
	logDir   string
	logf     func(string, ...any)

	mu      sync.Mutex
	running []*member
	started int
}

type member struct {
	*subprocess.Process
	name   string
	store  string // its directory; empty without -store
	events *events
	paused bool
}

func newMembers(cfg config, w *env, logDir string, logf func(string, ...any)) *members {
	return &members{spec: w.spec(cfg), seed: cfg.seed, unfenced: !cfg.fence, logDir: logDir, logf: logf}
}

// start starts a member with the given store directory, which may be empty.
func (ms *members) start(store string) (*member, error) {
	ms.mu.Lock()
	defer ms.mu.Unlock()
	ms.started++
	m := &member{name: fmt.Sprintf("member %d", ms.started), store: store, events: newEvents()}
	spec := fmt.Sprint(ms.spec, " ", ms.seed+uint64(ms.started))
	logFile := filepath.Join(ms.logDir, fmt.Sprintf("member-%d.log", ms.started))
	var err error
	if m.Process, err = subprocess.StartSelf(m.events, memberEnv+"="+spec, storeEnv+"="+store, logFileEnv+"="+logFile); err != nil {
		return nil, err
	}
	ms.running = append(ms.running, m)
	return m, nil
}

func (ms *members) all() []*member {
	ms.mu.Lock()
	defer ms.mu.Unlock()
	return slices.Clone(ms.running)
}

// checkRunning fails if a member has exited by itself.
func (ms *members) checkRunning() error {
	for _, m := range ms.all() {
		if !m.HasEnded() {
			continue
		}
		if err := ms.kill(m); err != nil { // it replaces a member without fencing
			return err
		}
	}
	return nil
}

// judgeExit returns the error for a member that has exited by itself. Members without fencing may do that, because their
// run must reach the check of the results.
func (ms *members) judgeExit(m *member) error {
	err := fmt.Errorf("%s exited by itself: %v: %s", m.name, m.Wait(), m.LastLine())
	if ms.unfenced {
		ms.logf("%v", err)
		return nil
	}
	ms.logf("the log of %s ends with:\n%s", m.name, m.Stderr())
	return err
}

// pick returns a running member that is not paused, or nil if there are fewer than two.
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

// kill kills a member and starts a replacement.
func (ms *members) kill(m *member) error {
	if err := ms.remove(m); err != nil {
		return err
	}
	_, err := ms.start(m.store)
	return err
}

// remove kills a member and waits for it to exit. It fails if the member has exited by itself first.
func (ms *members) remove(m *member) error {
	exitedBefore := m.HasEnded() // the system may have killed it
	m.Kill()
	ms.forget(m)

	if exitedBefore || !m.diedOf(syscall.SIGKILL) {
		return ms.judgeExit(m)
	}
	return nil
}

func (ms *members) forget(m *member) {
	ms.mu.Lock()
	defer ms.mu.Unlock()
	ms.running = slices.DeleteFunc(ms.running, func(other *member) bool { return other == m })
}

// pause sends SIGSTOP, and resume sends SIGCONT.
func (ms *members) pause(m *member)  { ms.signal(m, syscall.SIGSTOP, true) }
func (ms *members) resume(m *member) { ms.signal(m, syscall.SIGCONT, false) }

func (ms *members) signal(m *member, s syscall.Signal, paused bool) {
	ms.mu.Lock()
	defer ms.mu.Unlock()
	m.paused = paused
	m.Signal(s)
}

// stopAll stops all members gracefully.
func (ms *members) stopAll(ctx context.Context) error {
	if err := ms.checkRunning(); err != nil {
		return err
	}

	ms.mu.Lock()
	defer ms.mu.Unlock()
	for _, m := range ms.running {
		m.Signal(syscall.SIGTERM)
	}
	for _, m := range ms.running {
		select {
		case <-m.Ended():
		case <-ctx.Done():
			return fmt.Errorf("%s did not exit: %w", m.name, context.Cause(ctx))
		}
		switch {
		case m.foundDamage() != nil:
			return m.foundDamage()
		case m.isUnflushed():
			ms.logf("%s: %s", m.name, m.LastLine())
		case m.Wait() != nil:
			return fmt.Errorf("%s exited: %w: %s", m.name, m.Wait(), m.LastLine())
		}
	}
	ms.running = nil
	return nil
}

// killAll kills the members that are still running.
func (ms *members) killAll() {
	ms.mu.Lock()
	defer ms.mu.Unlock()
	for _, m := range ms.running {
		m.Kill()
	}
	ms.running = nil
}

// diedOf waits for the member to exit, and reports whether the signal has ended it.
func (m *member) diedOf(s syscall.Signal) bool {
	exit, ok := errors.AsType[*exec.ExitError](m.Wait())
	if !ok {
		return false
	}
	status := exit.Sys().(syscall.WaitStatus)
	return status.Signaled() && status.Signal() == s
}

// isUnflushed waits for the member to exit, and reports whether its status is exitUnflushed.
func (m *member) isUnflushed() bool {
	exit, ok := errors.AsType[*exec.ExitError](m.Wait())
	return ok && exit.ExitCode() == exitUnflushed
}
