package matrix

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"os/signal"
	"sync"
	"syscall"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/subprocess"
)

// memberEnv makes this test binary run as a member. It holds the memberSpec as JSON, and the member prints its
// reports to standard output. Earlier releases use the same protocol.
const memberEnv = "PERSISTENCE_MATRIX_MEMBER"

// memberMain runs the member, if this process is one, and exits.
func memberMain() {
	text := os.Getenv(memberEnv)
	if text == "" {
		return
	}
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	var spec memberSpec
	err := json.Unmarshal([]byte(text), &spec)
	if err == nil {
		var mu sync.Mutex
		out := json.NewEncoder(os.Stdout)
		log := slog.New(slog.NewTextHandler(os.Stderr, &slog.HandlerOptions{Level: slog.LevelInfo}))
		err = serve(ctx, spec, log, nil, func(r report) {
			mu.Lock()
			defer mu.Unlock()
			_ = out.Encode(r) // fails only if the parent has exited
		})
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
	os.Exit(0)
}

type osProcess struct {
	child   *subprocess.Process
	lastLog string // valid when the child has ended
}

func startProcess(w *kit.Env, spec memberSpec, onReport func(report)) process {
	w.Helper()
	text, err := json.Marshal(spec)
	require.NoError(w, err)

	p := new(osProcess)
	cmd := subprocess.WithoutTests(os.Args[0], memberEnv+"="+string(text))
	cmd.Stdout = subprocess.Lines(func(line string) {
		var r report
		if json.Unmarshal([]byte(line), &r) == nil {
			onReport(r)
		}
	})
	cmd.Stderr = subprocess.Lines(func(line string) {
		p.lastLog = line
		w.Log(spec.Name + ": " + line)
	})
	p.child = subprocess.StartInTest(w, cmd)
	return p
}

func (p *osProcess) Stop()   { _ = p.child.Signal(syscall.SIGTERM) } // fails if it has already exited
func (p *osProcess) Kill()   { p.child.Kill() }
func (p *osProcess) Pause()  { _ = p.child.Signal(syscall.SIGSTOP) }
func (p *osProcess) Resume() { _ = p.child.Signal(syscall.SIGCONT) }

func (p *osProcess) Wait() error {
	if err := p.child.Wait(); err != nil {
		return errors.Join(err, errors.New(p.lastLog))
	}
	return nil
}
