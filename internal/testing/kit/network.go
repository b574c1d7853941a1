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
	"github.com/kafkafence/persistence/internal/base/errdefs"
)

// Network sits between clients and the cluster. It records their requests and responses, and injects
// faults that drop, hold or delay them. It is safe for concurrent use.
type Network struct {
	env    *Env
	mu     sync.Mutex
	log    []Exchange
	faults []*Fault
	open   map[*conn]struct{}
	cut    bool

	disconnects  int // calls of Disconnect that are in effect
	bandwidth    int // bytes per second and connection; 0: unlimited
	emptyFetches []emptyFetchFault
	roundTrip    time.Duration // see SetRoundTrip

	brokers  map[string]BrokerState // by address
	unlisted []string               // see Unlist
}

// Exchange is a recorded request and its response.
type Exchange struct {
	kmsg.Request
	Response kmsg.Response // nil if no response arrived, or if responses with this API key are not decoded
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
	n            *Network
	key          kmsg.Key
	match        func(kmsg.Request) bool // nil matches every request with the API key
	action       Action
	remaining    int // number of requests still to affect; negative means unlimited
	hits         int
	nonRetriable bool
	release      chan struct{}
	once         sync.Once
	deliver      func() error
}

// NewNetwork returns a network; pass its Opt to clients. At cleanup it fails the test if any offset
// commit lacked a member ID or generation, because such a commit bypasses fencing.
func (env *Env) NewNetwork() *Network {
	n := &Network{env: env, open: make(map[*conn]struct{}), brokers: make(map[string]BrokerState)}
	env.Cleanup(func() {
		for _, e := range n.Log(0) {
			switch r := e.Request.(type) {
			case *kmsg.TxnOffsetCommitRequest:
				n.checkMembership(r.MemberID, r.Generation)
			case *kmsg.OffsetCommitRequest:
				n.checkMembership(r.MemberID, r.Generation)
			}
		}

		// Closing a client does not wait for its dials, and synctest panics if a goroutine still sleeps.
		time.Sleep(2 * refusalDelay)
	})
	return n
}

// refusalDelay is how long a refused dial takes. Without it, a client that redials immediately would stall virtual time.
const refusalDelay = time.Millisecond

func (n *Network) checkMembership(member string, generation int32) {
	if member == "" || generation <= 0 {
		n.env.Errorf("offset commit bypasses the fence: member ID %q, generation %d", member, generation)
	}
}

// Opt returns the option that routes a client's connections through the network.
func (n *Network) Opt() kgo.Opt {
	return kgo.Dialer(func(ctx context.Context, network, host string) (net.Conn, error) {
		if err := n.dialError(ctx, host); err != nil {
			return nil, err
		}
		dial := n.env.Dial
		if dial == nil {
			dial = new(net.Dialer).DialContext
		}
		c, err := dial(ctx, network, host)
		if err != nil {
			return nil, err
		}
		wrapped := &conn{Conn: c, n: n, address: host, closed: make(chan struct{}), inFlight: make(map[int32]int), responseFaults: make(map[int32]*Fault)}
		n.mu.Lock()
		cut, roundTrip := n.cut || n.disconnects > 0, n.roundTrip
		if !cut {
			n.open[wrapped] = struct{}{}
		}
		n.mu.Unlock()
		if cut {
			c.Close()
			time.Sleep(refusalDelay)
			return nil, connResetError("dial")
		}
		return withRoundTrip(wrapped, roundTrip), nil
	})
}

// Next applies an action to the next request with the given API key.
func (n *Network) Next(key kmsg.Key, action Action) *Fault { return n.addFault(key, action, 1, nil) }

// NextFetch applies an action to the next sessionless fetch, such as a recovery's. The group
// consumer uses fetch sessions and is not affected.
func (n *Network) NextFetch(action Action) *Fault {
	return n.NextThat(kmsg.Fetch, action, func(r kmsg.Request) bool { return r.(*kmsg.FetchRequest).SessionEpoch < 0 })
}

// NextThat applies an action to the next request with the given API key for which match returns
// true.
func (n *Network) NextThat(key kmsg.Key, action Action, match func(kmsg.Request) bool) *Fault {
	return n.addFault(key, action, 1, match)
}

// All applies an action to every request with the given API key until Release.
func (n *Network) All(key kmsg.Key, action Action) *Fault { return n.addFault(key, action, -1, nil) }

