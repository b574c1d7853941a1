package kit

import (
	"bytes"
	"context"
	"encoding/binary"
	"errors"
	"io"
	"net"
	"os"
	"slices"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
)

// Network sits between clients and the cluster. It records their requests and responses, and injects
// faults that drop, hold or delay them. It is safe for concurrent use.
type Network struct {
	w    *Env
	mu   sync.Mutex
	log  []Exchange
	todo []*Fault
	open map[*conn]struct{}
	cut  bool

	disconnects int // calls of Disconnect that are in effect
	bandwidth   int // bytes per second and connection; 0: unlimited
	emptying    []emptying
}

// Exchange is a recorded request and its response.
type Exchange struct {
	kmsg.Request
	Answer kmsg.Response // nil if no response arrived, or if responses with this API key are not decoded
}

// Action is the effect of a Fault on a request.
type Action int

const (
	// Hold blocks the request, and later requests on its connection, until Release.
	Hold Action = iota
	// LoseRequest breaks the connection before the request arrives.
	LoseRequest
	// LoseReply breaks the connection after the cluster has answered.
	LoseReply
	// HoldReply blocks the response, and later responses on its connection, until Release.
	HoldReply
	// Delay breaks the connection while the request is in flight. The request reaches the broker, out of
	// order, when Deliver is called.
	Delay
)

// Anything matches requests with any API key.
const Anything kmsg.Key = -1

// Fault applies an Action to matching requests.
type Fault struct {
	n       *Network
	key     kmsg.Key
	only    func(kmsg.Request) bool // nil matches every request with the API key
	do      Action
	left    int // number of requests still to affect; negative means unlimited
	hits    int
	final   bool
	release chan struct{}
	once    sync.Once
	deliver func() error
}

// NewNetwork returns a network; pass its Opt to clients. At cleanup it fails the test if any offset
// commit lacked a member ID or generation, because such a commit bypasses fencing.
func (w *Env) NewNetwork() *Network {
	n := &Network{w: w, open: make(map[*conn]struct{})}
	w.Cleanup(func() {
		for _, e := range n.Log(0) {
			switch r := e.Request.(type) {
			case *kmsg.TxnOffsetCommitRequest:
				n.checkMembership(r.MemberID, r.Generation)
			case *kmsg.OffsetCommitRequest:
				n.checkMembership(r.MemberID, r.Generation)
			}
		}
	})
	return n
}

func (n *Network) checkMembership(member string, generation int32) {
	if member == "" || generation <= 0 {
		n.w.Errorf("offset commit bypasses the fence: member ID %q, generation %d", member, generation)
	}
}

// Opt returns the option that routes a client's connections through the network.
func (n *Network) Opt() kgo.Opt {
	return kgo.Dialer(func(ctx context.Context, network, host string) (net.Conn, error) {
		dial := n.w.Dial
		if dial == nil {
			dial = new(net.Dialer).DialContext
		}
		c, err := dial(ctx, network, host)
		if err != nil {
			return nil, err
		}
		k := &conn{Conn: c, n: n, closed: make(chan struct{}), asked: make(map[int32]int), marked: make(map[int32]*Fault)}
		n.mu.Lock()
		cut := n.cut || n.disconnects > 0
		if !cut {
			n.open[k] = struct{}{}
		}
		n.mu.Unlock()
		if cut {
			c.Close()
			time.Sleep(time.Millisecond) // otherwise a client that redials immediately would stall virtual time
			return nil, reset("dial")
		}
		return k, nil
	})
}

// Next applies an action to the next request with the given API key.
func (n *Network) Next(key kmsg.Key, do Action) *Fault { return n.fault(key, do, 1, nil) }

// NextFetch applies an action to the next sessionless fetch, such as a recovery's. The group
// consumer uses fetch sessions and is not affected.
func (n *Network) NextFetch(do Action) *Fault {
	return n.NextThat(kmsg.Fetch, do, func(r kmsg.Request) bool { return r.(*kmsg.FetchRequest).SessionEpoch < 0 })
}

