package releases

import (
	"cmp"
	"encoding/json"
	"fmt"
	"io"
	"os/exec"
	"slices"
	"strings"
	"sync/atomic"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/internal/testing/subprocess"
)

// This file starts, observes and stops the processes of a deployment.

func (d *deployment) command(binary, program string, flags ...string) *exec.Cmd {
	cmd := exec.CommandContext(d.Ctx, binary, slices.Concat([]string{"-brokers", strings.Join(d.Brokers, ","), "-group", d.Group,
		"-input", d.Input, "-state", d.State}, d.flags, flags, []string{program})...)
	cmd.Stderr = d.Output()
	return cmd
}

// health is the part of persistence.Health that the tests read. A job's health has only Steps.
type health struct {
	Missing    string
	Partitions []partitionHealth
	Store      struct{ Copies []copyHealth }
	Steps      []stepHealth
}

type partitionHealth struct {
	Partition   int32
	MissingRows int
	TimerWait   string
}

type stepHealth struct {
	Step   jobStep
	Health health
}

// inAllModules reports whether a condition holds for the member's module, or for each step of its job.
func (h *health) inAllModules(condition func(*health) bool) bool {
	if h.Steps == nil {
		return condition(h)
	}
	return !slices.ContainsFunc(h.Steps, func(s stepHealth) bool { return !condition(&s.Health) })
}

// hasCopy reports whether a local copy has a partition up to the offset end.
func (h *health) hasCopy(partition int32, end int64) bool {
	return slices.ContainsFunc(h.Store.Copies, func(c copyHealth) bool { return c.Partition == partition && c.Position >= end })
}

// hasWaitingTimers reports whether a partition has recovered timers that are due, and wait for the backlog.
func (h *health) hasWaitingTimers() bool {
	return slices.ContainsFunc(h.Partitions, func(p partitionHealth) bool { return p.TimerWait != "" })
}

type copyHealth struct {
	Partition     int32
	Standby, Warm bool
	Position      int64
}

type member struct {
	*subprocess.Process
	d      *deployment
	binary string
	stdin  io.Closer
	health atomic.Pointer[health]
}

func (d *deployment) start(binary string, flags ...string) *member {
	d.Helper()
	return d.startProgram(binary, d.programOf(binary), flags...)
}

func (d *deployment) programOf(binary string) string { return cmp.Or(d.variants[binary], d.program) }

func (d *deployment) startProgram(binary, program string, flags ...string) *member {
	d.Helper()
	m := &member{d: d, binary: binary}
	cmd := d.command(binary, program, flags...)
	cmd.Stdout = subprocess.Lines(func(line string) {
		if h := new(health); json.Unmarshal([]byte(line), h) == nil {
			m.health.Store(h)
		}
	})
	var err error
	m.stdin, err = cmd.StdinPipe()
	require.NoError(d, err)

	m.Process = subprocess.StartInTest(d, cmd)
	d.members = append(d.members, m)
	d.Cleanup(m.forget)
	return m
}

func (m *member) await(what string, condition func(*health) bool) {
	m.d.Helper()
	m.d.await(what, func() bool {
		h := m.health.Load()
		return h != nil && condition(h)
	})
}

func (m *member) serves(partition int32) bool {
	h := m.health.Load()
	return h != nil && slices.ContainsFunc(h.Partitions, func(p partitionHealth) bool { return p.Partition == partition })
}

func (m *member) awaitServing(n int) {
	m.d.Helper()
	m.await(fmt.Sprint("the member serves ", n, " partitions"), func(h *health) bool {
		return h.inAllModules(func(h *health) bool { return h.Missing == "" && len(h.Partitions) == n })
	})
}

// awaitCopies waits until the member's copies have everything that is in the snapshot topic now.
func (m *member) awaitCopies() {
	m.d.Helper()
	for id := range m.d.Partitions {
		end := m.d.End(m.d.State, id)
		m.await(fmt.Sprint("the copy of partition ", id, " is complete"), func(h *health) bool { return h.hasCopy(id, end) })
	}
}

func (m *member) stop() {
	m.d.Helper()
	require.NoError(m.d, m.stdin.Close())
	m.forget()
	require.NoError(m.d, m.Wait())
}

// interrupt stops a bounded run gracefully. The member reports that as an error.
func (m *member) interrupt() {
	m.d.Helper()
	require.NoError(m.d, m.stdin.Close())
	m.forget()
	_ = m.Wait()
}

// awaitExit waits until a bounded run has finished.
func (m *member) awaitExit() {
	m.d.Helper()
	m.forget()
	m.d.await("the member has exited", m.HasEnded)
	require.NoError(m.d, m.Wait())
}

func (m *member) kill() {
	m.forget()
	m.Kill()
}

// forget tells the deployment that the member's exit is intended.
func (m *member) forget() {
	m.d.members = slices.DeleteFunc(m.d.members, func(other *member) bool { return other == m })
}

// requireRefusal runs a member until it has logged the given text, and returns a line with that text.
func (d *deployment) requireRefusal(text, binary string, flags ...string) (line string) {
	d.Helper()
	cmd := d.command(binary, d.programOf(binary), flags...)
	stdin, err := cmd.StdinPipe()
	require.NoError(d, err)

	var refusal atomic.Pointer[string]
	cmd.Stderr = subprocess.Lines(func(line string) {
		fmt.Fprintln(d.Output(), line)
		if strings.Contains(line, text) {
			refusal.Store(&line)
		}
	})
	process := subprocess.StartInTest(d, cmd)
	d.await("the member has refused or exited", func() bool { return refusal.Load() != nil || process.HasEnded() })

	_ = stdin.Close()  // fails if the member has exited
	_ = process.Wait() // a member that refuses only its partitions stops without an error
	require.NotNil(d, refusal.Load(), "the member has not logged %q", text)
	return *refusal.Load()
}
