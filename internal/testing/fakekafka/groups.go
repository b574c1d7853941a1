package fakekafka

import (
	"context"
	"slices"
	"strconv"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"
)

// groups corrects the session timeouts of one cluster by sending requests in the name of its members.
// It is safe for concurrent use.
type groups struct {
	dial DialFunc

	mu          sync.Mutex
	brokers     []string               // the addresses that are listening
	generations map[string]int32       // of each classic group
	departures  map[member]*time.Timer // see watchHeartbeat
	turns       map[any]chan struct{}  // by member or removable; see takeTurn
}

type member struct{ group, id string }

func newGroups(dial DialFunc) *groups {
	return &groups{
		dial:        dial,
		generations: make(map[string]int32),
		departures:  make(map[member]*time.Timer),
		turns:       make(map[any]chan struct{}),
	}
}

func (g *groups) addBroker(address string) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.brokers = append(g.brokers, address)
}

func (g *groups) removeBroker(address string) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.brokers = slices.DeleteFunc(g.brokers, func(other string) bool { return other == address })
}

// watchWait keeps the sender of a JoinGroup or SyncGroup request in its group until the response, as Kafka does. kfake
// would let its session expire, and never respond. The returned hook closes answered.
//
// It blocks while the member has an earlier request. Otherwise kfake would drop the earlier request, might miscount the members
// that have joined, and would restart the rebalance timeout. Members that repeat their requests could then prolong a rebalance
// forever. It also blocks like preventRemoval and beginRemoval.
func (g *groups) watchWait(request kmsg.Request, closed <-chan struct{}) (answered chan struct{}, _ responseHook) {
	var m member
	switch r := request.(type) {
	case *kmsg.JoinGroupRequest:
		m = member{r.Group, r.MemberID}
	case *kmsg.SyncGroupRequest:
		m = member{r.Group, r.MemberID}
	}

	answered = make(chan struct{})
	if m.id != "" { // a new member has no session yet
		endTurn := g.takeTurn(m, closed)
		allowRemoval := g.preventRemoval(request, closed)
		go func() {
			defer endTurn()
			defer allowRemoval()
			g.keepAlive(m, answered, closed)
		}()
	}

	endRemoval := g.beginRemoval(request, closed)
	return answered, func(frame []byte) []byte {
		endRemoval()
		_, response, err := decodeResponse(request, frame)
		if joined, ok := response.(*kmsg.JoinGroupResponse); ok && err == nil && joined.ErrorCode == 0 {
			g.setGeneration(m.group, joined.Generation)
		}
		close(answered)
		return frame
	}
}

// takeTurn blocks until no other request has the turn for key, or closed is closed. To the request's sender, that is a delay in
// the network.
func (g *groups) takeTurn(key any, closed <-chan struct{}) (end func()) {
	g.mu.Lock()
	if g.turns[key] == nil {
		g.turns[key] = make(chan struct{}, 1)
	}
	turn := g.turns[key]
	g.mu.Unlock()

	select {
	case turn <- struct{}{}:
		return func() { <-turn }
	case <-closed:
		return func() {}
	}
}

func (g *groups) setGeneration(group string, generation int32) {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.generations[group] = generation
}

func (g *groups) generation(group string) int32 {
	g.mu.Lock()
	defer g.mu.Unlock()
	return g.generations[group]
}

// keepAliveInterval is well below the shortest session timeout of any test.
const keepAliveInterval = 250 * time.Millisecond

// keepAlive sends heartbeats for a member until one of the channels is closed, or the member is no longer in the group.
func (g *groups) keepAlive(m member, answered, closed <-chan struct{}) {
	for {
		select {
		case <-time.After(keepAliveInterval):
		case <-answered:
			return
		case <-closed:
			return
		}

		heartbeat := kmsg.NewPtrHeartbeatRequest()
		heartbeat.Group, heartbeat.MemberID, heartbeat.Generation = m.group, m.id, g.generation(m.group)
		response, ok := g.send(heartbeat).(*kmsg.HeartbeatResponse)
		if !ok || response.ErrorCode == kerr.UnknownMemberID.Code {
			return
		}
	}
}