// NextThat applies an action to the next request with the given API key for which match returns
// true.
func (n *Network) NextThat(key kmsg.Key, do Action, only func(kmsg.Request) bool) *Fault {
	return n.fault(key, do, 1, only)
}

// All applies an action to every request with the given API key until Release.
func (n *Network) All(key kmsg.Key, do Action) *Fault { return n.fault(key, do, -1, nil) }

func (n *Network) fault(key kmsg.Key, do Action, times int, only func(kmsg.Request) bool) *Fault {
	f := &Fault{n: n, key: key, only: only, do: do, left: times, release: make(chan struct{})}
	n.mu.Lock()
	n.todo = append(n.todo, f)
	n.mu.Unlock()
	n.w.Cleanup(f.Release)
	return f
}

// Release ends the fault and unblocks the requests and responses that it holds.
func (f *Fault) Release() {
	f.once.Do(func() {
		f.n.mu.Lock()
		f.left = 0
		f.n.mu.Unlock()
		close(f.release)
	})
}

// Final makes a lost request or response fail with an error that kgo does not retry, like a TLS
// error.
func (f *Fault) Final() *Fault {
	f.n.mu.Lock()
	defer f.n.mu.Unlock()
	f.final = true
	return f
}

// Await waits until a request has triggered the fault.
func (f *Fault) Await() {
	f.n.w.Helper()
	f.n.w.Eventually("a fault of "+f.key.Name()+" to happen", func() bool { return f.Hits() > 0 })
}

// Hits returns the number of requests that have triggered the fault.
func (f *Fault) Hits() int {
	f.n.mu.Lock()
	defer f.n.mu.Unlock()
	return f.hits
}

func (f *Fault) met() {
	f.n.mu.Lock()
	defer f.n.mu.Unlock()
	f.hits++
}

// Deliver sends a request that Delay intercepted, and waits for the broker's response.
func (f *Fault) Deliver() {
	f.n.w.Helper()
	require.NoError(f.n.w, f.TryDeliver())
}

// TryDeliver is like Deliver, but returns an error, for example if the broker has closed the
// connection. It does nothing if no request was delayed.
func (f *Fault) TryDeliver() error {
	f.n.mu.Lock()
	deliver := f.deliver
	f.deliver = nil
	f.n.mu.Unlock()
	if deliver == nil {
		return nil
	}
	return deliver()
}

// Heal ends all faults, a Cut and a bandwidth limit. It does not deliver delayed requests.
func (n *Network) Heal() {
	n.mu.Lock()
	n.cut, n.bandwidth, n.emptying = false, 0, nil
	all := slices.Clone(n.todo)
	n.mu.Unlock()
	for _, f := range all {
		f.Release()
	}
}

// Mend ends a Cut.
func (n *Network) Mend() {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.cut = false
}

// Cut breaks all connections and rejects new ones until Mend or Heal, as if the process had been
// killed.
func (n *Network) Cut() {
	n.mu.Lock()
	n.cut = true
	n.mu.Unlock()
	n.closeAll()
}

// Disconnect breaks all connections and rejects new ones until reconnect is called. Calls may
// overlap, and Mend and Heal do not end them.
func (n *Network) Disconnect() (reconnect func()) {
	n.mu.Lock()
	n.disconnects++
	n.mu.Unlock()
	n.closeAll()
	return sync.OnceFunc(func() {
		n.mu.Lock()
		defer n.mu.Unlock()
		n.disconnects--
	})
}

func (n *Network) closeAll() {
	n.mu.Lock()
	var all []*conn
	for c := range n.open {
		all = append(all, c)
	}
	n.mu.Unlock()
	for _, c := range all {
		c.Close()
	}
}

// Open returns the number of open client connections.
func (n *Network) Open() int {
	n.mu.Lock()
	defer n.mu.Unlock()
	return len(n.open)
}

// Log returns the recorded exchanges in the order they were sent, starting at index from.
func (n *Network) Log(from int) []Exchange {
	n.mu.Lock()
	defer n.mu.Unlock()
	return append([]Exchange(nil), n.log[from:]...)
}

