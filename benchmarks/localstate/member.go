package localstate

import (
	"context"
	"fmt"
	"sync"
	"time"

	"github.com/kafkafence/persistence/benchmarks/internal/child"
	"github.com/kafkafence/persistence/benchmarks/internal/peer"
)

// member is a process in a service's group. It can be started again, on the same directory.
type member interface {
	// start returns the time at which the application began to start. It does not wait for partitions.
	start(context.Context) (began time.Time, err error)
	// stop shuts the application down gracefully. stop and kill do nothing if it does not run.
	stop(context.Context) error
	kill()
	// abort is like kill, and adds the member's log and stacks to a failure.
	abort(ctx context.Context, failure error) error
	status(context.Context) (status, error)
	memory() (resident, peak int64, err error)
	pid() int
}

// memberOptions are the settings that differ between the cases.
type memberOptions struct {
	SessionTimeout time.Duration
	Static         bool // a restarted member need not wait for its predecessor's session to expire
	streamThreads  int
	smallHeap      bool // Kafka Streams is tuned for memory instead of throughput
}

// defaultSessionTimeout is the default of both Kafka clients.
const defaultSessionTimeout = 45 * time.Second

// memberConfig is everything that a member needs to start.
type memberConfig struct {
	memberOptions
	Brokers                     []string
	Group, Input, Output, State string
	Dir                         string // empty for state in memory
	Profile                     string // the file for a CPU profile, if any
}

// status counts a member's partitions.
type status struct{ active, warmStandbys int }

// statusFormat is the line in which both kinds of member report their status.
const statusFormat = "status %d %d"

func parseStatus(line string) (s status, err error) {
	_, err = fmt.Sscanf(line, statusFormat, &s.active, &s.warmStandbys)
	return s, err
}

// process is the operating system process of a member.
type process struct {
	fail    func(error) // called if the process ends unexpectedly
	running *peer.Process
	unwatch func()
}

// watch makes running the member's process.
func (p *process) watch(running *peer.Process) {
	expected, done := make(chan struct{}), make(chan struct{})
	go func() {
		defer close(done)
		select {
		case <-running.Ended():
			p.fail(running.Failure())
		case <-expected:
		}
	}()
	p.running, p.unwatch = running, sync.OnceFunc(func() { close(expected); <-done })
}

func (p *process) kill() {
	if p.running != nil {
		p.unwatch()
		p.running.Kill()
		p.running = nil
	}
}

func (p *process) abort(ctx context.Context, failure error) error {
	if p.running == nil {
		return failure
	}
	defer p.kill()
	p.unwatch()
	return p.running.Abort(ctx, failure)
}

func (p *process) memory() (resident, peak int64, err error) { return child.MemoryOf(p.running.Pid()) }

func (p *process) pid() int { return p.running.Pid() }