// The member epochs with which a member leaves under KIP-848.
const (
	leavesForGood = -1
	mayReturn     = -2
)

// watchHeartbeat removes a static member that has left under KIP-848 and does not return within the session timeout.
// kfake would keep its partitions assigned forever. It returns nil unless the member is leaving.
func (g *groups) watchHeartbeat(request *kmsg.ConsumerGroupHeartbeatRequest) responseHook {
	m := member{request.Group, request.MemberID}
	if request.MemberEpoch == 0 {
		g.setDeparture(m, nil) // it has returned with the same ID
	}
	if request.MemberEpoch != mayReturn {
		return nil
	}

	return func(frame []byte) []byte {
		if timeout, ok := g.sessionTimeout(); ok {
			g.setDeparture(m, time.AfterFunc(timeout, func() { g.remove(m) }))
		}
		return frame
	}
}

// setDeparture stops the timer that would remove a member, and replaces it unless next is nil.
func (g *groups) setDeparture(m member, next *time.Timer) {
	g.mu.Lock()
	defer g.mu.Unlock()
	if previous := g.departures[m]; previous != nil {
		previous.Stop()
	}

	delete(g.departures, m)
	if next != nil {
		g.departures[m] = next
	}
}

// remove has no effect on a successor with the same instance ID, because that has another member ID.
func (g *groups) remove(m member) {
	leave := kmsg.NewPtrConsumerGroupHeartbeatRequest()
	leave.Group, leave.MemberID, leave.MemberEpoch = m.group, m.id, leavesForGood

	const attempts = 10 // a test may inject errors, even UNKNOWN_MEMBER_ID
	var err error
	for range attempts {
		response, ok := g.send(leave).(*kmsg.ConsumerGroupHeartbeatResponse)
		if !ok || response.ErrorCode == 0 {
			return
		}
		err = kerr.ErrorForCode(response.ErrorCode)
	}

	if kerr.IsRetriable(err) { // the coordinator has an outage
		g.setDeparture(m, time.AfterFunc(time.Second, func() { g.remove(m) }))
	}
}

// sessionTimeout returns the cluster's session timeout under KIP-848.
func (g *groups) sessionTimeout() (_ time.Duration, ok bool) {
	resource := kmsg.NewDescribeConfigsRequestResource()
	resource.ResourceType, resource.ConfigNames = kmsg.ConfigResourceTypeBroker, []string{"group.consumer.session.timeout.ms"}
	request := kmsg.NewPtrDescribeConfigsRequest()
	request.Version = 1
	request.Resources = append(request.Resources, resource)

	response, ok := g.send(request).(*kmsg.DescribeConfigsResponse)
	if !ok || len(response.Resources) == 0 || len(response.Resources[0].Configs) == 0 {
		return 0, false
	}
	millis, err := strconv.Atoi(*response.Resources[0].Configs[0].Value)
	return time.Duration(millis) * time.Millisecond, err == nil
}

// send tries the brokers in turn, until one responds with anything but NOT_COORDINATOR. It returns the last response, or
// nil if there was none.
func (g *groups) send(request kmsg.Request) (last kmsg.Response) {
	g.mu.Lock()
	brokers := slices.Clone(g.brokers)
	g.mu.Unlock()

	for _, address := range brokers {
		response := g.sendTo(address, request)
		if response == nil {
			continue
		}

		last = response
		if !isNotCoordinator(response) {
			break
		}
	}
	return last
}

// sendTo returns the response of one broker, or nil if there was none.
func (g *groups) sendTo(address string, request kmsg.Request) kmsg.Response {
	c, err := g.dial(context.Background(), "tcp", address)
	if err != nil {
		return nil
	}
	defer c.Close()

	response, err := roundTrip(c, request)
	if err != nil {
		return nil
	}
	return response
}

func isNotCoordinator(response kmsg.Response) bool {
	switch r := response.(type) {
	case *kmsg.HeartbeatResponse:
		return r.ErrorCode == kerr.NotCoordinator.Code
	case *kmsg.ConsumerGroupHeartbeatResponse:
		return r.ErrorCode == kerr.NotCoordinator.Code
	}
	return false
}
