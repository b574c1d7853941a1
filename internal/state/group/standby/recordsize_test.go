package standby

import (
	"encoding/hex"
	"fmt"
	"log/slog"
	"math"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence/internal/state/localcopy"
)

// fullDisk has a complete copy of each partition, which is warm while it is followed.
type fullDisk struct{ status []localcopy.Status }

func (d *fullDisk) Status() []localcopy.Status { return d.status }

func (d *fullDisk) Standby(partitions []int32) {
	for _, id := range partitions {
		d.status[id].Standby, d.status[id].Reached = true, time.Now().Add(time.Hour)
	}
}

// wireGroup runs rebalances through the balancers' encoded messages.
type wireGroup struct {
	*testing.T
	partitions int32
	managers   []*Manager
	owned      []map[string][]int32
	generation int32
	failure    error
}

func newWireGroup(t *testing.T, members int, partitions int32) *wireGroup {
	g := &wireGroup{T: t, partitions: partitions, owned: make([]map[string][]int32, members)}
	for range members {
		m := NewManager(Config{Limits: Limits{math.MaxInt32, int(partitions), time.Hour}, Logger: slog.New(slog.DiscardHandler), Fail: func(err error) { g.failure = err }})
		disk := new(fullDisk)
		for id := range partitions {
			disk.status = append(disk.status, localcopy.Status{Partition: id, Position: 1 << 33, End: 1 << 33})
		}
		m.Start(disk)
		g.managers = append(g.managers, m)
	}
	return g
}

// plan returns the leader's assignments, and the bytes of those and of the members' metadata.
func (g *wireGroup) plan() (assignments map[string][]byte, bytes int) {
	var joined []kmsg.JoinGroupResponseMember
	for i, m := range g.managers {
		metadata := m.Balancers(nil)[0].JoinGroupMetadata([]string{"in"}, g.owned[i], g.generation)
		joined, bytes = append(joined, kmsg.JoinGroupResponseMember{MemberID: fmt.Sprintf("%040d", i), ProtocolMetadata: metadata}), bytes+len(metadata)
	}
	c, _, err := g.managers[0].Balancers(nil)[0].MemberBalancer(joined)
	require.NoError(g, err)
	plan, err := c.(*kgo.ConsumerBalancer).BalanceOrError(map[string]int32{"in": g.partitions})
	require.NoError(g, err)
	assignments = make(map[string][]byte)
	for _, a := range plan.IntoSyncAssignment() {
		assignments[a.MemberID], bytes = a.MemberAssignment, bytes+len(a.MemberAssignment)
	}
	return assignments, bytes
}

func (g *wireGroup) rebalance() (bytes int) {
	assignments, bytes := g.plan()
	g.generation++
	for i, m := range g.managers {
		var err error
		g.owned[i], err = m.Balancers(nil)[0].ParseSyncAssignment(assignments[fmt.Sprintf("%040d", i)])
		require.NoError(g, err)
	}
	return bytes
}

func TestAllMembersOfALargeGroupFitIntoItsRecord(t *testing.T) {
	g := newWireGroup(t, 100, 1000)
	for range 2 { // with stale copies and no orders, and then with warm ones
		require.Less(t, g.rebalance(), defaultRecordLimit/10)
		for i, m := range g.managers {
			require.Equal(t, []int{10, 990}, []int{len(g.owned[i]["in"]), len(m.tracker.orders.Standby)})
			require.False(t, m.tracker.orders.SecondRound)
		}
	}
}

func TestReportsAreFullWhereTheyFitOrTheLeaderNeedsThem(t *testing.T) {
	g := newWireGroup(t, 3, 1000)
	g.rebalance()
	member := g.managers[1].tracker
	require.False(t, member.report().Abridged, "in a small group")
	member.orders.Members = 100
	require.True(t, member.report().Abridged)
	member.orders.Members = 0
	require.False(t, member.report().Abridged, "under orders without the group's size")

	fresh := newWireGroup(t, 1, 1000).managers[0]
	fresh.tracker.Standbys = 2
	fresh.updateLocked()
	require.False(t, fresh.tracker.report().Abridged, "before the first orders, with few standbys")
}

func TestAbridgedUserDataIsStableAndReadableWithoutItsRuns(t *testing.T) {
	report := Report{Process: 7, Time: time.UnixMilli(256), Standbys: 2, ReadsRuns: true, Abridged: true, Copies: []Copy{
		{0, Warm | Standby, 64, 0}, {1, Warm | Standby, 99, 3}, {2, Warm | Owned, 64, 0}, {4, Recovering, 50, -1}, {5, Recovering, 0, -1}}}
	data := report.Encode()
	require.Equal(t, "0106"+"0000000000000007"+"0000000000000100"+"04"+"02"+"0441800100"+"06"+"000485"+"040282"+"000202", hex.EncodeToString(data))
	parsed, err := ParseReport(data)
	require.NoError(t, err)
	require.Equal(t, []Copy{{0, Warm | Standby, unreportedPosition, -1}, {1, Warm | Standby, unreportedPosition, -1}, {2, Warm | Owned, 64, 0}, {4, Recovering, 1, -1}, {5, Recovering, 0, -1}}, parsed.Copies)
	data[1] &= 0b1 // without the flags for runs
	parsed, err = ParseReport(data)
	require.NoError(t, err)
	require.Equal(t, report.Copies[2:3], parsed.Copies)

	orders := Orders{Process: 7, Layout: 9, IncomingOnceWarm: []int32{2}, Standby: []int32{0, 1, 3}, Members: 100, Abridged: true}
	data = orders.Encode()
	require.Equal(t, "0131"+"0000000000000007"+"00000009"+"00"+"0204"+"00"+"c801"+"04"+"0004"+"0202", hex.EncodeToString(data))
	for _, orders.SecondRound = range []bool{true, false} {
		again, err := ParseOrders(orders.Encode())
		require.NoError(t, err)
		require.Equal(t, orders, again)
	}
	data[1] &= 0b1111
	inherited, err := ParseOrders(data)
	require.NoError(t, err)
	require.Equal(t, Orders{Process: 7, Layout: 9, SecondRound: true, IncomingOnceWarm: []int32{2}}, inherited, "it rejoins to get its standbys")
}

func TestACompleteCopyWithoutAPositionCountsAsTheBest(t *testing.T) {
	shares := Assign(1, []Member{reporting(nil, Copy{Flags: Recovering, Position: 1}), reporting(nil, Copy{Position: unreportedPosition})})
	require.Equal(t, []int32{0}, shares[1].Owned)
}

func TestAGroupThatTheCoordinatorCannotStoreFailsWithTheLimit(t *testing.T) {
	for members, tooLarge := range map[int]bool{2: false, 100: true} {
		g := newWireGroup(t, members, 1300)
		for _, m := range g.managers {
			m.tracker.hasOrders = true // orders without the group's size
		}
		g.plan()
		g.managers[0].OnGroupManageError(kerr.CoordinatorNotAvailable)
		require.NoError(t, g.failure)
		if g.managers[0].OnGroupManageError(kerr.UnknownServerError); tooLarge {
			require.ErrorContains(t, g.failure, "max.message.bytes of __consumer_offsets is 1048588")
		} else {
			require.NoError(t, g.failure)
		}
	}
}