// Mark returns the current length of the log, for use with Log and Count.
func (n *Network) Mark() int { return len(n.Log(0)) }

// Count returns the number of requests with any of the API keys that were sent since a Mark.
func (n *Network) Count(from int, keys ...kmsg.Key) int {
	count := 0
	for _, e := range n.Log(from) {
		for _, k := range keys {
			if e.Key() == k.Int16() {
				count++
			}
		}
	}
	return count
}

// Writes lists the API keys with which a partition owner changes records or offsets.
var Writes = []kmsg.Key{kmsg.Produce, kmsg.OffsetCommit, kmsg.TxnOffsetCommit, kmsg.AddOffsetsToTxn, kmsg.AddPartitionsToTxn, kmsg.EndTxn}

var errFinal = errors.New("the connection broke")

func reset(op string) error {
	return &net.OpError{Op: op, Net: "tcp", Err: os.NewSyscallError(op, syscall.ECONNRESET)}
}

// conn is a client connection that applies its Network's faults. It relies on kgo writing exactly
// one complete request per call of Write.
type conn struct {
	net.Conn
	n      *Network
	reader sync.Mutex
	frame  bytes.Buffer // the rest of the response frame that the client is reading

	once    sync.Once
	closed  chan struct{} // closed by Close
	reading deadline
	writing deadline
	// Guarded by n.mu.
	asked  map[int32]int    // index in n.log of each unanswered request, by correlation ID
	marked map[int32]*Fault // faults that hold or drop a response, by correlation ID
	broken bool             // nothing more reaches the client
	final  bool             // once broken, reads fail with an error that kgo does not retry
	held   bool             // the broker side stays open after Close, to deliver a delayed request
}

func (c *conn) Write(b []byte) (int, error) {
	correlation, req := parseRequest(b)
	c.n.mu.Lock()
	var f *Fault
	for _, g := range c.n.todo {
		if g.left != 0 && (g.key == Anything || g.key.Int16() == req.Key()) && (g.only == nil || g.only(req)) {
			f = g
			f.left--
			break
		}
	}
	c.n.mu.Unlock()
	if f == nil {
		return c.forward(b, correlation, req)
	}
	switch f.do {
	case Hold:
		f.met()
		if err := c.writing.wait(c, f.release, "write"); err != nil {
			return 0, err
		}
		return c.forward(b, correlation, req)
	case LoseReply, HoldReply:
		c.n.mu.Lock()
		c.marked[correlation] = f
		c.n.mu.Unlock()
		return c.forward(b, correlation, req)
	case LoseRequest:
		c.n.mu.Lock()
		c.final = f.final
		c.n.mu.Unlock()
		c.sever(false)
		f.met()
		return len(b), nil
	default:
		c.sever(true)
		late := bytes.Clone(b)
		c.n.mu.Lock()
		f.hits++
		f.deliver = func() error { return c.late(late, correlation) }
		c.n.mu.Unlock()
		return 0, reset("write")
	}
}

// forward records a request and sends it to the broker.
func (c *conn) forward(b []byte, correlation int32, req kmsg.Request) (int, error) {
	c.n.mu.Lock()
	c.asked[correlation] = len(c.n.log)
	c.n.log = append(c.n.log, Exchange{Request: req})
	c.n.mu.Unlock()
	return c.Conn.Write(b)
}

// sever makes the client see a broken connection. With keepOpen, the broker side stays open.
func (c *conn) sever(hold bool) {
	c.n.mu.Lock()
	c.broken, c.held = true, hold
	c.n.mu.Unlock()
	if hold {
		c.Conn.SetReadDeadline(time.Now())
		return
	}
	c.Conn.Close()
}

// deliverDelayed sends a delayed request, waits for its response and closes the connection.
func (c *conn) late(b []byte, correlation int32) error {
	c.reader.Lock()
	defer c.reader.Unlock()
	defer c.Conn.Close()
	c.Conn.SetReadDeadline(time.Now().Add(Timeout))
	if _, err := c.Conn.Write(b); err != nil {
		return err
	}
	for {
		answer, err := readFrame(c.Conn)
		if err != nil || int32(binary.BigEndian.Uint32(answer[4:])) == correlation {
			return err
		}
	}
}

