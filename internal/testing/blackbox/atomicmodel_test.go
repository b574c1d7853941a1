package blackbox

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/tier"
	"github.com/kafkafence/persistence/store"
)

// foldAction applies a record to a key's count, which is 0 if the key has no state. A record's value is an action and a number.
func foldAction(count int, value string) (next int, writes bool, output string) {
	action, _, _ := strings.Cut(value, " ")
	output = fmt.Sprintf("%s at %d", value, count)
	switch action {
	case "add":
		return count + 1, true, output
	case "delete":
		return 0, true, output
	case "report":
		return count, false, output
	}
	return count, false, ""
}

// actionProgram is a function of ProcessAtomically that applies foldAction.
type actionProgram struct {
	asksContains bool
	failsNext    atomic.Bool
}

func (p *actionProgram) process(m *persistence.Module, r *kgo.Record) error {
	time.Sleep(time.Duration(r.Offset*r.Offset%7) * 30 * time.Millisecond)
	if p.failsNext.Swap(false) {
		return errInjected
	}

	var state persistence.Snapshot
	if r.Key != nil {
		var err error
		state, _, err = m.Recover(r.Context, r.Key)
		if err != nil || (p.asksContains && state.Contains(r)) {
			return err
		}
	}

	count, _ := strconv.Atoi(string(state.Value))
	next, writes, output := foldAction(count, string(r.Value))
	if output == "" {
		return nil
	}
	b := persistence.Batch{Outputs: []*kgo.Record{{Topic: "out", Key: r.Key, Value: []byte(output)}}}
	if !writes {
		return m.Apply(r.Context, b)
	}

	var value []byte
	if next > 0 {
		value = []byte(strconv.Itoa(next))
	}
	b.Snapshots = []persistence.Snapshot{state.Update(r, value)}
	return m.Apply(r.Context, b)
}

// Members of a random function fail, stop, join and lose their connections. Each key's outputs must be those of a sequential run.
func TestRandomRunsOfProcessAtomicallyAgreeWithASequentialRun(t *testing.T) {
	tier.Long(t)
	for seed := range faketest.Seeds(20) {
		t.Run(strconv.FormatUint(seed, 10), func(t *testing.T) {
			processTest(t, 2, func(t *testing.T, w *kit.Env) { runRandomActions(t, w, rand.New(rand.NewPCG(seed, 0))) })
		})
	}
}

func runRandomActions(t *testing.T, w *kit.Env, r *rand.Rand) {
	program := &actionProgram{asksContains: r.IntN(2) == 0}
	network := w.NewNetwork()
	network.SetRoundTrip(2 * time.Millisecond)
	hasStore := r.IntN(3) == 0

	var members []*processor
	start := func() {
		opts := []persistence.Option{persistence.Kafka(network.Opt()), persistence.MaxConcurrentCalls(faketest.Pick(r, 1, 3, 100))}
		if hasStore {
			opts = append(opts, persistence.LocalStore(store.Memory(1<<20)))
		}
		members = append(members, startAtomic(w, program.process, opts...))
	}
	start()

	counts := make(map[string]int)
	want := make(map[string][]string)
	var sent [2]int64
	for n := range 120 {
		partition := int32(r.IntN(2))
		record := &kgo.Record{Topic: w.Input, Partition: partition, Value: fmt.Appendf(nil, "report %d", n)}
		if r.IntN(8) > 0 {
			record.Key = fmt.Appendf(nil, "%d-%d", partition, r.IntN(3))
			record.Value = fmt.Appendf(nil, "%s %d", faketest.Pick(r, "add", "add", "add", "delete", "report", "ignore"), n)
		}
		require.NoError(t, w.Admin.ProduceSync(w.Ctx, record).FirstErr())
		sent[partition]++

		key := string(record.Key)
		next, _, output := foldAction(counts[key], string(record.Value))
		counts[key] = next
		if output != "" {
			want[key] = append(want[key], output)
		}

		switch r.IntN(50) {
		case 0, 1, 2:
			program.failsNext.Store(true)
			start()
		case 3:
			faketest.Pick(r, members...).cancel()
			start()
		case 4:
			network.Reconnect()
		case 5, 6, 7, 8, 9:
			time.Sleep(faketest.Pick(r, 50*time.Millisecond, 300*time.Millisecond, 4*time.Second))
		}
	}

	program.failsNext.Store(false)
	start()
	w.Eventually("all records are committed", func() bool { return w.Committed(0).Offset == sent[0] && w.Committed(1).Offset == sent[1] })
	for _, m := range members {
		if err := m.stop(t); !errors.Is(err, errInjected) {
			require.NoError(t, err)
		}
	}

	got := make(map[string][]string)
	for _, output := range w.Read("out", 0) {
		got[string(output.Key)] = append(got[string(output.Key)], string(output.Value))
	}
	slices.Sort(want[""]) // records without a key have no order
	slices.Sort(got[""])
	require.Equal(t, want, got)
}
