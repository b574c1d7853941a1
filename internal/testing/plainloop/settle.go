package plainloop

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/testing/faketest"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

// This file waits for what the members must do once no records arrive: answer queries, and run ticks and expiries.

const (
	// maxTickDelay is how late a tick may be on a quiet topic.
	maxTickDelay = 100 * time.Millisecond
	// settleInterval divides no tick's interval, so that the attempts do not all meet a tick that is committing.
	settleInterval = 370 * time.Millisecond
)

// await repeats check until it returns nil, and replaces the members that end meanwhile.
func (r *run) await(check func() error) {
	deadline := time.Now().Add(kit.Timeout)
	for {
		r.replaceEnded()
		err := check()
		if err == nil {
			return
		}

		if time.Now().After(deadline) {
			r.env.Fatalf("after %v, %v", kit.Timeout, err)
		}
		time.Sleep(settleInterval)
	}
}

// awaitQueries waits until Get and Page return the committed states of each partition.
func (r *run) awaitQueries() {
	for partition := range r.partitions {
		prefix := faketest.Pick(r.random, sharedPrefixes...)
		size := faketest.Pick(r.random, 1, 3, 100)
		r.await(func() error {
			var errs []error
			for _, m := range r.members {
				err := r.checkQueries(m, partition, prefix, size)
				if err == nil {
					return nil
				}
				errs = append(errs, err)
			}
			return fmt.Errorf("no member answers for partition %d: %w", partition, errors.Join(errs...))
		})
	}
}

// checkQueries compares one member's answers with the snapshot topic.
func (r *run) checkQueries(m *member, partition int32, prefix string, pageSize int) error {
	ctx, cancel := context.WithTimeout(r.env.Ctx, time.Second)
	defer cancel()
	p, err := m.module.Partition(partition)
	if err != nil {
		return err
	}

	if r.hasNamedStates {
		return r.checkValueQueries(ctx, m, partition)
	}

	get := p.Get
	if r.partitions == 1 { // otherwise a key does not determine the partition of its records
		get = m.module.Get
	}

	want := r.env.Values(partition)
	for _, key := range allStates {
		state, found, err := get(ctx, []byte(key))
		if err != nil {
			return err
		}
		if string(state.Value) != want[key] || found != (want[key] != "") {
			return fmt.Errorf("Get(%q) returns %q and %t instead of %q", key, state.Value, found, want[key])
		}
	}
	return errors.Join(checkPages(ctx, p, "", pageSize, want), checkPages(ctx, p, prefix, pageSize, want))
}

func checkPages(ctx context.Context, p *persistence.Partition, prefix string, size int, states map[string]string) error {
	var want []string
	for _, key := range slices.Sorted(maps.Keys(states)) {
		if strings.HasPrefix(key, prefix) {
			want = append(want, key+"="+states[key])
		}
	}

	var after []byte
	for {
		page, err := p.Page(ctx, bytesOrNil(prefix), after, size)
		if err != nil {
			return err
		}

		var got []string
		for _, state := range page {
			got = append(got, fmt.Sprintf("%s=%s", state.Key, state.Value))
		}
		wantPage := want[:min(size, len(want))]
		if !slices.Equal(got, wantPage) {
			return fmt.Errorf("Page(%q, %q, %d) returns %q instead of %q", prefix, after, size, got, wantPage)
		}
		if len(page) < size {
			return nil
		}

		want = want[size:]
		after = page[size-1].Key
	}
}

// checkValueQueries is checkQueries for the named states.
func (r *run) checkValueQueries(ctx context.Context, m *member, partition int32) error {
	stored := r.readValues(partition)
	for _, key := range valueKeys {
		if r.partitionOf(key) != partition {
			continue
		}

		for _, s := range slotsOf(key) {
			got, _, err := m.states[s.state].Sub(s.id).Query(ctx, []byte(key))
			if err != nil {
				return err
			}
			if got != stored[s].value {
				return fmt.Errorf("the call of Query of %s returns %v instead of %v", s, got, stored[s].value)
			}
		}
	}
	return nil
}

func (r *run) endFaults() {
	r.setTickTrouble(nil)
	for _, m := range r.members {
		m.network.Heal()
	}
}

// awaitExpiries ends the faults, and waits until the values have expired that are due within the next seconds.
func (r *run) awaitExpiries() {
	const quietTime = 4 * time.Second
	r.endFaults()
	r.replaceTimeless()
	time.Sleep(quietTime)

	quietSince := time.Now().UnixMilli()
	r.await(func() error {
		r.replaceTimeless()
		for partition := range r.partitions {
			for s, stored := range r.readValues(partition) {
				if stored.isDueBy(quietSince) {
					return fmt.Errorf("%s has not expired in the quiet partition %d: %v", s, partition, stored)
				}
			}
		}
		return nil
	})
}

// awaitQuietTicks ends the faults and the ticks' pauses, and waits until each partition gets its ticks promptly without a record.
func (r *run) awaitQuietTicks() {
	r.endFaults()
	r.mustBePrompt.Store(true)

	quietSince := time.Now().UnixMilli()
	r.await(func() error {
		r.replaceTimeless()
		calls := r.copyCalls()
		for partition := range r.partitions {
			for index, k := range r.ticks {
				if !hasPromptTicks(calls, partition, index, k.every, quietSince) {
					return fmt.Errorf("tick %d is late or missing in the quiet partition %d", index, partition)
				}
			}
		}
		return nil
	})
	r.quietSince = quietSince
}

// replaceTimeless replaces each member that has neither ticks nor expiries.
func (r *run) replaceTimeless() {
	for _, m := range slices.Clone(r.members) {
		if !m.hasTicks && !m.expires {
			r.stop(m)
			r.startMember(sequential, true)
		}
	}
}

// hasPromptTicks reports whether a tick has begun in time for two consecutive multiples after since.
func hasPromptTicks(calls []call, partition int32, index int, every time.Duration, since int64) bool {
	isPrompt := make(map[int64]bool)
	for _, c := range calls {
		isMatch := c.script.partition == partition && c.tick == index && c.tickTime > since
		if !isMatch || c.began-c.tickTime > maxTickDelay.Milliseconds() {
			continue
		}
		if isPrompt[c.tickTime-every.Milliseconds()] {
			return true
		}
		isPrompt[c.tickTime] = true
	}
	return false
}