func (c *conn) Read(b []byte) (int, error) {
	c.reader.Lock()
	defer c.reader.Unlock()
	if c.frame.Len() == 0 {
		answer, err := readFrame(c.Conn)
		var f *Fault
		var delay time.Duration
		c.n.mu.Lock()
		broken := c.broken
		if err == nil {
			correlation := int32(binary.BigEndian.Uint32(answer[4:]))
			f = c.marked[correlation]
			if f != nil && f.do == LoseReply {
				broken, c.final = true, f.final
			}
			if i, ok := c.asked[correlation]; ok && !broken {
				delete(c.asked, correlation)
				e := &c.n.log[i]
				e.Answer = parseAnswer(e.Request, answer)
				answer, delay = c.n.degrade(e.Request, answer)
			}
		}
		final := c.final
		c.n.mu.Unlock()
		if f != nil {
			f.met()
		}
		if broken && final {
			return 0, errFinal
		}
		if broken {
			return 0, reset("read")
		}
		if f != nil {
			if err := c.reading.wait(c, f.release, "read"); err != nil {
				return 0, err
			}
		}
		if err != nil {
			return 0, err
		}
		if err := c.delayRead(delay); err != nil {
			return 0, err
		}
		c.frame.Write(answer)
	}
	return c.frame.Read(b)
}

// deadline applies a connection's read or write deadline while a fault blocks the call. The
// underlying connection enforces it only for real I/O.
type deadline struct {
	mu      sync.Mutex
	at      time.Time // zero: none
	changed chan struct{}
}

func (d *deadline) set(at time.Time) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.at = at
	if d.changed != nil {
		close(d.changed)
		d.changed = nil
	}
}

// wait blocks until release is closed. It fails if the connection is closed or the deadline expires
// first.
func (d *deadline) wait(c *conn, release <-chan struct{}, op string) error {
	for {
		d.mu.Lock()
		if d.changed == nil {
			d.changed = make(chan struct{})
		}
		at, changed := d.at, d.changed
		d.mu.Unlock()
		var over <-chan time.Time
		if !at.IsZero() {
			t := time.NewTimer(time.Until(at))
			defer t.Stop()
			over = t.C
		}
		select {
		case <-release:
			return nil
		case <-c.closed:
			return reset(op)
		case <-over:
			return &net.OpError{Op: op, Net: "tcp", Err: os.ErrDeadlineExceeded}
		case <-changed:
		}
	}
}

func (c *conn) SetWriteDeadline(t time.Time) error {
	c.writing.set(t)
	return c.Conn.SetWriteDeadline(t)
}

func (c *conn) SetDeadline(t time.Time) error {
	return errors.Join(c.SetReadDeadline(t), c.SetWriteDeadline(t))
}

func (c *conn) SetReadDeadline(t time.Time) error {
	c.reading.set(t)
	c.n.mu.Lock()
	defer c.n.mu.Unlock()
	if c.held {
		return nil
	}
	return c.Conn.SetReadDeadline(t)
}

func (c *conn) Close() error {
	c.once.Do(func() { close(c.closed) })
	c.n.mu.Lock()
	delete(c.n.open, c)
	held := c.held
	c.n.mu.Unlock()
	if held {
		return nil
	}
	return c.Conn.Close()
}

// readFrame reads one Kafka protocol frame, including its length prefix.
func readFrame(r io.Reader) ([]byte, error) {
	var size [4]byte
	if _, err := io.ReadFull(r, size[:]); err != nil {
		return nil, err
	}
	frame := make([]byte, 4+binary.BigEndian.Uint32(size[:]))
	copy(frame, size[:])
	_, err := io.ReadFull(r, frame[4:])
	return frame, err
}