// AllThat is like All, for the requests for which match returns true. Calls of match do not overlap.
func (n *Network) AllThat(key kmsg.Key, action Action, match func(kmsg.Request) bool) *Fault {
	return n.addFault(key, action, -1, match)
}

func (n *Network) addFault(key kmsg.Key, action Action, times int, match func(kmsg.Request) bool) *Fault {
	f := &Fault{n: n, key: key, match: match, action: action, remaining: times, release: make(chan struct{})}
	n.mu.Lock()
	n.faults = append(n.faults, f)
	n.mu.Unlock()
	n.env.Cleanup(f.Release)
	return f
}

// Release ends the fault and unblocks the requests and responses that it holds.
func (f *Fault) Release() {
	f.once.Do(func() {
		f.n.mu.Lock()
		f.remaining = 0
		f.n.mu.Unlock()
		close(f.release)
	})
}

// NonRetriable makes a lost request or response fail with an error that neither kgo nor the library's producer
// retries, like a TLS error.
func (f *Fault) NonRetriable() *Fault {
	f.n.mu.Lock()
	defer f.n.mu.Unlock()
	f.nonRetriable = true
	return f
}

// Await waits until a request has triggered the fault.
func (f *Fault) Await() {
	f.n.env.Helper()
	f.n.env.Eventually("a "+f.key.Name()+" request triggers the fault", func() bool { return f.Hits() > 0 })
}

// Hits returns the number of requests that have triggered the fault.
func (f *Fault) Hits() int {
	f.n.mu.Lock()
	defer f.n.mu.Unlock()
	return f.hits
}

func (f *Fault) recordHit() {
	f.n.mu.Lock()
	defer f.n.mu.Unlock()
	f.hits++
}

// Deliver sends a request that Delay intercepted, and waits for the broker's response.
func (f *Fault) Deliver() {
	f.n.env.Helper()
	require.NoError(f.n.env, f.TryDeliver())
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
	n.cut, n.bandwidth, n.emptyFetches = false, 0, nil
	all := slices.Clone(n.faults)
	n.mu.Unlock()
	for _, f := range all {
		f.Release()
	}
}

// Reconnect ends a Cut.
func (n *Network) Reconnect() {
	n.mu.Lock()
	defer n.mu.Unlock()
	n.cut = false
}

// Cut breaks all connections and rejects new ones until Reconnect or Heal, as if the process had been
// killed.
func (n *Network) Cut() {
	n.mu.Lock()
	n.cut = true
	n.mu.Unlock()
	n.closeAll()
}

// Disconnect breaks all connections and rejects new ones until reconnect is called. Calls may
// overlap, and Reconnect and Heal do not end them.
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

// errNonRetriable is marked, because the library's producer takes an unknown error for a transient one, and repeats the request.
var errNonRetriable = errdefs.Mark(errdefs.Suspect, errors.New("the connection broke"))

func connResetError(op string) error {
	return &net.OpError{Op: op, Net: "tcp", Err: os.NewSyscallError(op, syscall.ECONNRESET)}
}

// conn is a client connection that applies its Network's faults. It relies on kgo writing exactly
// one complete request per call of Write.
type conn struct {
	net.Conn
	n        *Network
	address  string // of the broker
	readMu   sync.Mutex
	frame    bytes.Buffer // the rest of the response frame that the client is reading
	received bytes.Buffer // the part of the next response frame that has arrived

	once          sync.Once
	closed        chan struct{} // closed by Close
	readDeadline  deadline
	writeDeadline deadline
	// Guarded by n.mu.
	inFlight       map[int32]int    // index in n.log of each unanswered request, by correlation ID
	responseFaults map[int32]*Fault // faults that hold or drop a response, by correlation ID
	broken         bool             // nothing more reaches the client
	nonRetriable   bool             // once broken, reads fail with an error that kgo does not retry
	keepOpen       bool             // the broker side stays open after Close, to deliver a delayed request
}

