package fakekafka

import (
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kmsg"
)

// A rebalance ends once all members have joined, so the coordinator counts the members that are waiting for JoinGroup. When
// Kafka removes a member, it lowers the count only if the member was counted (remove in its ClassicGroup). kfake also lowers
// the count if the member is waiting for SyncGroup. The next rebalance then lacks one member, and lasts until its timeout.
//
// So kfake never has a member's SyncGroup request at the same time as a request that removes the member. The later request
// waits for the response to the earlier request. To its sender, that is a delay in the network. Session timeouts remove no
// waiting member either; see watchWait.

// removable is a name by which a request can remove a member: its member ID, or else its instance ID.
type removable struct {
	member
	isInstance bool
}

func removableAs(group, id string, instance *string) removable {
	if instance != nil {
		return removable{member{group, *instance}, true}
	}
	return removable{member{group, id}, false}
}

// preventRemoval blocks while the sender of a SyncGroup request is being removed, and then delays its removal until allow is
// called. It has no effect for other requests.
func (g *groups) preventRemoval(request kmsg.Request, closed <-chan struct{}) (allow func()) {
	r, isSync := request.(*kmsg.SyncGroupRequest)
	if !isSync {
		return func() {}
	}

	ends := []func(){g.takeTurn(removableAs(r.Group, r.MemberID, nil), closed)}
	if r.InstanceID != nil {
		ends = append(ends, g.takeTurn(removableAs(r.Group, "", r.InstanceID), closed))
	}
	return inOneCall(ends)
}

// removalTime is ample for kfake to handle a request. The response can take much longer, or never come.
const removalTime = 250 * time.Millisecond

// beginRemoval blocks while a member that the request removes is waiting for SyncGroup. It then delays further SyncGroup
// requests of these members until end is called, or for removalTime.
func (g *groups) beginRemoval(request kmsg.Request, closed <-chan struct{}) (end func()) {
	var ends []func()
	for _, name := range removedBy(request) {
		endTurn := sync.OnceFunc(g.takeTurn(name, closed))
		time.AfterFunc(removalTime, endTurn)
		ends = append(ends, endTurn)
	}
	return inOneCall(ends)
}

func inOneCall(calls []func()) func() {
	return func() {
		for _, call := range calls {
			call()
		}
	}
}

func removedBy(request kmsg.Request) (names []removable) {
	switch r := request.(type) {
	case *kmsg.JoinGroupRequest:
		replacesPredecessor := r.MemberID == "" && r.InstanceID != nil
		if replacesPredecessor {
			names = append(names, removableAs(r.Group, "", r.InstanceID))
		}
	case *kmsg.LeaveGroupRequest:
		if r.MemberID != "" { // before version 3
			names = append(names, removableAs(r.Group, r.MemberID, nil))
		}
		for _, m := range r.Members {
			names = append(names, removableAs(r.Group, m.MemberID, m.InstanceID))
		}
	}
	return names
}

// watchLeave blocks like beginRemoval.
func (g *groups) watchLeave(request *kmsg.LeaveGroupRequest, closed <-chan struct{}) responseHook {
	endRemoval := g.beginRemoval(request, closed)
	return func(frame []byte) []byte {
		endRemoval()
		return frame
	}
}
