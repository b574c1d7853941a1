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
func (g *Member) Open(opts []kgo.Opt) (err error) {
	var ctx context.Context
	ctx, g.hangUp = context.WithCancel(context.WithoutCancel(g.cfg.User.Context))
	g.Client, err = kgo.NewClient(append(opts, kgo.WithContext(ctx), kgo.WithHooks(&g.lines))...)
	return err
}

// Member is what the group knows a module by.
type Member struct {
	cfg        Config
	Client     *kgo.Client        // the member
	reader     *kgo.Client        // asks what the member's own requests would wait for
	lines      connections        // the client's
	hangUp     context.CancelFunc // ends the client's context
	calledBack atomic.Int32       // callbacks of the user's own that run
	lastOutage atomic.Int64       // when the coordinator was last found unreachable, in Unix nanoseconds
	closing    sync.Once
	closed     chan struct{}
}

// Current reads the consumer's live membership.
func (g *Member) Current() wire.Member {
	id, generation := g.Client.GroupMetadata()
	return wire.Member{Group: g.cfg.User.Group, ID: id, InstanceID: g.cfg.User.InstanceID, Generation: generation}
}

// KnowsAssignment reports whether it is known what a membership has in its generation. Under KIP-848
// a new epoch comes with the assignment.
func (g *Member) KnowsAssignment(member wire.Member) bool {
	return g.ServerSide() || g.cfg.KnowsAssignment(member.Generation)
}

// ServerSide reports whether the brokers assign partitions (KIP-848). Where they cannot, or must not yet, kgo has the
// members do it.
func (g *Member) ServerSide() bool { return g.cfg.User.ServerSide && !g.lines.joined.Load() }

// OutageSince reports whether the coordinator is unreachable, or was after the given time.
// It counts only silence long enough to explain a write's timeout.
func (g *Member) OutageSince(since time.Time) bool {
	heartbeats := commit.OwnershipWait(g.cfg.User.HeartbeatInterval, g.ServerSide()) / 2
	if g.lines.silence() > max(heartbeats, g.cfg.TxnTimeout/2) {
		g.lastOutage.Store(time.Now().UnixNano())
	}
	// A short TransactionTimeout expires before that. Then silence for most of the write counts.
	most := g.cfg.TxnTimeout * 3 / 4
	return g.lastOutage.Load() >= since.UnixNano() || min(time.Since(since), g.lines.silence()) > most
}

// minSilence exceeds the longest KIP-848 heartbeat interval that brokers allow by default.
const minSilence = 20 * time.Second

// PresumedLost reports whether the coordinator has been unreachable for a session timeout, or for
// so long that takeovers and recoveries are about to time out.
func (g *Member) PresumedLost() bool {
	limit := min(g.cfg.User.SessionTimeout, g.cfg.StallTimeout*3/4)
	return !g.lines.joining.Load() && g.lines.silence() > max(limit, minSilence, 2*g.cfg.User.HeartbeatInterval)
}

// Size is how many members the group had a moment ago, dead ones among them; 0 if it does not tell.
func (g *Member) Size(ctx context.Context) int {
	adm, name := kadm.NewClient(g.reader), g.cfg.User.Group
	if g.ServerSide() {
		groups, _ := adm.DescribeConsumerGroups(ctx, name)
		return len(groups[name].Members)
	}
	groups, _ := adm.DescribeGroups(ctx, name)
	return len(groups[name].Members)
}

// joinPatience is how long a member that leaves waits for the end of a rebalance.
const joinPatience = 500 * time.Millisecond

// Leave leaves the group, and returns when nothing is to be heard of it any more. kgo first waits
// for an answer to JoinGroup, which a coordinator gives when all others have joined, too, or the session
// of one that died is over. One that leaves it lets go at once. A static member does not leave: the
// next process of its name has its place.
func (g *Member) Leave() error {
	ctx, cancel := context.WithTimeout(context.Background(), g.cfg.RevokeTimeout)
	defer cancel()
	left := make(chan error, 1)
	go func() { left <- g.Client.LeaveGroupContext(ctx) }()
	if g.ServerSide() { // which has no such request
		return <-left
	}
	t := time.NewTicker(joinPatience)
	defer t.Stop()
	for waiting := true; waiting; waiting = g.calledBack.Load() > 0 { // kgo waits for those first
		select {
		case err := <-left:
			return err
		case <-t.C:
		}
	}
	var err error
	if member := g.Current(); member.ID != "" && member.InstanceID == nil {
		err = wire.LeaveGroup(ctx, g.reader, member)
	}
	g.hangUp()
	g.lines.cut()
	<-left
	return err
}

// RunCallback calls one of the user's own callbacks, if it is set.
func (g *Member) RunCallback(ctx context.Context, own func(context.Context, *kgo.Client, map[string][]int32), cl *kgo.Client, partitions map[string][]int32) {
	if own == nil {
		return
	}
	g.calledBack.Add(1)
	defer g.calledBack.Add(-1)
	own(ctx, cl, partitions)
}

// Close closes the client, and then has the others closed. kgo waits for an answer to
// its last request, also when its context has ended, which only keeps it from asking again. So
// in the end its connections are cut. The request must not stay on its way: a static member's next
// process has the same name in the group, and a JoinGroup of this one that arrives later would throw it
// out.
func (g *Member) Close(ctx context.Context, others func()) {
	g.closing.Do(func() {
		go func() {
			defer close(g.closed)
			g.Client.Close()
			others()
		}()
	})
	bound, cancel := context.WithTimeout(context.Background(), g.cfg.RevokeTimeout)
	defer cancel()
	// Closing what answers takes no time to speak of, so it has a moment even if
	// ctx has ended.
	defer context.AfterFunc(ctx, func() { time.AfterFunc(time.Second, cancel) })()
	select {
	case <-g.closed:
		return
	case <-bound.Done():
	}
	g.cfg.Logger.Warn("closing the consumer timed out waiting for the group coordinator; closing its connections (no partitions are owned)", "group", g.cfg.User.Group)
	g.hangUp()
	g.lines.cut()
	<-g.closed
}

// connections is a hook that knows the connections of the group's member, and when the group
// answered it last.
type connections struct {
	heard        atomic.Int64 // in nanoseconds
	joined       atomic.Bool  // by JoinGroup, as in the classic protocol
	joining      atomic.Bool  // a JoinGroup awaits its response, so no heartbeats are sent
	joinAnswered atomic.Int64 // in Unix nanoseconds
	dialFailed   atomic.Int64 // in Unix nanoseconds
	mu           sync.Mutex
	open         map[net.Conn]bool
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
		c.heard.Store(time.Now().UnixNano())
	}
	if kmsg.Key(key) == kmsg.JoinGroup {
		c.joined.Store(true)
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
	last := max(c.heard.Load(), c.joinAnswered.Load())
	if last == 0 {
		return 0
	}
	return time.Since(time.Unix(0, last))
}

// RespondedSince reports whether the group has answered after a time.
func (g *Member) RespondedSince(at time.Time) bool { return g.lines.heard.Load() > at.UnixNano() }

func (c *connections) cut() {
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
