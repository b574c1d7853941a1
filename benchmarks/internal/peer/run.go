package peer

import (
	"context"
	"errors"
	"os/exec"
	"strings"
	"syscall"
	"time"
)

// RunCommand starts a command, calls do, and then stops the process with SIGTERM. It fails unless the
// process exits with status 0. The context of do ends if the process does. If do fails, see [Process.Abort].
func RunCommand(ctx context.Context, cmd *exec.Cmd, do func(context.Context, *Process) error) error {
	p, err := StartCommand(cmd, nil)
	if err != nil {
		return err
	}
	defer p.Kill()
	if err := watch(ctx, p, do); err != nil {
		return p.Abort(ctx, err)
	}
	return p.Signal(ctx, syscall.SIGTERM)
}

// watch calls do with a context that ends if the process does. Its cause then has the process's standard error.
func watch(ctx context.Context, p *Process, do func(context.Context, *Process) error) error {
	ctx, fail := context.WithCancelCause(ctx)
	defer fail(nil)
	go func() {
		select {
		case <-p.Ended():
			fail(p.Failure())
		case <-ctx.Done():
		}
	}()
	err := do(ctx, p)
	if errors.Is(err, context.Canceled) {
		return errors.Join(context.Cause(ctx), err)
	}
	return err
}

const streamsClass = "peers.StreamsPeer"

// Streams describes an application of peers.StreamsPeer.
type Streams struct {
	Application, Topology, Input, Output string
	Partitions                           int
	Commit                               time.Duration // 0: the default of Kafka Streams
	Defaults                             bool          // keep the default settings, apart from exactly_once_v2, instead of tuning them
	JVM                                  JVM
}

// ErrOutOfMemory is part of the error of [Pool.RunStreams] if the JVM ran out of memory.
var ErrOutOfMemory = errors.New("the JVM ran out of memory")

// RunStreams starts an application in a JVM of the pool, calls do when it begins to read its input, and then stops it. The
// context of do ends if the JVM does.
func (p *Pool) RunStreams(ctx context.Context, s Streams, do func(context.Context, *Process) error) error {
	jvm, err := p.Get(ctx, streamsClass, s.JVM)
	if err != nil {
		return err
	}
	_, err = jvm.Request(ctx, "started", "start %s %s %s %s %d %d %t",
		s.Application, s.Topology, s.Input, s.Output, s.Partitions, s.Commit.Milliseconds(), s.Defaults)
	if err == nil {
		err = watch(ctx, jvm, do)
	}
	if err == nil {
		_, err = jvm.Request(ctx, "stopped", "stop")
	}
	if err == nil {
		return nil
	}

	err = jvm.Abort(ctx, err) // the application may still be running
	if strings.Contains(jvm.stderr.String(), "OutOfMemoryError") {
		return errors.Join(ErrOutOfMemory, err)
	}
	return err
}
