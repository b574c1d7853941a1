package postgres_test

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"net"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/kafkafence/persistence/internal/testing/kit"
)

// action is the effect of a fault on a statement, or on the batch that contains it.
type action int

const (
	freezeBefore action = iota // block the caller before the statement is sent, until release
	freezeAfter                // block the caller after the answer has arrived, until release
	cutBefore                  // break the connection instead of sending the statement
	loseAnswer                 // break the connection after the server has run the statement
	vanishBefore               // lose the statement and all later data silently; the server's side stays open (real time only)
)

// link sits between a pool and the server, and injects faults. It is safe for concurrent use.
type link struct {
	t testing.TB

	mu           sync.Mutex
	faults       []*fault
	conns        []*linkConn
	disconnected bool
	blackholed   bool
}

// fault applies an action to one statement.
type fault struct {
	t        testing.TB
	text     string
	action   action
	hit      chan struct{}
	released chan struct{}
	release  func() // ends a freeze, or withdraws a fault that no statement has met
}

// await waits until a statement has met the fault.
func (f *fault) await() { f.t.Helper(); kit.Await(f.t, f.hit) }

func newLink(t testing.TB) *link { return &link{t: t} }

// configure routes a pool's connections through the link.
func (l *link) configure(c *pgxpool.Config) {
	c.ConnConfig.DialFunc, c.ConnConfig.Tracer = l.dial, l
	c.ConnConfig.TLSConfig, c.ConnConfig.Fallbacks = nil, nil
}

// next applies an action to the next statement that contains text.
func (l *link) next(text string, a action) *fault {
	f := &fault{t: l.t, text: text, action: a, hit: make(chan struct{}), released: make(chan struct{})}
	f.release = sync.OnceFunc(func() { close(f.released) })
	l.mu.Lock()
	defer l.mu.Unlock()
	l.faults = append(l.faults, f)
	return f
}

// disconnect breaks all connections, and refuses new ones until reconnect or heal.
func (l *link) disconnect() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.disconnected = true
	for _, c := range l.conns {
		_ = c.Conn.Close()
	}
	l.conns = nil
}

// blackhole silently loses what is sent on the open connections, and on those opened before reconnect. It needs real time.
func (l *link) blackhole() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.blackholed = true
	for _, c := range l.conns {
		c.vanished.Store(true)
	}
}

// reconnect lets new connections work.
func (l *link) reconnect() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.disconnected, l.blackholed = false, false
}

// heal reconnects, and releases all faults.
func (l *link) heal() {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.disconnected, l.blackholed = false, false
	for _, f := range l.faults {
		f.release()
	}
	l.faults = nil
}

func (l *link) close() {
	l.heal()
	l.disconnect()
}

var errLinkDown = errors.New("the test has broken the connection to the database")

func (l *link) dial(ctx context.Context, network, addr string) (net.Conn, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.disconnected {
		return nil, errLinkDown
	}
	conn, err := new(net.Dialer).DialContext(ctx, network, addr)
	if err != nil {
		return nil, err
	}
	c := &linkConn{Conn: conn}
	c.vanished.Store(l.blackholed)
	l.conns = append(l.conns, c)
	return c, nil
}

func isClosed(c <-chan struct{}) bool {
	select {
	case <-c:
		return true
	default:
		return false
	}
}

// starting applies the first fault that matches sql. The tracer finds the statement, because the connection sees only the name
// of a prepared one.
func (l *link) starting(conn *pgx.Conn, sql string) {
	c := conn.PgConn().Conn().(*linkConn)
	l.mu.Lock()
	var found *fault
	for _, f := range l.faults {
		if f.text != "" && !isClosed(f.released) && strings.Contains(sql, f.text) {
			found, f.text = f, ""
			break
		}
	}
	l.mu.Unlock()
	if c.fault.Store(found); found != nil && found.action == freezeBefore {
		close(found.hit)
		<-found.released
	}
}

func (l *link) finished(conn *pgx.Conn) {
	if f := conn.PgConn().Conn().(*linkConn).fault.Swap(nil); f != nil && f.action == freezeAfter {
		close(f.hit)
		<-f.released
	}
}

func (l *link) TraceQueryStart(ctx context.Context, conn *pgx.Conn, data pgx.TraceQueryStartData) context.Context {
	l.starting(conn, data.SQL)
	return ctx
}

func (l *link) TraceBatchStart(ctx context.Context, conn *pgx.Conn, data pgx.TraceBatchStartData) context.Context {
	var all []string
	for _, q := range data.Batch.QueuedQueries {
		all = append(all, q.SQL)
	}
	l.starting(conn, strings.Join(all, ";\n"))
	return ctx
}

func (l *link) TraceBatchQuery(context.Context, *pgx.Conn, pgx.TraceBatchQueryData) {}

func (l *link) TraceQueryEnd(_ context.Context, conn *pgx.Conn, _ pgx.TraceQueryEndData) {
	l.finished(conn)
}

func (l *link) TraceBatchEnd(_ context.Context, conn *pgx.Conn, _ pgx.TraceBatchEndData) {
	l.finished(conn)
}

// linkConn is one connection of a link.
type linkConn struct {
	net.Conn
	fault    atomic.Pointer[fault] // that of the current statement
	losing   atomic.Pointer[fault] // set while an answer is to be lost
	vanished atomic.Bool
}

// executes reports whether a client's messages run a statement, and do not only prepare it.
func executes(messages []byte) bool {
	for len(messages) >= 5 {
		if messages[0] == 'Q' || messages[0] == 'E' {
			return true
		}
		messages = messages[min(len(messages), 1+int(binary.BigEndian.Uint32(messages[1:]))):]
	}
	return false
}

func (c *linkConn) Write(b []byte) (int, error) {
	if f := c.fault.Load(); f != nil && f.action >= cutBefore && executes(b) && c.fault.CompareAndSwap(f, nil) {
		switch f.action {
		case cutBefore:
			_ = c.Conn.Close()
			close(f.hit)
		case loseAnswer:
			c.losing.Store(f)
		case vanishBefore:
			c.vanished.Store(true)
			close(f.hit)
		}
	}
	if c.vanished.Load() {
		return len(b), nil
	}
	return c.Conn.Write(b)
}

func (c *linkConn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	f := c.losing.Swap(nil)
	if f == nil {
		return n, err
	}
	const readyForQuery = "Z\x00\x00\x00\x05" // followed by one byte
	for answer := bytes.Clone(b[:n]); err == nil && !bytes.HasSuffix(answer[:max(len(answer)-1, 0)], []byte(readyForQuery)); answer = append(answer, b[:n]...) {
		n, err = c.Conn.Read(b)
	}
	_ = c.Conn.Close()
	close(f.hit)
	return 0, errLinkDown
}

// Close does not tell the server if the connection has vanished.
func (c *linkConn) Close() error {
	if c.vanished.Load() {
		return c.SetDeadline(time.Now())
	}
	return c.Conn.Close()
}
