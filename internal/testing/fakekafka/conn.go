package fakekafka

import (
	"encoding/binary"
	"io"
	"net"
	"sync"

	"github.com/twmb/franz-go/pkg/kbin"
	"github.com/twmb/franz-go/pkg/kmsg"
)

// sizeLength is the length of the size that precedes each request and response.
const sizeLength = 4

// conn is the broker's end of a connection. It relies on how kfake uses it: one call of Read asks for the size of a
// request, the next for all of that request, and one call of Write has a whole response. TLS reads larger blocks, so
// its bytes pass unchanged.
type conn struct {
	net.Conn
	listener  *listener
	closed    chan struct{}
	closeOnce sync.Once

	// Used only by Read.
	sizeIsRead bool
	answered   <-chan struct{} // closed when the last JoinGroup or SyncGroup is answered; nil before the first

	mu         sync.Mutex
	onResponse map[int32]responseHook // by correlation ID
}

// responseHook gets a response with its size and header, and returns what the client receives.
type responseHook func(frame []byte) []byte

// observe returns a hook that shows a response to a function, and leaves it unchanged.
func observe[R kmsg.Response](request kmsg.Request, see func(R)) responseHook {
	return func(frame []byte) []byte {
		if _, response, err := decodeResponse(request, frame); err == nil {
			see(response.(R))
		}
		return frame
	}
}

// inOrder returns a hook that applies two hooks. Each may be nil.
func inOrder(first, second responseHook) responseHook {
	switch {
	case first == nil:
		return second
	case second == nil:
		return first
	}
	return func(frame []byte) []byte { return second(first(frame)) }
}

func newConn(inner net.Conn, l *listener) *conn {
	return &conn{Conn: inner, listener: l, closed: make(chan struct{}), onResponse: make(map[int32]responseHook)}
}

func (c *conn) Read(b []byte) (int, error) {
	isRequest := c.sizeIsRead
	if !isRequest && len(b) != sizeLength {
		return c.Conn.Read(b)
	}
	c.sizeIsRead = !isRequest

	n, err := io.ReadFull(c.Conn, b)
	if err != nil {
		c.awaitAnswer()
		return n, err
	}
	if isRequest {
		c.inspect(b)
	}
	return n, nil
}

// awaitAnswer delays the news of a broken connection until the member's JoinGroup or SyncGroup is answered. Kafka starts
// the member's session timeout with that response. kfake does so only if the connection seems open, so it would never
// expire a member that has crashed while it waited.
func (c *conn) awaitAnswer() {
	if c.answered == nil {
		return
	}
	select {
	case <-c.answered:
	case <-c.closed:
	}
}

// inspect passes a request to the correction that concerns it, which may change it in place.
func (c *conn) inspect(frame []byte) {
	header := kbin.Reader{Src: frame}
	key, version, correlation := kmsg.Key(header.Int16()), header.Int16(), header.Int32()
	switch key {
	case kmsg.Fetch, kmsg.JoinGroup, kmsg.SyncGroup, kmsg.LeaveGroup, kmsg.ConsumerGroupHeartbeat:
	case kmsg.InitProducerID, kmsg.TxnOffsetCommit, kmsg.EndTxn, kmsg.OffsetFetch, kmsg.ListOffsets, kmsg.DeleteRecords:
	default:
		return
	}

	request := key.Request()
	request.SetVersion(version)
	header.UnsafeNullableString() // the client ID
	if request.IsFlexible() {
		kmsg.SkipTags(&header)
	}

	hook := c.hookFor(request, header.Src)
	if hook == nil {
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.onResponse[correlation] = hook
}

// hookFor takes a request that has only its version, and its encoded body. It returns nil if the response needs no attention.
func (c *conn) hookFor(request kmsg.Request, body []byte) responseHook {
	if fetch, ok := request.(*kmsg.FetchRequest); ok {
		return inOrder(c.listener.starts.watchFetch(fetch, body), takeOverFetchLimit(fetch, body))
	}
	if request.ReadFrom(body) != nil {
		return nil // kfake closes the connection
	}

	groups, offsets := c.listener.groups, c.listener.offsets
	switch r := request.(type) {
	case *kmsg.ConsumerGroupHeartbeatRequest:
		return groups.watchHeartbeat(r)
	case *kmsg.LeaveGroupRequest:
		return groups.watchLeave(r, c.closed)
	case *kmsg.InitProducerIDRequest:
		return offsets.watchInit(r)
	case *kmsg.TxnOffsetCommitRequest:
		return offsets.watchCommit(r)
	case *kmsg.EndTxnRequest:
		return offsets.watchEnd(r)
	case *kmsg.ListOffsetsRequest:
		return c.listener.starts.watchList(r)
	case *kmsg.DeleteRecordsRequest:
		c.listener.starts.watchDeletion(r)
		return nil
	case *kmsg.OffsetFetchRequest:
		return offsets.watchFetch(r, func(r kmsg.Request) kmsg.Response { return groups.sendTo(c.listener.Addr().String(), r) })
	}

	answered, hook := groups.watchWait(request, c.closed)
	c.answered = answered
	return hook
}

func (c *conn) Write(frame []byte) (int, error) {
	hook := c.takeHook(frame)
	if hook == nil {
		return c.Conn.Write(frame)
	}

	if _, err := c.Conn.Write(hook(frame)); err != nil {
		return 0, err
	}
	return len(frame), nil
}

func (c *conn) takeHook(frame []byte) responseHook {
	header := kbin.Reader{Src: frame}
	header.Span(sizeLength)
	correlation := header.Int32()

	c.mu.Lock()
	defer c.mu.Unlock()
	hook := c.onResponse[correlation]
	delete(c.onResponse, correlation)
	return hook
}

func (c *conn) Close() error {
	c.closeOnce.Do(func() { close(c.closed) })
	c.listener.forget(c)
	return c.Conn.Close()
}

// decodeResponse splits a response into its header, which includes the size, and its body.
func decodeResponse(request kmsg.Request, frame []byte) (header []byte, _ kmsg.Response, _ error) {
	length := sizeLength + 4 // the correlation ID
	if request.IsFlexible() {
		length++ // kfake sends no tags
	}

	response := request.ResponseKind()
	return frame[:length:length], response, response.ReadFrom(frame[length:])
}

// encodeResponse is the reverse of decodeResponse.
func encodeResponse(header []byte, response kmsg.Response) []byte {
	frame := response.AppendTo(header)
	binary.BigEndian.PutUint32(frame, uint32(len(frame)-sizeLength))
	return frame
}

// roundTrip sends a request on a new connection to a broker, and waits for the response.
func roundTrip(c net.Conn, request kmsg.Request) (kmsg.Response, error) {
	formatter := kmsg.NewRequestFormatter(kmsg.FormatterClientID("fakekafka"))
	if _, err := c.Write(formatter.AppendRequest(nil, request, 0)); err != nil {
		return nil, err
	}

	frame := make([]byte, sizeLength)
	if _, err := io.ReadFull(c, frame); err != nil {
		return nil, err
	}
	frame = append(frame, make([]byte, binary.BigEndian.Uint32(frame))...)
	if _, err := io.ReadFull(c, frame[sizeLength:]); err != nil {
		return nil, err
	}

	_, response, err := decodeResponse(request, frame)
	return response, err
}