// parseRequest decodes a request frame. The result does not alias b.
func parseRequest(b []byte) (correlation int32, req kmsg.Request) {
	req = kmsg.RequestForKey(int16(binary.BigEndian.Uint16(b[4:])))
	req.SetVersion(int16(binary.BigEndian.Uint16(b[6:])))
	correlation = int32(binary.BigEndian.Uint32(b[8:]))
	body := b[14:]
	if n := int16(binary.BigEndian.Uint16(b[12:])); n > 0 {
		body = body[n:]
	}
	if req.IsFlexible() {
		body = body[1:] // kgo sends no tags
	}
	if err := req.ReadFrom(bytes.Clone(body)); err != nil {
		panic(err)
	}
	return correlation, req
}

// parseLoggedResponse decodes a response if tests inspect its API key, and returns nil otherwise.
func parseAnswer(req kmsg.Request, b []byte) kmsg.Response {
	switch kmsg.Key(req.Key()) {
	case kmsg.OffsetCommit, kmsg.TxnOffsetCommit, kmsg.EndTxn, kmsg.Heartbeat, kmsg.JoinGroup:
	default:
		return nil
	}
	_, answer := parseResponse(req, b)
	return answer
}

// parseResponse splits a frame into its header and a decoded copy of its body.
func parseResponse(req kmsg.Request, frame []byte) (header []byte, resp kmsg.Response) {
	header = frame[:8]
	if req.IsFlexible() {
		header = frame[:9]
	}
	resp = req.ResponseKind()
	if err := resp.ReadFrom(bytes.Clone(frame[len(header):])); err != nil {
		panic(err)
	}
	return header, resp
}

// OffsetError returns the error of the first partition in a TxnOffsetCommit response, or an error if
// there is no such response.
func (e Exchange) OffsetError() error {
	a, ok := e.Answer.(*kmsg.TxnOffsetCommitResponse)
	if !ok {
		return errors.New("no answer")
	}
	return kerr.ErrorForCode(a.Topics[0].Partitions[0].ErrorCode)
}

// Await receives from a channel. It fails the test after Timeout.
func Await[T any](t testing.TB, c <-chan T) (v T) {
	t.Helper()
	select {
	case v = <-c:
	case <-time.After(Timeout):
		t.Fatalf("received nothing from the channel within %v", Timeout)
	}
	return v
}

// waitSignalContext closes waiting at the first call of Done, which shows that the callee is about
// to block.
type waited struct {
	context.Context
	once *sync.Once
	by   chan struct{}
}

func (c waited) Done() <-chan struct{} {
	c.once.Do(func() { close(c.by) })
	return c.Context.Done()
}

// Queue calls Apply in a new goroutine. It returns once the batch is waiting for its transaction or
// was rejected. The channel receives Apply's result.
func (w *Env) Queue(ctx context.Context, o *Owner, b persistence.Batch) <-chan error {
	w.Helper()
	c := waited{Context: ctx, once: new(sync.Once), by: make(chan struct{})}
	result := make(chan error, 1)
	go func() {
		result <- o.Apply(c, b)
		c.Done()
	}()
	Await(w, c.by)
	return result
}

// Evict removes a member from the group. The member finds out at its next heartbeat.
func (w *Env) Evict(member string) {
	w.Helper()
	r := kmsg.NewPtrLeaveGroupRequest()
	r.Group = w.Group
	m := kmsg.NewLeaveGroupRequestMember()
	m.MemberID = member
	r.Members = append(r.Members, m)
	resp, err := r.RequestWith(w.Ctx, w.Admin)
	require.NoError(w, err)
	require.NoError(w, kerr.ErrorForCode(resp.ErrorCode))
	require.Len(w, resp.Members, 1)
	require.NoError(w, kerr.ErrorForCode(resp.Members[0].ErrorCode))
}

// Strand turns a member into a zombie, like a process that was paused past its session timeout. It
// evicts the member and holds its heartbeats, so the member does not notice until the fault is
// released.
func (n *Network) Strand(cl *kgo.Client) *Fault {
	n.w.Helper()
	f := n.All(kmsg.Heartbeat, Hold)
	f.Await()
	member, _ := cl.GroupMetadata()
	n.w.Evict(member)
	return f
}
