package dialects

import (
	"context"
	"fmt"
	"maps"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sasl/plain"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/store"
)

// patience limits each wait.
const patience = 30 * time.Second

// fixture runs one member of a program at a time.
type fixture struct {
	*testing.T
	program
	env   *kit.Env  // bypasses the proxy
	kafka []kgo.Opt // connects through the proxy
	store store.Store
	log   faketest.Log
	sent  map[string]int // the number of events of each key

	options            []persistence.Option // for the next member
	loseCommitResponse atomic.Bool

	stop   func() // stops the member, and waits for it
	exited chan error
}

// emulate calls test in virtual time, with brokers that have a behavior.
func emulate(t *testing.T, p program, newBehavior func() behavior, test func(f *fixture)) {
	faketest.Bubble(t, func(t *testing.T) {
		backend, _ := kit.Virtual(t, kfake.EnableSASL(), kfake.Superuser("PLAIN", "user", "password"))
		login := kgo.SASL(plain.Auth{User: "user", Pass: "password"}.AsMechanism())
		backend.Opts = append(backend.Opts, login)

		env := kit.NewEnv(t, backend, 1)
		env.CreateTopic(inputTopic, 1, nil)
		env.CreateTopic(outputTopic, 1, map[string]string{"cleanup.policy": "compact"})
		env.CreateTopic(snapshotTopic, 1, map[string]string{"cleanup.policy": "compact"})

		f := &fixture{T: t, program: p, env: env, store: store.Memory(1 << 20), sent: make(map[string]int), stop: func() {}}
		brokers := combine(latency(), lostCommitResponse(&f.loseCommitResponse), newBehavior())
		f.kafka = []kgo.Opt{kgo.SeedBrokers(backend.Brokers...), kgo.Dialer(proxy(backend.Dial, brokers)), login}

		defer time.Sleep(10 * time.Second) // lets the proxy's last fetches end
		defer func() { f.stop() }()
		test(f)
	})
}

// start starts a member, after it has stopped the previous member.
func (f *fixture) start(kafka ...kgo.Opt) {
	f.stop()

	opts := []persistence.Option{persistence.Kafka(f.kafka...), persistence.Kafka(kafka...), persistence.Logger(f.log.Logger())}
	opts = append(opts, f.options...)
	if f.hasLocalStore {
		opts = append(opts, persistence.LocalStore(f.store))
	}

	ctx, cancel := context.WithCancel(context.Background())
	exited := make(chan error, 1)
	go func() {
		defer close(exited)
		exited <- f.run(ctx, opts...)
	}()

	f.exited = exited
	f.stop = func() {
		cancel()
		<-exited
	}
}

// startView starts a view of the fold's state.
func (f *fixture) startView() (view *flow.View[int], stop func()) {
	view, err := flow.NewView(flow.ViewConfig[int]{Topic: snapshotTopic, Codec: flow.JSON[int](1), Logger: f.log.Logger()})
	require.NoError(f, err)

	ctx, cancel := context.WithCancel(context.Background())
	go view.Run(ctx, f.kafka...)
	return view, cancel
}

// send produces one event for each of the given number of keys. The keys are long enough to be compressed.
func (f *fixture) send(keys int) {
	var events []*kgo.Record
	for i := range keys {
		key := strings.Repeat("k", 100) + strconv.Itoa(i)
		f.sent[key]++
		events = append(events, &kgo.Record{Topic: inputTopic, Key: []byte(key), Value: fmt.Appendf(nil, `{"Account":%q}`, key)})
	}
	require.NoError(f, f.env.Admin.ProduceSync(context.Background(), events...).FirstErr())
}

// process is like send, and waits until the committed counts are exact.
func (f *fixture) process(keys int) {
	f.Helper()
	f.send(keys)
	f.awaitCounts(func() map[string]int {
		counts := make(map[string]int)
		for _, r := range f.env.Read(f.counts, 0) {
			counts[string(r.Key)], _ = strconv.Atoi(string(r.Value))
		}
		return counts
	})
}

func (f *fixture) awaitView(view *flow.View[int]) {
	f.Helper()
	f.awaitCounts(func() map[string]int { return maps.Collect(view.All()) })
}

func (f *fixture) awaitCounts(read func() map[string]int) {
	f.Helper()
	timeout := time.After(patience)
	for !maps.Equal(f.sent, read()) {
		select {
		case err := <-f.exited:
			f.Fatalf("the member has exited: %v", err)
		case <-timeout:
			f.Fatalf("the counts are not exact after %v; the log has:\n%s", patience, f.log.String())
		case <-time.After(500 * time.Millisecond):
		}
	}
}

// awaitExit returns the error of a member that must exit within the given time.
func (f *fixture) awaitExit(limit time.Duration) (err error) {
	f.Helper()
	select {
	case err = <-f.exited:
	case <-time.After(limit):
		f.Fatalf("the member still runs after %v; the log has:\n%s", limit, f.log.String())
	}
	return err
}
