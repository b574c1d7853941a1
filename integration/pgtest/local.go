package pgtest

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"net"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"

	"github.com/jackc/pgx/v5/pgconn"
)

// local is a server that runs as a child process.
type local struct {
	bin     string // the directory of PostgreSQL's programs
	dir     *workDir
	options Options

	mu      sync.Mutex
	process *process
}

// findBin returns the directory of PostgreSQL's programs.
func findBin() (string, error) {
	candidates := []string{"initdb"}
	installed, _ := filepath.Glob("/usr/lib/postgresql/*/bin/initdb")
	slices.Reverse(installed) // the newest first
	candidates = append(candidates, installed...)
	if bin := os.Getenv("POSTGRES_BIN"); bin != "" {
		candidates = []string{filepath.Join(bin, "initdb")}
	}
	path, err := findProgram(candidates, "install PostgreSQL, or set POSTGRES_BIN to the directory of its programs")
	return filepath.Dir(path), err
}

// findProgram returns the real path of the first candidate that is a program.
func findProgram(candidates []string, advice string) (string, error) {
	for _, candidate := range candidates {
		if path, err := exec.LookPath(candidate); err == nil {
			if path, err = filepath.Abs(path); err != nil {
				return "", err
			}
			return filepath.EvalSymlinks(path)
		}
	}
	return "", fmt.Errorf("%w: %s was not found: %s", ErrUnavailable, candidates[0], advice)
}

// newLocal fills a data directory with one of PostgreSQL's programs, and starts a server on it.
func newLocal(ctx context.Context, bin string, o Options, program string, args ...string) (*Server, error) {
	dir, err := newWorkDir()
	if err != nil {
		return nil, err
	}
	l := &local{bin: bin, dir: dir, options: o}
	s := &Server{local: l}
	s.onClose(func(context.Context) error { return dir.remove() })
	if err := dir.run(ctx, filepath.Join(bin, program), append(args, "--no-sync", "--pgdata", "data")...); err != nil {
		return nil, errors.Join(err, s.Close())
	}
	err = onFreePort(func(addr string) error {
		s.url = serverURL(url.User(superuser), addr)
		return s.Resume(ctx)
	})
	if err != nil {
		return nil, errors.Join(err, s.Close())
	}
	s.onClose(s.Crash)
	return s, nil
}

// settings returns the server's command line options.
func (o Options) settings() []string {
	settings := []string{"-c", "max_connections=300"}
	if !o.Durable {
		settings = append(settings, "-c", "fsync=off", "-c", "full_page_writes=off", "-c", "shared_buffers=32MB", "-c", "jit=off")
	}
	return settings
}

// Crash stops the server without a checkpoint, and waits until it has ended. Its connections break.
func (s *Server) Crash(ctx context.Context) error {
	if s.local == nil {
		return errNotControlled
	}
	s.local.mu.Lock()
	defer s.local.mu.Unlock()
	return s.local.process.stop(ctx)
}

// Resume starts a crashed server on its old port, and waits until it accepts connections.
func (s *Server) Resume(ctx context.Context) error {
	l := s.local
	if l == nil {
		return errNotControlled
	}
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.process != nil && !l.process.exited() {
		return errors.New("pgtest: the server is running: call Crash before Resume")
	}
	name := filepath.Base(l.dir.path)
	args := append(l.options.settings(), "-D", "data", "-h", s.url.Hostname(), "-p", s.url.Port(),
		"-c", "unix_socket_directories=", "-c", "cluster_name="+name, "-c", "wal_keep_size=256MB")
	// SIGQUIT is PostgreSQL's immediate shutdown. Unlike SIGKILL, it ends the backends and frees shared memory.
	p, err := l.dir.start("QUIT", filepath.Join(l.bin, "postgres"), args...)
	if err != nil {
		return err
	}
	l.process = p
	return p.await(ctx, func() error {
		// The name tells this server from another that took the port first.
		return s.exec(ctx, `DO $$ BEGIN ASSERT current_setting('cluster_name') = '`+name+`'; END $$`)
	})
}

// Replica starts an asynchronous streaming replica. The URLs of s work for it with its Addr as their host.
// Closing s closes the replica too.
func (s *Server) Replica(ctx context.Context) (*Server, error) {
	if s.local == nil {
		return nil, errNotControlled
	}
	replica, err := newLocal(ctx, s.local.bin, s.local.options, "pg_basebackup",
		"--dbname", s.url.String(), "--write-recovery-conf", "--checkpoint", "fast", "--no-manifest")
	if err != nil {
		return nil, err
	}
	s.onClose(func(context.Context) error { return replica.Close() })
	return replica, nil
}

// Promote makes a replica a primary, and waits until it accepts writes.
func (s *Server) Promote(ctx context.Context) error {
	if s.local == nil {
		return errNotControlled
	}
	if err := s.exec(ctx, `DO $$ BEGIN ASSERT pg_promote(), 'timed out'; END $$`); err != nil {
		return fmt.Errorf("pgtest: promote: %w", err)
	}
	return nil
}

// PgBouncer starts a pooler in transaction mode for all databases, and returns its address. The URLs of s
// work for it with that address as their host. It looks for the program at PGBOUNCER if that is set, and
// otherwise on the PATH and where Debian installs it. The error is [ErrUnavailable] if it is not there.
func (s *Server) PgBouncer(ctx context.Context) (string, error) {
	candidates := []string{"pgbouncer", "/usr/sbin/pgbouncer"}
	if path := os.Getenv("PGBOUNCER"); path != "" {
		candidates = []string{path}
	}
	program, err := findProgram(candidates, "install PgBouncer, or set PGBOUNCER to its path")
	if err != nil {
		return "", err
	}
	target, err := pgconn.ParseConfig(s.url.String())
	if err != nil {
		return "", err
	}
	dir, err := newWorkDir()
	if err != nil {
		return "", err
	}
	s.onClose(func(context.Context) error { return dir.remove() })
	quote := func(value string) string { return "'" + strings.ReplaceAll(value, "'", "''") + "'" }
	pooled := *s.url
	err = onFreePort(func(addr string) error {
		pooled.Host, pooled.RawQuery = addr, "sslmode=disable"
		config := fmt.Sprintf(pgBouncerConfig, target.Host, target.Port, quote(target.User), quote(cmp.Or(target.Password, "unused")), pooled.Port())
		if err := dir.writeFile("pgbouncer.ini", config); err != nil {
			return err
		}
		p, err := dir.start("KILL", program, "pgbouncer.ini")
		if err != nil {
			return err
		}
		s.onClose(p.stop)
		return p.await(ctx, func() error { return (&Server{url: &pooled}).exec(ctx, "SELECT 1") })
	})
	if err != nil {
		return "", err
	}
	return pooled.Host, nil
}

const pgBouncerConfig = `[databases]
* = host=%s port=%d user=%s password=%s

[pgbouncer]
listen_addr = 127.0.0.1
listen_port = %s
unix_socket_dir =
auth_type = any
pool_mode = transaction
max_client_conn = 300
server_login_retry = 1
`

// onFreePort calls listen with an unused loopback address, and again if another process took it meanwhile.
// The port is below the range of outgoing connections, which could take it while a server is down.
func onFreePort(listen func(addr string) error) (err error) {
	for range 100 {
		addr := net.JoinHostPort(loopback, strconv.Itoa(10000+rand.IntN(10000)))
		var probe net.Listener
		if probe, err = net.Listen("tcp", addr); err != nil {
			continue
		}
		probe.Close()
		if err = listen(addr); err == nil || !strings.Contains(err.Error(), "already in use") {
			break
		}
	}
	return err
}
