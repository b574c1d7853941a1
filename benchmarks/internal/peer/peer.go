// Package peer runs the Java programs that the benchmarks compare with, from the Maven project in benchmarks/peers.
// A peer reads one command per line from its standard input and responds on its standard output, so that its JVM
// stays warm between rounds.
package peer

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/gofrs/flock"

	"github.com/kafkafence/persistence/benchmarks/internal/child"
	"github.com/kafkafence/persistence/internal/testing/subprocess"
)

// Pool holds the running peers. It reuses them across cases, because a JVM is slow to warm up.
type Pool struct {
	brokers  []string
	progress func(string, ...any)
	mu       sync.Mutex
	running  map[poolKey]*Process
}

type poolKey struct {
	class string
	jvm   JVM
}

// NewPool returns an empty pool. The caller must close it.
func NewPool(brokers []string, progress func(string, ...any)) *Pool {
	return &Pool{brokers: brokers, progress: progress, running: make(map[poolKey]*Process)}
}

// FullHeapMiB is the limit of a JVM's heap, unless a case sets another.
const FullHeapMiB = 4096

// initialHeapMiB is the size at which a heap starts, if its limit allows that.
const initialHeapMiB = 512

// JVM identifies one of a pool's JVMs for a class. The zero value is the one that most cases share.
type JVM struct {
	Name    string // applications that run at the same time need different JVMs
	HeapMiB int    // 0: FullHeapMiB
}

func (j JVM) options() Options {
	if j.HeapMiB == 0 {
		return Options{}
	}
	return Options{JVMArgs: []string{fmt.Sprintf("-Xms%dm", min(j.HeapMiB, initialHeapMiB)), fmt.Sprintf("-Xmx%dm", j.HeapMiB),
		"-XX:+ExitOnOutOfMemoryError"}}
}

// Get returns the peer with this class and JVM, and starts it unless it is running.
func (p *Pool) Get(ctx context.Context, class string, jvm JVM) (*Process, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	key := poolKey{class, jvm}
	if running := p.running[key]; running != nil && !running.child.HasEnded() {
		return running, nil
	}

	started, err := p.Start(ctx, class, jvm.options())
	if err == nil {
		p.running[key] = started
	}
	return started, err
}

// StopStreams stops a JVM of [Pool.RunStreams], if it is running.
func (p *Pool) StopStreams(jvm JVM) {
	p.mu.Lock()
	defer p.mu.Unlock()
	key := poolKey{streamsClass, jvm}
	if running := p.running[key]; running != nil {
		running.Close()
		delete(p.running, key)
	}
}

// Close stops all peers in the pool.
func (p *Pool) Close() {
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, running := range p.running {
		running.Close()
	}
	clear(p.running)
}

// Process is a running peer.
type Process struct {
	cmd    *exec.Cmd
	child  *subprocess.Process
	stdin  io.WriteCloser
	output chan string  // lines of standard output; closed when the process has ended
	stderr bytes.Buffer // safe to read only when the process has ended
}

// dir returns the directory of the Java project, within the Go module of the working directory.
var dir = sync.OnceValue(func() string {
	module, _ := exec.Command("go", "env", "GOMOD").Output()
	return filepath.Join(filepath.Dir(string(module)), "peers")
})

// Missing returns an error if Java or Maven is not installed.
func Missing() error {
	for _, tool := range []string{"java", "mvn"} {
		if _, err := exec.LookPath(tool); err != nil {
			return fmt.Errorf("the Java peers need Java 25 and Maven: %w", err)
		}
	}
	return nil
}

// builtMarker is written to the target directory after a complete build. The jar does not prove one,
// because Maven copies the dependencies after it has written the jar.
const builtMarker = "built"

// Build compiles the peers with Maven, unless they are up to date. The first build downloads dependencies
// and can take minutes, so call it before anything that has a deadline. It is safe for concurrent use, also by
// several processes, such as the tests of two packages.
func Build(ctx context.Context, progress func(string, ...any)) error {
	target := filepath.Join(dir(), "target")
	if err := os.MkdirAll(target, 0o755); err != nil {
		return err
	}
	lock := flock.New(filepath.Join(target, "lock"))
	if _, err := lock.TryLockContext(ctx, 50*time.Millisecond); err != nil {
		return fmt.Errorf("waiting for another build of the peers: %w", err)
	}
	defer lock.Close()
	if !stale(dir()) {
		return nil
	}

	// Maven keeps the jars of earlier versions, which would stay on the class path.
	if err := os.RemoveAll(filepath.Join(target, "lib")); err != nil {
		return err
	}
	progress("building %s with Maven", filepath.Base(dir()))
	if out, err := exec.CommandContext(ctx, "mvn", "-q", "-B", "-f", filepath.Join(dir(), "pom.xml"), "package").CombinedOutput(); err != nil {
		return fmt.Errorf("building the peers: %w\n%s", err, out)
	}
	return os.WriteFile(filepath.Join(target, builtMarker), nil, 0o644)
}

// Options change how a JVM is started.
type Options struct {
	JVMArgs []string // override the defaults, such as -Xmx4g
	Env     []string // in addition to this process's environment
}

