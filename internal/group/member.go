package group

import (
	"context"
	"log/slog"
	"maps"
	"net"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence/internal/commit"
	"github.com/kafkafence/persistence/internal/kafkaopts"
	"github.com/kafkafence/persistence/internal/wire"
)

// Config holds the module's options that concern its group membership.
type Config struct {
	User            kafkaopts.User
	TxnTimeout      time.Duration
	StallTimeout    time.Duration
	RevokeTimeout   time.Duration
	Logger          *slog.Logger
	KnowsAssignment func(generation int32) bool // reports whether the generation's assignment has arrived
}

// NewMember returns a member without a client. reader is a client that is not in the group.
func NewMember(cfg Config, reader *kgo.Client) *Member {
	return &Member{cfg: cfg, reader: reader, closed: make(chan struct{})}
}

// Open creates the member's client, which joins the group once it has topics to consume.
func (m *Member) Open(opts []kgo.Opt) (err error) {
	var ctx context.Context
	ctx, m.cancelClient = context.WithCancel(context.WithoutCancel(m.cfg.User.Context))
	m.Client, err = kgo.NewClient(append(opts, kgo.WithContext(ctx), kgo.WithHooks(&m.conns))...)
	return err
}

// Member is what the group knows a module by.
type Member struct {
	cfg              Config
	Client           *kgo.Client        // the member
	reader           *kgo.Client        // asks what the member's own requests would wait for
	conns            connections        // the client's
	cancelClient     context.CancelFunc // ends the client's context
	runningCallbacks atomic.Int32       // callbacks of the user's own that run
	lastOutage       atomic.Int64       // when the coordinator was last found unreachable, in Unix nanoseconds
	closeOnce        sync.Once
	closed           chan struct{}
}

// Current reads the consumer's live membership.
func (m *Member) Current() wire.Member {
	id, generation := m.Client.GroupMetadata()
	return wire.Member{Group: m.cfg.User.Group, ID: id, InstanceID: m.cfg.User.InstanceID, Generation: generation}
}

// KnowsAssignment reports whether it is known what a membership has in its generation. Under KIP-848
// a new epoch comes with the assignment.
func (m *Member) KnowsAssignment(member wire.Member) bool {
	return m.ServerSide() || m.cfg.KnowsAssignment(member.Generation)
}

// ServerSide reports whether the brokers assign partitions (KIP-848). Where they cannot, or must not yet, kgo has the
// members do it.
func (m *Member) ServerSide() bool { return m.cfg.User.ServerSide && !m.conns.usedJoinGroup.Load() }

// OutageSince reports whether the coordinator is unreachable, or was after the given time.
// It counts only silence long enough to explain a write's timeout.
func (m *Member) OutageSince(since time.Time) bool {
	heartbeats := commit.OwnershipWait(m.cfg.User.HeartbeatInterval, m.ServerSide()) / 2
	if m.conns.silence() > max(heartbeats, m.cfg.TxnTimeout/2) {
		m.lastOutage.Store(time.Now().UnixNano())
	}
	// A short TransactionTimeout expires before that. Then silence for most of the write counts.
	threshold := m.cfg.TxnTimeout * 3 / 4
	return m.lastOutage.Load() >= since.UnixNano() || min(time.Since(since), m.conns.silence()) > threshold
}

// minSilence exceeds the longest KIP-848 heartbeat interval that brokers allow by default.
const minSilence = 20 * time.Second

// PresumedLost reports whether the coordinator has been unreachable for a session timeout, or for
// so long that takeovers and recoveries are about to time out.
func (m *Member) PresumedLost() bool {
	limit := min(m.cfg.User.SessionTimeout, m.cfg.StallTimeout*3/4)
	return !m.conns.joining.Load() && m.conns.silence() > max(limit, minSilence, 2*m.cfg.User.HeartbeatInterval)
}

// Size is how many members the group had a moment ago, dead ones among them; 0 if it does not tell.
func (m *Member) Size(ctx context.Context) int {
	adm, name := kadm.NewClient(m.reader), m.cfg.User.Group
	if m.ServerSide() {
		groups, _ := adm.DescribeConsumerGroups(ctx, name)
		return len(groups[name].Members)
	}
	groups, _ := adm.DescribeGroups(ctx, name)
	return len(groups[name].Members)
}

// leaveJoinTimeout is how long a member that leaves waits for the end of a rebalance.
const leaveJoinTimeout = 500 * time.Millisecond

// Leave leaves the group, and returns when nothing is to be heard of it any more. kgo first waits
// for an answer to JoinGroup, which a coordinator gives when all others have joined, too, or the session
// of one that died is over. One that leaves it lets go at once. A static member does not leave: the
// next process of its name has its place.
func (m *Member) Leave() error {
	ctx, cancel := context.WithTimeout(context.Background(), m.cfg.RevokeTimeout)
	defer cancel()
	left := make(chan error, 1)
	go func() { left <- m.Client.LeaveGroupContext(ctx) }()
	if m.ServerSide() { // which has no such request
		return <-left
	}
	t := time.NewTicker(leaveJoinTimeout)
	defer t.Stop()
	for waiting := true; waiting; waiting = m.runningCallbacks.Load() > 0 { // kgo waits for those first
		select {
		case err := <-left:
			return err
		case <-t.C:
		}
	}
	var err error
	if member := m.Current(); member.ID != "" && member.InstanceID == nil {
		err = wire.LeaveGroup(ctx, m.reader, member)
	}
	m.cancelClient()
	m.conns.closeAll()
	<-left
	return err
}