func (c *conn) Write(b []byte) (int, error) {
	if state := c.n.brokerState(c.address); state == Frozen || state == Unplugged {
		return len(b), nil
	}
	correlation, req := parseRequest(b)
	c.n.mu.Lock()
	var f *Fault
	for _, candidate := range c.n.faults {
		if candidate.remaining != 0 && (candidate.key == Anything || candidate.key.Int16() == req.Key()) && (candidate.match == nil || candidate.match(req)) {
			f = candidate
			f.remaining--
			break
		}
	}
	c.n.mu.Unlock()
	if f == nil {
		return c.forward(b, correlation, req)
	}
	switch f.action {
	case Hold:
		f.recordHit()
		if err := c.writeDeadline.wait(c, f.release, "write"); err != nil {
			return 0, err
		}
		return c.forward(b, correlation, req)
	case LoseReply, HoldReply:
		c.n.mu.Lock()
		c.responseFaults[correlation] = f
		c.n.mu.Unlock()
		return c.forward(b, correlation, req)
	case LoseRequest:
		c.n.mu.Lock()
		c.nonRetriable = f.nonRetriable
		c.n.mu.Unlock()
		c.sever(false)
		f.recordHit()
		return len(b), nil
	default:
		c.sever(true)
		delayed := bytes.Clone(b)
		c.n.mu.Lock()
		f.hits++
		f.deliver = func() error { return c.deliverDelayed(delayed, correlation) }
		c.n.mu.Unlock()
		return 0, connResetError("write")
	}
}

// forward records a request and sends it to the broker.
func (c *conn) forward(b []byte, correlation int32, req kmsg.Request) (int, error) {
	c.n.mu.Lock()
	c.inFlight[correlation] = len(c.n.log)
	c.n.log = append(c.n.log, Exchange{Request: req})
	c.n.mu.Unlock()
	n, err := c.Conn.Write(b)
	return n, socketError("write", err)
}

// socketError replaces the error of a closed in-memory connection with that of a closed socket, because kgo
// retries only the latter.
func socketError(op string, err error) error {
	if errors.Is(err, io.ErrClosedPipe) {
		return &net.OpError{Op: op, Net: "tcp", Err: net.ErrClosed}
	}
	return err
}

// sever makes the client see a broken connection. With keepOpen, the broker side stays open.
func (c *conn) sever(keepOpen bool) {
	c.n.mu.Lock()
	c.broken, c.keepOpen = true, keepOpen
	c.n.mu.Unlock()
	if keepOpen {
		c.Conn.SetReadDeadline(time.Now())
		return
	}
	c.Conn.Close()
}

// deliverDelayed sends a delayed request, waits for its response and closes the connection.
func (c *conn) deliverDelayed(b []byte, correlation int32) error {
	c.readMu.Lock()
	defer c.readMu.Unlock()
	defer c.Conn.Close()
	c.Conn.SetReadDeadline(time.Now().Add(Timeout))
	// An in-memory connection has no buffer, so the broker may not take the request until its earlier
	// responses have been read. If the write fails, the read fails too.
	go c.Conn.Write(b)
	for {
		response, err := readFrame(c.Conn, &c.received)
		if err != nil || int32(binary.BigEndian.Uint32(response[4:])) == correlation {
			return err
		}
	}
}

func (c *conn) Read(b []byte) (int, error) {
	c.readMu.Lock()
	defer c.readMu.Unlock()
	if c.frame.Len() == 0 {
		response, err := readFrame(c.Conn, &c.received)
		var f *Fault
		var delay time.Duration
		c.n.mu.Lock()
		broken := c.broken
		if err == nil {
			correlation := int32(binary.BigEndian.Uint32(response[4:]))
			f = c.responseFaults[correlation]
			if f != nil && f.action == LoseReply {
				broken, c.nonRetriable = true, f.nonRetriable
			}
			if i, ok := c.inFlight[correlation]; ok && !broken {
				delete(c.inFlight, correlation)
				e := &c.n.log[i]
				e.Response = parseLoggedResponse(e.Request, response)
				response = c.n.omitUnlisted(e.Request, response)
				response, delay = c.n.degrade(e.Request, response)
			}
		}
		nonRetriable := c.nonRetriable
		c.n.mu.Unlock()
		if f != nil {
			f.recordHit()
		}
		if broken && nonRetriable {
			return 0, errNonRetriable
		}
		if broken {
			return 0, connResetError("read")
		}
		if f != nil {
			if err := c.readDeadline.wait(c, f.release, "read"); err != nil {
				return 0, err
			}
		}
		if err != nil {
			return 0, socketError("read", err)
		}
		if err := c.delayRead(delay); err != nil {
			return 0, err
		}
		c.frame.Write(response)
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
		var expired <-chan time.Time
		if !at.IsZero() {
			t := time.NewTimer(time.Until(at))
			defer t.Stop()
			expired = t.C
		}
		select {
		case <-release:
			return nil
		case <-c.closed:
			return connResetError(op)
		case <-expired:
			return &net.OpError{Op: op, Net: "tcp", Err: os.ErrDeadlineExceeded}
		case <-changed:
		}
	}
}

