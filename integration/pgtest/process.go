package pgtest

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"time"
)

// These shell scripts clean up when file 3, a pipe, is closed at its other end. Only this process holds
// that end, so the kernel closes it however this process ends.
const (
	// signalOnClose becomes the command in its arguments, and leaves a watcher behind that sends the signal
	// $0 to its own process group, whose ID therefore cannot have been reused.
	signalOnClose = `( read -r line <&3; kill -s "$0" 0 ) & exec 3<&-; exec "$@"`

	// removeOnClose removes the directory $0. It tries again because a server may still be writing there.
	removeOnClose = `read -r line <&3; rm -rf "$0" || { sleep 2; rm -rf "$0"; }`
)

// workDir is a temporary directory, and runs programs in it as its owner.
type workDir struct {
	path    string
	owner   account
	remover *process
}

func newWorkDir() (*workDir, error) {
	owner, err := unprivileged()
	if err != nil {
		return nil, err
	}
	path, err := os.MkdirTemp("", "pgtest-")
	if err != nil {
		return nil, fmt.Errorf("pgtest: %w", err)
	}
	d := &workDir{path: path, owner: owner}
	if err = owner.own(path); err == nil {
		d.remover, err = d.startScript("rm", removeOnClose, path)
	}
	if err != nil {
		return nil, errors.Join(fmt.Errorf("pgtest: as root, TMPDIR must be open to other users: %w", err), os.RemoveAll(path))
	}
	return d, nil
}

func (d *workDir) remove() error {
	return errors.Join(d.remover.stop(context.Background()), os.RemoveAll(d.path))
}

func (d *workDir) writeFile(name, content string) error {
	path := filepath.Join(d.path, name)
	if err := os.WriteFile(path, []byte(content), 0o600); err != nil {
		return err
	}
	return d.owner.own(path)
}

// run runs a program to its end.
func (d *workDir) run(ctx context.Context, program string, args ...string) error {
	p, err := d.start("KILL", program, args...)
	if err != nil {
		return err
	}
	select {
	case <-p.done:
		err = p.err
	case <-ctx.Done():
		err = errors.Join(ctx.Err(), p.stop(context.Background()))
	}
	if err != nil {
		return fmt.Errorf("pgtest: %s: %w\n%s", p.name, err, p.output())
	}
	return nil
}

// start starts a program that gets the named signal when it is stopped, or when this process ends.
func (d *workDir) start(signal, program string, args ...string) (*process, error) {
	return d.startScript(filepath.Base(program), signalOnClose, append([]string{signal, program}, args...)...)
}

func (d *workDir) startScript(name, script string, args ...string) (*process, error) {
	log, err := os.Create(filepath.Join(d.path, name+".log"))
	if err != nil {
		return nil, err
	}
	defer log.Close()
	watched, guard, err := os.Pipe()
	if err != nil {
		return nil, err
	}
	defer watched.Close()
	cmd := exec.Command("/bin/sh", append([]string{"-c", script}, args...)...)
	cmd.Dir = d.path
	cmd.Env = append(os.Environ(), "LC_ALL=C", "HOME="+d.path)
	cmd.Stdout, cmd.Stderr = log, log
	cmd.ExtraFiles = []*os.File{watched} // file 3
	cmd.SysProcAttr = d.owner.processAttributes()
	if err := cmd.Start(); err != nil {
		guard.Close()
		return nil, err
	}
	p := &process{name: name, release: guard.Close, done: make(chan struct{})}
	p.output = func() []byte {
		output, _ := os.ReadFile(log.Name())
		return output
	}
	go func() {
		defer close(p.done)
		p.err = cmd.Wait()
		guard.Close() // ends the watcher too
	}()
	return p, nil
}

// process is a child or a container that ends with this process.
type process struct {
	name    string
	output  func() []byte // for error messages, after release or done
	release func() error  // makes it stop
	done    chan struct{}
	err     error // set when done is closed
}

func (p *process) exited() bool {
	select {
	case <-p.done:
		return true
	default:
		return false
	}
}

func (p *process) stop(ctx context.Context) error {
	p.release()
	select {
	case <-p.done:
		return nil
	case <-ctx.Done():
		return fmt.Errorf("pgtest: %s has not ended: %w", p.name, ctx.Err())
	}
}

// await waits until ready succeeds. If it fails, the process has been stopped.
func (p *process) await(ctx context.Context, ready func() error) error {
	for {
		err := ready()
		if err == nil {
			return nil
		}
		select {
		case <-time.After(20 * time.Millisecond):
			continue
		case <-p.done:
		case <-ctx.Done():
			err = errors.Join(ctx.Err(), err)
			p.release()
		}
		return fmt.Errorf("pgtest: %s did not start: %w\n%s", p.name, err, p.output())
	}
}