// RunCallback calls one of the user's own callbacks, if it is set.
func (m *Member) RunCallback(ctx context.Context, callback func(context.Context, *kgo.Client, map[string][]int32), cl *kgo.Client, partitions map[string][]int32) {
	if callback == nil {
		return
	}
	m.runningCallbacks.Add(1)
	defer m.runningCallbacks.Add(-1)
	callback(ctx, cl, partitions)
}

// Close closes the client, and then has the others closed. kgo waits for an answer to
// its last request, also when its context has ended, which only keeps it from asking again. So
// in the end its connections are cut. The request must not stay on its way: a static member's next
// process has the same name in the group, and a JoinGroup of this one that arrives later would throw it
// out.
func (m *Member) Close(ctx context.Context, closeOthers func()) {
	m.closeOnce.Do(func() {
		go func() {
			defer close(m.closed)
			m.Client.Close()
			closeOthers()
		}()
	})
	bounded, cancel := context.WithTimeout(context.Background(), m.cfg.RevokeTimeout)
	defer cancel()
	// Closing what answers takes no time to speak of, so it has a moment even if
	// ctx has ended.
	defer context.AfterFunc(ctx, func() { time.AfterFunc(time.Second, cancel) })()
	select {
	case <-m.closed:
		return
	case <-bounded.Done():
	}
	m.cfg.Logger.Warn("closing the consumer timed out waiting for the group coordinator; closing its connections (no partitions are owned)", "group", m.cfg.User.Group)
	m.cancelClient()
	m.conns.closeAll()
	<-m.closed
}

// connections is a hook that knows the connections of the group's member, and when the group
// answered it last.
type connections struct {
	lastResponse  atomic.Int64 // in nanoseconds
	usedJoinGroup atomic.Bool  // by JoinGroup, as in the classic protocol
	joining       atomic.Bool  // a JoinGroup awaits its response, so no heartbeats are sent
	joinAnswered  atomic.Int64 // in Unix nanoseconds
	dialFailed    atomic.Int64 // in Unix nanoseconds
	mu            sync.Mutex
	open          map[net.Conn]bool
}

// redialPause slows down connection attempts that fail in quick succession.
const redialPause = 100 * time.Millisecond

// OnBrokerConnect is called by kgo, before it uses a connection.
func (c *connections) OnBrokerConnect(_ kgo.BrokerMetadata, _ time.Duration, conn net.Conn, err error) {
	if err != nil {
		// Under KIP-848, kgo restarts a session without backoff while its OffsetFetch cannot connect.
		if previous := c.dialFailed.Swap(time.Now().UnixNano()); time.Since(time.Unix(0, previous)) < redialPause {
			time.Sleep(redialPause)
		}
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.open == nil {
		c.open = make(map[net.Conn]bool)
	}
	c.open[conn] = true
}

// OnBrokerDisconnect is called by kgo.
func (c *connections) OnBrokerDisconnect(_ kgo.BrokerMetadata, conn net.Conn) {
	c.mu.Lock()
	defer c.mu.Unlock()
	delete(c.open, conn)
}

// OnBrokerE2E is called by kgo.
func (c *connections) OnBrokerE2E(_ kgo.BrokerMetadata, key int16, e2e kgo.BrokerE2E) {
	if k := kmsg.Key(key); e2e.Err() == nil && (k == kmsg.SyncGroup || k == kmsg.Heartbeat || k == kmsg.ConsumerGroupHeartbeat) {
		c.lastResponse.Store(time.Now().UnixNano())
	}
	if kmsg.Key(key) == kmsg.JoinGroup {
		c.usedJoinGroup.Store(true)
		if e2e.Err() == nil {
			c.joinAnswered.Store(time.Now().UnixNano())
		}
		c.joining.Store(false)
	}
}

// OnBrokerWrite is called by kgo.
func (c *connections) OnBrokerWrite(_ kgo.BrokerMetadata, key int16, _ int, _, _ time.Duration, err error) {
	if kmsg.Key(key) == kmsg.JoinGroup && err == nil {
		c.joining.Store(true)
	}
}

// silence is the time since the group coordinator last responded, or 0 if it never has.
func (c *connections) silence() time.Duration {
	last := max(c.lastResponse.Load(), c.joinAnswered.Load())
	if last == 0 {
		return 0
	}
	return time.Since(time.Unix(0, last))
}

// RespondedSince reports whether the group has answered after a time.
func (m *Member) RespondedSince(at time.Time) bool {
	return m.conns.lastResponse.Load() > at.UnixNano()
}

func (c *connections) closeAll() {
	c.mu.Lock()
	open := slices.Collect(maps.Keys(c.open))
	c.mu.Unlock()
	for _, conn := range open {
		conn.Close()
	}
}

var (
	_ kgo.HookBrokerConnect    = new(connections)
	_ kgo.HookBrokerDisconnect = new(connections)
	_ kgo.HookBrokerWrite      = new(connections)
	_ kgo.HookBrokerE2E        = new(connections)
)