// Start starts a class of the project, with the brokers as its argument. The pool does not keep the
// process: the caller must close or kill it.
func (p *Pool) Start(ctx context.Context, class string, o Options) (*Process, error) {
	if err := Missing(); err != nil {
		return nil, fmt.Errorf("%w; use -java=false to skip them", err)
	}
	if err := Build(ctx, p.progress); err != nil {
		return nil, err
	}
	target := filepath.Join(dir(), "target")
	defaults := []string{fmt.Sprintf("-Xms%dm", initialHeapMiB), fmt.Sprintf("-Xmx%dm", FullHeapMiB),
		"-XX:+DisplayVMOutputToStderr", "-Dorg.slf4j.simpleLogger.defaultLogLevel=error"}
	cmd := exec.Command("java", slices.Concat(defaults, o.JVMArgs,
		[]string{"-cp", filepath.Join(target, "classes") + string(os.PathListSeparator) + filepath.Join(target, "lib", "*"), class, strings.Join(p.brokers, ",")})...)
	cmd.Env = append(os.Environ(), o.Env...)
	return StartCommand(cmd, nil)
}

// StartCommand starts any program that writes lines like a peer. onLine, unless it is nil, is called with each line as
// soon as it arrives, and ReadLine returns only those for which it returns false.
// The caller must close or kill the process.
func StartCommand(cmd *exec.Cmd, onLine func(line string) bool) (*Process, error) {
	stdin, err := cmd.StdinPipe()
	if err != nil {
		return nil, err
	}
	p := &Process{cmd: cmd, stdin: stdin, output: make(chan string, 100)}
	cmd.Stderr = &p.stderr
	cmd.Stdout = subprocess.Lines(func(line string) {
		if onLine == nil || !onLine(line) {
			p.output <- line
		}
	})

	if p.child, err = subprocess.Start(cmd); err != nil {
		return nil, err
	}
	go func() {
		<-p.Ended()
		close(p.output)
	}()
	return p, nil
}

// Send sends a command.
func (p *Process) Send(format string, args ...any) error {
	if _, err := fmt.Fprintf(p.stdin, format+"\n", args...); err != nil {
		return fmt.Errorf("sending a command to the peer: %w", err)
	}
	return nil
}

// Ended returns a channel that is closed when the process exits.
func (p *Process) Ended() <-chan struct{} { return p.child.Ended() }

// Failure waits for the process to exit, and returns an error with its exit status and standard error.
func (p *Process) Failure() error {
	status := p.child.Wait()
	return fmt.Errorf("the peer ended: %v\n%s", status, p.stderr.String())
}

// ReadLine waits for the next output line.
func (p *Process) ReadLine(ctx context.Context) (string, error) { return p.Await(ctx, "the peer") }

// Await is like ReadLine. If ctx ends first, the error says what the line would have announced.
func (p *Process) Await(ctx context.Context, what string) (string, error) {
	select {
	case line, ok := <-p.output:
		if !ok {
			return "", p.Failure()
		}
		return line, nil
	case <-ctx.Done():
		return "", fmt.Errorf("waiting for %s: %w", what, context.Cause(ctx))
	}
}

// Request sends a command, and returns the rest of the response, whose first word must be want.
func (p *Process) Request(ctx context.Context, want, format string, args ...any) (rest string, err error) {
	if err := p.Send(format, args...); err != nil {
		return "", err
	}
	line, err := p.Await(ctx, fmt.Sprintf("the response %q", want))
	if err != nil {
		return "", err
	}
	word, rest, _ := strings.Cut(line, " ")
	if word != want {
		return "", fmt.Errorf("the peer responded %q instead of %s", line, want)
	}
	return rest, nil
}

// exitTimeout is how long Close waits for a peer to exit before it kills it.
const exitTimeout = 10 * time.Second

// Pid returns the process ID.
func (p *Process) Pid() int { return p.child.Pid() }

// Signal sends a signal and waits until the process has ended. It returns an error unless the exit status is 0.
// If ctx ends first, it calls Abort.
func (p *Process) Signal(ctx context.Context, signal os.Signal) error {
	if err := p.child.Signal(signal); err != nil {
		return err
	}
	select {
	case <-p.Ended():
	case <-ctx.Done():
		return p.Abort(ctx, fmt.Errorf("waiting for the process to end: %w", context.Cause(ctx)))
	}
	if p.child.Wait() != nil {
		return p.Failure()
	}
	return nil
}

// Abort ends the process after a failure, such as a timeout. It returns the failure, followed by the process's log and the stacks of its
// goroutines or threads. It adds nothing if ctx was canceled, or if the process has already ended.
func (p *Process) Abort(ctx context.Context, failure error) error {
	if errors.Is(ctx.Err(), context.Canceled) || p.child.HasEnded() {
		p.Kill()
		return failure
	}

	_ = child.Quit(p.cmd.Process) // it fails only if the process has just ended
	for range p.output {          // not Close, because the end of the input would end the process before it has printed its stacks
	}
	return fmt.Errorf("%w\nthe log and the stacks of process %d:\n%s", failure, p.Pid(), p.stderr.String())
}

// Kill ends the process with SIGKILL and waits for that. It does nothing if the process has ended.
func (p *Process) Kill() {
	_ = p.child.Signal(os.Kill)
	p.Close() // reads the remaining output, without which the process does not count as ended
}

// Close ends the process by closing its input, and kills it if that takes too long.
func (p *Process) Close() {
	_ = p.stdin.Close() // a peer exits on EOF
	kill := time.AfterFunc(exitTimeout, p.child.Kill)
	defer kill.Stop()
	for range p.output {
	}
}

// stale reports whether the project is not built, or has changed since.
func stale(dir string) bool {
	built, err := os.Stat(filepath.Join(dir, "target", builtMarker))
	if err != nil {
		return true
	}
	newer := errors.New("newer")
	err = filepath.WalkDir(dir, func(_ string, d fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		if d.IsDir() && d.Name() == "target" {
			return fs.SkipDir
		}
		info, err := d.Info()
		if err == nil && !d.IsDir() && info.ModTime().After(built.ModTime()) {
			return newer
		}
		return err
	})
	return err != nil
}