func (c *conn) SetWriteDeadline(t time.Time) error {
	c.writeDeadline.set(t)
	return c.Conn.SetWriteDeadline(t)
}

func (c *conn) SetDeadline(t time.Time) error {
	return errors.Join(c.SetReadDeadline(t), c.SetWriteDeadline(t))
}

func (c *conn) SetReadDeadline(t time.Time) error {
	c.readDeadline.set(t)
	c.n.mu.Lock()
	defer c.n.mu.Unlock()
	if c.keepOpen {
		return nil
	}
	return c.Conn.SetReadDeadline(t)
}

func (c *conn) Close() error {
	c.once.Do(func() { close(c.closed) })
	c.n.mu.Lock()
	delete(c.n.open, c)
	keepOpen := c.keepOpen
	c.n.mu.Unlock()
	if keepOpen {
		return nil
	}
	return c.Conn.Close()
}

// readFrame reads one Kafka protocol frame, including its length prefix. If a deadline interrupts it, received
// keeps the bytes read so far, and the next call continues the frame.
func readFrame(r io.Reader, received *bytes.Buffer) ([]byte, error) {
	fill := func(size int) error {
		missing := max(size-received.Len(), 0)
		received.Grow(missing)
		space := received.AvailableBuffer()[:missing]
		n, err := io.ReadFull(r, space)
		received.Write(space[:n])
		return err
	}
	if err := fill(4); err != nil {
		return nil, err
	}
	if err := fill(4 + int(binary.BigEndian.Uint32(received.Bytes()))); err != nil {
		return nil, err
	}
	frame := received.Bytes()
	*received = bytes.Buffer{}
	return frame, nil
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
func parseLoggedResponse(req kmsg.Request, b []byte) kmsg.Response {
	switch kmsg.Key(req.Key()) {
	case kmsg.OffsetCommit, kmsg.TxnOffsetCommit, kmsg.EndTxn, kmsg.Heartbeat, kmsg.JoinGroup:
	default:
		return nil
	}
	_, response := parseResponse(req, b)
	return response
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
	a, ok := e.Response.(*kmsg.TxnOffsetCommitResponse)
	if !ok {
		return errors.New("no response")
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
type waitSignalContext struct {
	context.Context
	once    *sync.Once
	waiting chan struct{}
}

func (c waitSignalContext) Done() <-chan struct{} {
	c.once.Do(func() { close(c.waiting) })
	return c.Context.Done()
}

// Queue calls Apply in a new goroutine. It returns once the batch is waiting for its transaction or
// was rejected. The channel receives Apply's result.
func (env *Env) Queue(ctx context.Context, o *Owner, b persistence.Batch) <-chan error {
	env.Helper()
	c := waitSignalContext{Context: ctx, once: new(sync.Once), waiting: make(chan struct{})}
	result := make(chan error, 1)
	go func() {
		result <- o.Apply(c, b)
		c.Done()
	}()
	Await(env, c.waiting)
	return result
}

// Evict removes a member from the group. The member finds out at its next heartbeat.
func (env *Env) Evict(member string) {
	env.Helper()
	r := kmsg.NewPtrLeaveGroupRequest()
	r.Group = env.Group
	m := kmsg.NewLeaveGroupRequestMember()
	m.MemberID = member
	r.Members = append(r.Members, m)
	resp, err := r.RequestWith(env.Ctx, env.Admin)
	require.NoError(env, err)
	require.NoError(env, kerr.ErrorForCode(resp.ErrorCode))
	require.Len(env, resp.Members, 1)
	require.NoError(env, kerr.ErrorForCode(resp.Members[0].ErrorCode))
}

// MakeZombie turns a member into a zombie, like a process that was paused past its session timeout. It
// evicts the member and holds its heartbeats, so the member does not notice until the fault is
// released.
func (n *Network) MakeZombie(cl *kgo.Client) *Fault {
	n.env.Helper()
	f := n.All(kmsg.Heartbeat, Hold)
	f.Await()
	member, _ := cl.GroupMetadata()
	n.env.Evict(member)
	return f
}
