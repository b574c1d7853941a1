package headline

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"os/exec"
	"regexp"
	"slices"
	"syscall"
	"time"

	"github.com/kafkafence/persistence/benchmarks/internal/bench"
	"github.com/kafkafence/persistence/benchmarks/internal/child"
	"github.com/kafkafence/persistence/benchmarks/internal/peer"
	"github.com/kafkafence/persistence/benchmarks/internal/result"
)

const workerFlag = "-headline-worker"

// request asks a worker to run a step. All requests to one worker have the same brokers.
type request struct {
	Step       Step
	Brokers    []string
	BrokerPids []int
	Rounds     int
	Java       bool
	Deadline   time.Time // see bench.Env
	Timeout    time.Time // ends the case's context, and so every timeout within the case
	Baseline   *bench.Baseline
}

// WorkerMain serves the runner's requests and exits, if this process was started as a worker. Otherwise it
// returns at once. Call it at the start of main.
func WorkerMain(cases []bench.Case) {
	if len(os.Args) != 2 || os.Args[1] != workerFlag {
		return
	}
	progress := func(format string, args ...any) { fmt.Fprintf(os.Stderr, "        "+format+"\n", args...) }
	var java *peer.Pool
	for requests := json.NewDecoder(os.Stdin); ; {
		var r request
		if requests.Decode(&r) != nil {
			os.Exit(0)
		}
		if r.Java && java == nil {
			java = peer.NewPool(r.Brokers, progress)
		}
		var o result.Outcome
		if err := r.run(cases, bench.Env{Java: java, Progress: progress}, &o); err != nil {
			o = result.Outcome{Error: err.Error()}
		}
		if json.NewEncoder(os.Stdout).Encode(o) != nil {
			os.Exit(1)
		}
	}
}

func (r request) run(cases []bench.Case, env bench.Env, o *result.Outcome) (err error) {
	i := slices.IndexFunc(cases, func(c bench.Case) bool { return c.Name == r.Step.Case })
	if i < 0 {
		return fmt.Errorf("there is no case %q", r.Step.Case)
	}
	if env.Peers, err = regexp.Compile(r.Step.Peers); err != nil {
		return err
	}
	var output bytes.Buffer
	env.Brokers, env.BrokerPids = r.Brokers, r.BrokerPids
	env.Rounds, env.Scale = r.Rounds, r.Step.Scale
	env.Deadline, env.Baseline = r.Deadline, r.Baseline
	env.Out = result.NewLines(&output).On(r.Step.Network)

	ctx, cancel := context.WithDeadlineCause(context.Background(), r.Timeout, errors.New("the step ran out of time"))
	defer cancel()
	if err := cases[i].Run(ctx, env); err != nil {
		return err
	}
	return o.Collect(output.Bytes())
}

// worker is the runner's handle of a worker process. The process starts with the first request and survives
// successful ones, so that its Java peers stay warm.
type worker struct {
	log      io.Writer
	cmd      *exec.Cmd // nil: not running
	tempDir  string
	requests *json.Encoder
	outcomes *json.Decoder
}

func (w *worker) start() error {
	self, err := os.Executable()
	if err != nil {
		return err
	}
	cmd := exec.Command(self, workerFlag)
	stdin, err := cmd.StdinPipe()
	if err != nil {
		return err
	}
	stdout, err := cmd.StdoutPipe()
	if err != nil {
		return err
	}
	if w.tempDir, err = os.MkdirTemp("", "headline"); err != nil {
		return err
	}
	if err := os.Chmod(w.tempDir, 0o711); err != nil { // PostgreSQL runs as another user if this is root
		return errors.Join(err, os.Remove(w.tempDir))
	}
	cmd.Env, cmd.Stderr = append(os.Environ(), "TMPDIR="+w.tempDir), w.log
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true} // so that stop also ends the peers
	if err := cmd.Start(); err != nil {
		return errors.Join(err, os.Remove(w.tempDir))
	}
	w.cmd, w.requests, w.outcomes = cmd, json.NewEncoder(stdin), json.NewDecoder(stdout)
	return nil
}

// stop kills the process and its children, and removes their temporary files.
func (w *worker) stop() {
	if w.cmd == nil {
		return
	}
	_ = syscall.Kill(-w.cmd.Process.Pid, syscall.SIGKILL)
	_ = w.cmd.Wait() // reports the signal
	_ = os.RemoveAll(w.tempDir)
	w.cmd = nil
}

// do runs a step. If the step fails or ctx ends, do stops the process, whose state is then unknown.
func (w *worker) do(ctx context.Context, r request) (o result.Outcome, err error) {
	if w.cmd == nil {
		if err := w.start(); err != nil {
			return o, err
		}
	}
	done := make(chan error, 1)
	go func() { done <- errors.Join(w.requests.Encode(r), w.outcomes.Decode(&o)) }()
	select {
	case err = <-done:
		if err != nil {
			err = fmt.Errorf("the worker process ended: %w", err)
		} else if o.Error != "" {
			err = errors.New(o.Error)
		} else {
			return o, nil
		}
		w.stop()
	case <-ctx.Done():
		if errors.Is(ctx.Err(), context.DeadlineExceeded) {
			_ = child.Quit(w.cmd.Process) // some members run in the worker, whose goroutines go to the log
		} else {
			w.stop()
		}
		<-done
		w.stop()
		err = context.Cause(ctx)
	}
	return result.Outcome{}, err
}
