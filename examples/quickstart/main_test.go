package main

import (
	"bytes"
	"context"
	"errors"
	"io"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"go.uber.org/goleak"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

var small = []string{"-events", "6000", "-keys", "200", "-partitions", "4"}

// terminal captures output and calls onMatch once text has appeared.
type terminal struct {
	mu      sync.Mutex
	buf     bytes.Buffer
	text    string
	onMatch func()
}

func (t *terminal) Write(b []byte) (int, error) {
	t.mu.Lock()
	defer t.mu.Unlock()
	n, err := t.buf.Write(b)
	if t.onMatch != nil && strings.Contains(t.buf.String(), t.text) {
		t.onMatch()
		t.onMatch = nil
	}
	return n, err
}

func (t *terminal) last() string {
	t.mu.Lock()
	defer t.mu.Unlock()
	lines := strings.Split(strings.TrimSuffix(t.buf.String(), "\n"), "\n")
	return lines[len(lines)-1]
}

func TestEachEventCountsOnceAfterDisconnect(t *testing.T) {
	t.Parallel()
	var out terminal
	status := new(scenario).example().Run(t.Context(), small, &out, io.Discard)
	require.Regexp(t, `^ok: events=6000 keys=200 owners=\d+ lost=0 duplicated=0$`, out.last(), out.buf.String())
	require.Zero(t, status)
	require.Regexp(t, `member [AB] is disconnected`, out.buf.String())
	require.Regexp(t, `taken over by [ABC], resumed at offset [1-9]\d*`, out.buf.String())
}

// Different partition counts place the only key on different members.
func TestRunsWithOneKey(t *testing.T) {
	for _, partitions := range []string{"2", "3", "4", "5"} {
		t.Run(partitions, func(t *testing.T) {
			t.Parallel()
			ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
			defer cancel()
			var out terminal
			status := new(scenario).example().Run(ctx, []string{"-events", "300", "-keys", "1", "-partitions", partitions}, &out, io.Discard)
			require.Zero(t, status, out.buf.String())
		})
	}
}

func TestIncorrectFoldIsDetected(t *testing.T) {
	t.Parallel()
	for _, tc := range []struct {
		name string
		fold func(*account, *kgo.Record) error
		want string
	}{
		{"counts an event twice", func(a *account, r *kgo.Record) error {
			if r.Offset == 500 {
				return errors.Join(fold(a, r), fold(a, r))
			}
			return fold(a, r)
		}, `^failed: .* lost=0 duplicated=[1-9]\d*: \d+ accounts are wrong`},
		{"skips an event", func(a *account, r *kgo.Record) error {
			if r.Offset == 500 {
				return nil
			}
			return fold(a, r)
		}, `^failed: .* lost=[1-9]\d* duplicated=0: \d+ accounts are wrong`},
	} {
		t.Run(tc.name, func(t *testing.T) {
			t.Parallel()
			s := scenario{fold: tc.fold}
			var out terminal
			status := s.example().Run(t.Context(), small, &out, io.Discard)
			require.Regexp(t, tc.want, out.last(), out.buf.String())
			require.Equal(t, 1, status)
		})
	}
}

func TestInterruptStopsTheRun(t *testing.T) {
	t.Parallel()
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	out := terminal{text: "taken over", onMatch: cancel}
	status := new(scenario).example().Run(ctx, small, &out, io.Discard)
	require.Regexp(t, `^failed: .*context canceled$`, out.last())
	require.Equal(t, 1, status)
}

func TestErrorNamesUnreachableBrokers(t *testing.T) {
	t.Parallel()
	var out terminal
	status := new(scenario).example().Run(t.Context(), []string{"-brokers", "127.0.0.1:1"}, &out, io.Discard)
	require.Regexp(t, `^failed: cannot connect to brokers \[127\.0\.0\.1:1\]`, out.last())
	require.Equal(t, 1, status)
}

func TestFlagsAreChecked(t *testing.T) {
	for _, tc := range []struct {
		name   string
		args   []string
		status int
		stderr string
	}{
		{"help", []string{"-h"}, 0, "Usage: go run ./examples/quickstart"},
		{"an unknown flag", []string{"-nonsense"}, 2, "-nonsense"},
		{"an argument", []string{"nonsense"}, 2, `unexpected argument "nonsense"`},
		{"one partition", []string{"-partitions", "1"}, 2, "at least 2"},
		{"fewer events than keys", []string{"-events", "10", "-keys", "11"}, 2, "one event for each"},
	} {
		t.Run(tc.name, func(t *testing.T) {
			var stdout, stderr bytes.Buffer
			require.Equal(t, tc.status, new(scenario).example().Run(t.Context(), tc.args, &stdout, &stderr))
			require.Contains(t, stderr.String(), tc.stderr)
			require.Empty(t, stdout.String())
		})
	}
}

func TestCompareChecksEachAccount(t *testing.T) {
	expected := ledger{"a": {events: 3, balance: 30}}
	for _, tc := range []struct {
		name       string
		accounts   map[string]*account
		lost       int64
		duplicated int64
		wrong      string
	}{
		{"correct", map[string]*account{"a": {Balance: 30, Events: 3, Last: 3}}, 0, 0, ""},
		{"an account is missing", nil, 3, 0, "a is"},
		{"the last event is missing", map[string]*account{"a": {Balance: 20, Events: 2, Last: 2}}, 1, 0, "a is"},
		{"an earlier event is missing", map[string]*account{"a": {Balance: 20, Events: 2, Last: 3, Lost: 1}}, 1, 0, "a is"},
		{"an event was counted twice", map[string]*account{"a": {Balance: 40, Events: 4, Last: 3, Duplicated: 1}}, 0, 1, "a is"},
		{"only the balance is wrong", map[string]*account{"a": {Balance: 31, Events: 3, Last: 3}}, 0, 0, "a is"},
		{"an unexpected account", map[string]*account{"a": {Balance: 30, Events: 3, Last: 3}, "b": {}}, 0, 0, "b is"},
	} {
		t.Run(tc.name, func(t *testing.T) {
			result := expected.compare(tc.accounts)
			require.Equal(t, tc.lost, result.lost)
			require.Equal(t, tc.duplicated, result.duplicated)
			if tc.wrong == "" {
				require.Empty(t, result.problem)
			} else {
				require.Contains(t, result.problem, tc.wrong)
			}
		})
	}
}
