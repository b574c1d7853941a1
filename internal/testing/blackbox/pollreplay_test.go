package blackbox

import (
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

const (
	newerStateWarning    = "a redelivered record has read a newer state"
	ignoredRecordWarning = "a finished record could take effect after a takeover"
	sharedStateWarning   = "a shared state seems to contain redelivered records"
)

// pool makes the calls of a worker pool in a handler, in an order that the test chooses.
type pool struct {
	poller
	log faketest.Log // of all owners
}

// poolProgram returns the snapshots to write for a record.
type poolProgram func(*pool, *kgo.Record) []persistence.Snapshot

// poolTest runs test on the polled events. An event is "key=value", with the prefix "other:"
// if it belongs to the secondary input. Each input's events begin at offset 1.
func poolTest(t *testing.T, name, events string, test func(t *testing.T, p *pool, r []*kgo.Record)) {
	t.Run(name, func(t *testing.T) {
		pollTest(t, func(t *testing.T, w *kit.Env) {
			if strings.Contains(events, "other:") {
				w.Secondary = []string{"other"}
				w.CreateTopic("other", 1, nil)
			}

			p := new(pool)
			p.poller = newPoller(w, nil, persistence.Logger(p.log.Logger()))
			p.beginTracking()

			for event := range strings.FieldsSeq(events) {
				event, isSecondary := strings.CutPrefix(event, "other:")
				key, value, _ := strings.Cut(event, "=")
				r := &kgo.Record{Topic: w.Input, Key: []byte(key), Value: []byte(value)}
				if isSecondary {
					r.Topic = "other"
				}
				require.NoError(t, w.Admin.ProduceSync(w.Ctx, r).FirstErr())
				time.Sleep(time.Second) // inputs are merged by timestamp
			}

			test(t, p, p.take(len(strings.Fields(events))))
		})
	})
}

func (p *pool) read(r *kgo.Record, key string) persistence.Snapshot {
	state, _, err := p.Recover(r.Context, []byte(key))
	require.NoError(p.w, err)
	return state
}

func (p *pool) finish(r *kgo.Record, snapshots []persistence.Snapshot) error {
	if err := p.Write(r.Context, snapshots...); err != nil {
		return err
	}
	return p.done(r)
}

func (p *pool) run(program poolProgram, records ...*kgo.Record) {
	for _, r := range records {
		var snapshots []persistence.Snapshot
		if string(r.Key) != "slow" {
			snapshots = program(p, r)
		}
		require.NoError(p.w, p.finish(r, snapshots))
	}
}

// replay abandons the unfinished records, lets the next owner process n records, and returns the resulting states.
func (p *pool) replay(program poolProgram, n int) map[string]string {
	require.NoError(p.w, p.Close(p.w.Ctx))
	p.poller = newPoller(p.w, nil, persistence.Logger(p.log.Logger()))

	p.run(program, p.take(n)...)
	require.NoError(p.w, p.Close(p.w.Ctx))
	return p.w.Values(0)
}

func (p *pool) requireNoWarning() {
	p.w.Helper()
	require.Empty(p.w, p.log.Lines(newerStateWarning))
	require.Empty(p.w, p.log.Lines(ignoredRecordWarning))
}

// countIn counts a record in the state of key, unless the state contains it.
func (p *pool) countIn(r *kgo.Record, key string) []persistence.Snapshot {
	state := p.read(r, key)
	if state.Contains(r) {
		return nil
	}
	return []persistence.Snapshot{state.Update(r, plusOne(state))}
}

// bill counts a charge on the open invoice. The event "close" opens the next invoice.
func (p *pool) bill(r *kgo.Record) []persistence.Snapshot {
	if string(r.Value) == "close" {
		return p.countIn(r, "open/ann")
	}
	return p.countIn(r, fmt.Sprintf("invoice%s/ann", p.read(r, "open/ann").Value))
}

func (p *pool) billUnlessContained(r *kgo.Record) []persistence.Snapshot {
	if p.read(r, "open/ann").Contains(r) {
		return nil
	}
	return p.bill(r)
}

func TestAPoolThatFindsAStateThroughAnother(t *testing.T) {
	tier.Long(t)
	const events = "slow ann=charge ann=close"
	const twoInputs = "other:slow other:ann=charge ann=close"
	want := map[string]string{"invoice/ann": "1", "open/ann": "1"}

	for name, events := range map[string]string{"primary": events, "secondary": "other:slow other:ann=charge other:ann=close"} {
		poolTest(t, "is reported in the "+name+" input", events, func(t *testing.T, p *pool, r []*kgo.Record) {
			p.run((*pool).bill, r[1:]...)
			require.Contains(t, p.replay((*pool).bill, 3), "invoice1/ann", "the charge is on a second invoice")
			require.Len(t, p.log.Lines(newerStateWarning, "read_key=open/ann", "written_key=invoice1/ann", "offset=2"), 1)
		})
	}

	poolTest(t, "is reported if the record itself moves the pointer", "slow ann", func(t *testing.T, p *pool, r []*kgo.Record) {
		number := func(p *pool, r *kgo.Record) []persistence.Snapshot {
			open := p.read(r, "open/ann")
			return append(p.bill(r), open.Update(r, plusOne(open)))
		}

		p.run(number, r[1])
		p.requireNoWarning()
		require.Contains(t, p.replay(number, 2), "invoice1/ann")
		require.Len(t, p.log.Lines(newerStateWarning, "read_key=open/ann", "written_key=invoice1/ann"), 1)
	})

	poolTest(t, "is right if it asks both", events, func(t *testing.T, p *pool, r []*kgo.Record) {
		p.run((*pool).billUnlessContained, r[1:]...)
		require.Equal(t, want, p.replay((*pool).billUnlessContained, 3))
		require.Empty(t, p.log.Lines(sharedStateWarning))
		p.requireNoWarning()
	})

	poolTest(t, "is reported with two inputs if it only asks both", twoInputs, func(t *testing.T, p *pool, r []*kgo.Record) {
		p.run((*pool).billUnlessContained, r[1:]...)
		require.Contains(t, p.replay((*pool).billUnlessContained, 2), "invoice1/ann")
		require.Len(t, p.log.Lines(ignoredRecordWarning, "state_key=open/ann"), 1)
	})

	poolTest(t, "is right with two inputs if it writes both", twoInputs, func(t *testing.T, p *pool, r []*kgo.Record) {
		writeBoth := func(p *pool, r *kgo.Record) []persistence.Snapshot {
			snapshots := p.billUnlessContained(r)
			if snapshots == nil || string(r.Value) == "close" {
				return snapshots
			}
			open := p.read(r, "open/ann")
			return append(snapshots, open.Update(r, open.Value))
		}

		p.run(writeBoth, r[1:]...)
		require.Equal(t, want, p.replay(writeBoth, 2))
		p.requireNoWarning()
	})

	poolTest(t, "may look up the state of another record key", "ann=charge clerk=close", func(t *testing.T, p *pool, r []*kgo.Record) {
		p.run((*pool).bill, r[1])
		require.Equal(t, map[string]string{"invoice1/ann": "1", "open/ann": "1"}, p.replay((*pool).bill, 2))
		p.requireNoWarning()
	})
}

// poolSubscriptions ignores a cancellation without a subscription.
func poolSubscriptions(key string, writesUnchanged bool) poolProgram {
	return func(p *pool, r *kgo.Record) []persistence.Snapshot {
		state := p.read(r, key)
		switch {
		case state.Contains(r):
			return nil
		case string(r.Value) == "subscribed":
			return []persistence.Snapshot{state.Update(r, r.Value)}
		case state.Value != nil:
			return []persistence.Snapshot{state.Update(r, []byte("canceled"))}
		case writesUnchanged:
			return []persistence.Snapshot{state.Update(r, state.Value)}
		}
		return nil
	}
}

func TestAPoolThatIgnoresARecordOfAnotherInput(t *testing.T) {
	tier.Long(t)
	for key, events := range map[string]string{
		"ann":       "other:slow other:ann=cancel ann=subscribed",
		"state/ann": "slow ann=cancel other:ann=subscribed",
	} {
		poolTest(t, "is reported before the takeover for "+key, events, func(t *testing.T, p *pool, r []*kgo.Record) {
			p.run(poolSubscriptions(key, false), r[1:]...)
			warnings := p.log.Lines(ignoredRecordWarning, "record_key=ann", "state_key="+key, "offset=2")

			require.Equal(t, "canceled", p.replay(poolSubscriptions(key, false), 2)[key])
			require.Len(t, warnings, 1)
		})

		poolTest(t, "is right if it writes the unchanged "+key, events, func(t *testing.T, p *pool, r []*kgo.Record) {
			p.run(poolSubscriptions(key, true), r[1:]...)
			require.Equal(t, "subscribed", p.replay(poolSubscriptions(key, true), 2)[key])
			p.requireNoWarning()
		})
	}

	poolTest(t, "is right if that input is in order", "slow bob=subscribed other:ann=cancel ann=subscribed", func(t *testing.T, p *pool, r []*kgo.Record) {
		program := func(p *pool, r *kgo.Record) []persistence.Snapshot {
			return poolSubscriptions(string(r.Key), false)(p, r)
		}

		p.run(program, r[1:]...)
		require.Equal(t, "subscribed", p.replay(program, 3)["ann"])
		p.requireNoWarning()
	})
}

// This loop makes the same calls as a pool that ignores a record, but needs the opposite answer from Contains.
func TestAWriteDoesNotCoverABufferedRecordOfAnotherInput(t *testing.T) {
	poolTest(t, "write-behind", "other:bob other:ann ann", func(t *testing.T, p *pool, r []*kgo.Record) {
		count := func(p *pool, r *kgo.Record) []persistence.Snapshot { return p.countIn(r, string(r.Key)) }

		// The secondary input is counted in memory. Its first record holds the offset back until the counts are written.
		require.False(t, p.state(r[0]).Contains(r[0]))
		require.False(t, p.state(r[1]).Contains(r[1]))
		require.NoError(t, p.done(r[1]))
		p.run(count, r[2])

		require.Equal(t, map[string]string{"ann": "2", "bob": "1"}, p.replay(count, 2))
	})
}

func TestAPoolThatSharesAState(t *testing.T) {
	tier.Long(t)
	total := func(p *pool, r *kgo.Record) []persistence.Snapshot { return p.countIn(r, "total") }

	poolTest(t, "fails with both keys", "ann bob", func(t *testing.T, p *pool, r []*kgo.Record) {
		p.run(total, r[1])

		err := p.finish(r[0], total(p, r[0]))
		requireKeyOrderError(t, err)
		require.Regexp(t, `"ann".*"total".*the same goroutine`, err.Error())
	})

	poolTest(t, "reports a record that was overtaken before a takeover", "ann bob", func(t *testing.T, p *pool, r []*kgo.Record) {
		p.run(total, r[1])
		require.NoError(t, p.Close(p.w.Ctx))

		p.poller = newPoller(p.w, nil, persistence.Logger(p.log.Logger()))
		r = p.take(2)
		p.run(total, r[1], r[0])
		require.Equal(t, "1", p.w.Values(0)["total"])
		require.Len(t, p.log.Lines(sharedStateWarning, "state_key=total"), 1)
	})

	poolTest(t, "is right if the state's records are in order", "slow ann bob eve", func(t *testing.T, p *pool, r []*kgo.Record) {
		p.run(total, r[1], r[2])
		require.Equal(t, "3", p.replay(total, 4)["total"])
		require.Empty(t, p.log.Lines(sharedStateWarning))
		p.requireNoWarning()
	})

	poolTest(t, "is right if it asks only the record's own state", "ann bob eve", func(t *testing.T, p *pool, r []*kgo.Record) {
		guarded := func(p *pool, r *kgo.Record) []persistence.Snapshot {
			own := p.countIn(r, string(r.Key))
			if own == nil {
				return nil
			}
			shared := p.read(r, "total")
			return append(own, shared.Update(r, plusOne(shared)))
		}

		p.run(guarded, r[2], r[1])
		require.Equal(t, "3", p.replay(guarded, 3)["total"])
		require.Empty(t, p.log.Lines(sharedStateWarning))
		p.requireNoWarning()
	})
}
