package standby

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/internal/state/localcopy"
	"github.com/kafkafence/persistence/internal/testing/faketest"
)

func reporting(owned []int32, copies ...Copy) Member {
	return Member{Standbys: 1, Copies: copies, Owned: owned}
}

func leaving(m Member) Member {
	m.Leaving = true
	return m
}

// describe lists each member's owned, promised and incoming partitions.
func describe(shares []Share) (all []string) {
	for _, s := range shares {
		all = append(all, fmt.Sprint(s.Owned, s.PromisedInSecondRound, s.IncomingOnceWarm))
	}
	return all
}

func TestAssign(t *testing.T) {
	const none, owns, promised, incoming = "[] [] []", "[0] [] []", "[] [0] []", "[] [] [0]"
	first, warm := []int32{0}, Copy{Flags: Warm, Position: 50_000}
	for name, c := range map[string]struct {
		count   int32
		members []Member
		want    []string
	}{
		"a warm copy beats a longer one":     {1, []Member{reporting(nil, Copy{Position: 90_000}), reporting(nil, warm)}, []string{none, owns}},
		"without a warm copy, the longest":   {1, []Member{reporting(nil), reporting(nil, Copy{Position: 5}), reporting(nil, Copy{Position: 90_000})}, []string{none, none, owns}},
		"any copy beats none":                {1, []Member{reporting(nil), reporting(nil, Copy{Position: 5})}, []string{none, owns}},
		"a warm copy comes before balance":   {2, []Member{reporting([]int32{1}, warm), reporting(nil)}, []string{"[0 1] [] []", incoming}},
		"a promise is kept":                  {1, []Member{reporting(nil, warm), reporting(nil, Copy{Flags: Promised | Overdue})}, []string{none, owns}},
		"a leaving owner waits":              {1, []Member{leaving(reporting(first, warm)), reporting(nil)}, []string{owns, incoming}},
		"a leaving owner releases":           {1, []Member{leaving(reporting(first, warm)), reporting(nil), reporting(nil, warm)}, []string{none, none, promised}},
		"all leave":                          {1, []Member{leaving(reporting(nil, warm)), leaving(reporting(first, warm))}, []string{none, owns}},
		"a restoring owner yields":           {1, []Member{reporting(first, Copy{Flags: Recovering}), reporting(nil, warm)}, []string{none, promised}},
		"but not to another restore":         {1, []Member{reporting(first, Copy{Flags: Recovering}), reporting(nil, Copy{Flags: Recovering, Position: 90_000})}, []string{owns, none}},
		"nor after the time limit":           {1, []Member{reporting(first, Copy{Flags: Recovering | Overdue}), reporting(nil, warm)}, []string{owns, none}},
		"the newer claim wins":               {1, []Member{reporting(first), {Owned: first, Generation: 1}}, []string{none, owns}},
		"a stored copy is preferred":         {2, []Member{reporting([]int32{0, 1}), reporting(nil, Copy{Partition: 1, Position: 7})}, []string{"[0 1] [] []", "[] [] [1]"}},
		"nonexistent partitions are ignored": {1, []Member{reporting([]int32{-1, 0, 1}, Copy{Partition: 9, Flags: Warm})}, []string{owns}},
	} {
		require.Equal(t, c.want, describe(Assign(c.count, c.members)), name)
	}
}

// Whatever the members report, each partition has one next owner, and a served one moves only to a warm member.
func TestAssignWithRandomReports(t *testing.T) {
	for seed := range faketest.Seeds(3000) {
		r := rand.New(rand.NewPCG(seed, 0))
		count, members := r.Int32N(12), make([]Member, 1+r.IntN(6))
		owners := make(map[int32]int)
		for i := range members {
			m := &members[i]
			m.Leaving, m.Standbys, m.Rack, m.Generation = r.IntN(4) == 0, r.Int32N(4), []string{"", "a", "b"}[r.IntN(3)], r.Int32N(2)
			for id := range count + 1 {
				m.Copies = append(m.Copies, Copy{Partition: id, Flags: CopyFlags(r.Uint32() & r.Uint32()), Position: r.Int64N(3) * 8000})
				if r.IntN(len(members)+1) == 0 {
					m.Owned = append(m.Owned, id)
					if other, claimed := owners[id]; !claimed || members[other].Generation < m.Generation {
						owners[id] = i
					}
				}
			}
		}
		shares := Assign(count, members)
		require.Equal(t, shares, Assign(count, members))
		next := make([]int, count)
		for i, s := range shares {
			all := slices.Sorted(slices.Values(slices.Concat(s.Owned, s.PromisedInSecondRound, s.IncomingOnceWarm, s.Standby)))
			require.Len(t, slices.Compact(slices.Clone(all)), len(all), "seed %d: a member has one role for a partition", seed)
			for _, id := range s.Owned {
				owner, claimed := owners[id]
				require.True(t, !claimed || owner == i, "seed %d: assigned before it was released", seed)
				next[id]++
			}
			for _, id := range s.PromisedInSecondRound {
				old := members[owners[id]].Copies[id]
				require.True(t, members[i].Copies[id].Has(Warm|Overdue) || old.Has(Recovering) && !old.Has(Overdue), "seed %d: moved to a cold member", seed)
				next[id]++
			}
			require.True(t, !members[i].Leaving || s.AllLeaving || len(s.PromisedInSecondRound)+len(s.IncomingOnceWarm)+len(s.Standby) == 0, "seed %d: a leaving member gets more", seed)
		}
		require.Equal(t, slices.Repeat([]int{1}, int(count)), next, "seed %d", seed)
	}
}

// simulation runs trackers against Assign. Logs do not grow, and copies read them at a fixed speed.
type simulation struct {
	*testing.T
	limits                       Limits
	ends                         []int64
	members                      []*simulated
	now                          time.Time
	generation                   int32
	processes                    int64
	rebalance                    bool
	abridged                     bool // the members send abridged reports
	rebalances, moves, coldMoves int  // coldMoves counts the moves of served partitions to copies that are not complete
}

type simulated struct {
	*tracker
	rack      string
	speed     int64           // offsets in each step
	positions map[int32]int64 // the disk
	last      int32           // generation
}

func (s *simulation) add(rack string, speed int64, positions map[int32]int64) *simulated {
	s.processes++
	m := &simulated{newTracker(s.limits, s.processes), rack, speed, positions, -1}
	s.members, s.rebalance = append(s.members, m), true
	return m
}

func (s *simulation) remove(m *simulated) {
	s.members, s.rebalance = slices.DeleteFunc(s.members, func(other *simulated) bool { return other == m }), true
}

// restartAll stops all members together, and starts them again as static members. Kafka gives each the assignment of its
// previous process, without a rebalance.
func (s *simulation) restartAll() {
	for _, m := range s.members {
		m.leaving = true
	}
	s.assign()

	for _, m := range s.members {
		previous := m.tracker
		s.processes++
		m.tracker = newTracker(s.limits, s.processes)
		m.accept(s.now, previous.owned, previous.orders, false)
	}
}

func (s *simulation) observe(m *simulated) {
	var all []localcopy.Status
	for id, end := range s.ends {
		c := m.copies[int32(id)]
		position, stored := m.positions[int32(id)]
		status := localcopy.Status{Partition: int32(id), Standby: c != nil && c.followed, Loading: position < end, Position: position, Records: position, End: end}
		if status.Standby && !status.Loading {
			status.Reached = s.now
		}
		if stored || status.Standby {
			all = append(all, status)
		}
	}
	m.observe(s.now, all)
}

// run advances the time until nothing has happened for longer than any timer of the tracker.
func (s *simulation) run() {
	s.rebalances, s.moves = 0, 0
	for quiet := 0; quiet < 12; quiet++ {
		s.now = s.now.Add(time.Second)
		for _, m := range slices.Clone(s.members) {
			for _, id := range m.followed() {
				if m.speed > 0 && m.positions[id] < s.ends[id] {
					m.positions[id], quiet = min(m.positions[id]+m.speed, s.ends[id]), 0
				}
			}
			if s.observe(m); m.takeRebalance() != "" {
				s.rebalance = true
			}
			if m.leaving && m.handedOver() {
				s.remove(m)
			}
		}
		if s.rebalance && len(s.members) > 0 {
			s.assign()
			quiet = 0
		}
		require.Less(s, s.rebalances, 100)
	}
}

func (s *simulation) assign() {
	s.rebalance, s.rebalances, s.generation = false, s.rebalances+1, s.generation+1
	var members []Member
	for _, m := range s.members {
		s.observe(m)
		report := m.report()
		report.Abridged = s.abridged
		report, err := ParseReport(report.Encode())
		require.NoError(s, err)
		members = append(members, Member{Report: report, Rack: m.rack, Generation: m.last, Owned: m.owned})
	}
	shares := Assign(int32(len(s.ends)), members)
	secondRound := slices.ContainsFunc(shares, func(s Share) bool { return len(s.PromisedInSecondRound) > 0 })
	for i, m := range s.members {
		for _, id := range shares[i].PromisedInSecondRound {
			owner := s.members[slices.IndexFunc(members, func(m Member) bool { return slices.Contains(m.Owned, id) })]
			if s.moves++; owner.positions[id] == s.ends[id] && m.positions[id] < s.ends[id] {
				s.coldMoves++
			}
		}
		shares[i].Process, shares[i].SecondRound, m.last = m.process, secondRound, s.generation
		m.accept(s.now, shares[i].Owned, shares[i].Orders, false)
		s.observe(m)
	}
}

func newSimulation(t *testing.T, partitions int, standbys int32) *simulation {
	return &simulation{T: t, limits: Limits{standbys, 2, time.Hour}, ends: slices.Repeat([]int64{100_000}, partitions), now: time.Unix(1e9, 0)}
}

func (s *simulation) requireBalanced() {
	owners, standbys, racks := make(map[int32]int), make(map[int32]int), make(map[string]bool)
	racksOf := make(map[int32]map[string]bool)
	for _, m := range s.members {
		require.InDelta(s, float64(len(s.ends))/float64(len(s.members)), len(m.owned), 0.999)
		require.Empty(s, slices.Concat(m.orders.IncomingOnceWarm, m.orders.PromisedInSecondRound, m.coldPartitions()))
		racks[m.rack] = true
		for _, id := range m.owned {
			owners[id]++
		}
		for _, id := range m.orders.Standby {
			standbys[id]++
		}
		for _, id := range m.followed() {
			if racksOf[id] == nil {
				racksOf[id] = make(map[string]bool)
			}
			racksOf[id][m.rack] = true
		}
	}
	wanted := min(int(s.limits.Standbys), len(s.members)-1)
	for id := range int32(len(s.ends)) {
		require.Equal(s, []int{1, wanted, min(len(racks), wanted+1)}, []int{owners[id], standbys[id], len(racksOf[id])}, "owners, standbys and racks of partition %d", id)
	}
}

func TestRandomGroupsConverge(t *testing.T) {
	for seed := range faketest.Seeds(150) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) {
			r := rand.New(rand.NewPCG(seed, 1))
			s := newSimulation(t, 1+r.IntN(16), []int32{1, 1, 2, 1 << 30}[r.IntN(4)])
			racks := [][]string{{""}, {"a", "b"}, {"a", "b", "c"}}[r.IntN(3)]
			s.abridged = seed%3 == 0
			var disks []map[int32]int64
			for range 10 {
				changes := 1 + r.IntN(2)
				for range changes {
					staying := filter(s.members, func(m *simulated) bool { return !m.leaving })
					if len(staying) < 2 || len(staying) < 6 && r.IntN(2) == 0 {
						disk := make(map[int32]int64)
						if len(disks) > 0 && r.IntN(2) == 0 {
							disk, disks = disks[0], disks[1:]
						}
						s.add(racks[r.IntN(len(racks))], 30_000+r.Int64N(100_000), disk)
						continue
					}
					switch m := staying[r.IntN(len(staying))]; r.IntN(3) {
					case 0:
						m.leaving = true
					case 1:
						s.remove(m)
						disks = append(disks, m.positions)
					case 2:
						clear(m.positions)
					}
				}
				if seed%2 == 1 && r.IntN(3) == 0 {
					s.assign()
					s.restartAll()
				}
				s.run()
				s.requireBalanced()
				require.Zero(t, s.coldMoves)
				require.LessOrEqual(t, s.rebalances, changes*(4+2*len(s.members)))
				require.LessOrEqual(t, s.moves, 2*len(s.ends))

				s.rebalance = true
				s.run()
				require.Equal(t, []int{1, 0}, []int{s.rebalances, s.moves}, "a balanced group stays as it is")
			}
		})
	}
}

func TestAWarmUpContinuesAfterAllStaticMembersRestart(t *testing.T) {
	s := newSimulation(t, 4, 1)
	s.add("", 100_000, map[int32]int64{})
	s.run()
	s.add("", 100_000, map[int32]int64{})
	s.assign()

	s.restartAll()
	s.run()
	s.requireBalanced()

	s.restartAll()
	s.run()
	require.Zero(t, s.rebalances, "a balanced group restarts without a rebalance")
}

func TestTheLowestNumberOfStandbysApplies(t *testing.T) {
	members := make([]Member, 4)
	for i, standbys := range []int32{3, 2, 3, 3} {
		members[i].Standbys = standbys
	}
	require.EqualValues(t, 2, countStandbys(Assign(1, members)))
}

func TestScalingOutMovesOnlyTheNewMembersShare(t *testing.T) {
	s := newSimulation(t, 12, 1)
	for n := range 4 {
		s.add("", 100_000, map[int32]int64{})
		if s.run(); n > 0 {
			require.Equal(t, []int{3, 12 / (n + 1)}, []int{s.rebalances, s.moves})
		}
	}
}

func TestTheTimeLimitMovesOnlyPartitionsWhoseCopiesAdvance(t *testing.T) {
	for speed, moves := range map[int64]int{0: 0, 1000: 2} {
		s := newSimulation(t, 4, 1)
		s.limits.WarmUpTimeout = 5 * time.Second
		s.add("", 100_000, map[int32]int64{})
		s.run()
		slow := s.add("", speed, map[int32]int64{})
		s.run()
		require.Equal(t, []int{moves, moves, 1 + moves}, []int{s.coldMoves, s.moves, s.rebalances})
		require.Len(t, slow.owned, moves)
		require.True(t, slow.warmedUp)
	}
}

func TestWarmUpsAreLimited(t *testing.T) {
	now, m := time.Unix(1e9, 0), newTracker(Limits{1, 2, time.Hour}, 1)
	m.accept(now, []int32{5}, Orders{Process: 1, IncomingOnceWarm: []int32{3, 4}, Standby: []int32{0, 1}}, false)
	m.observe(now, nil)
	require.Equal(t, []int32{3, 5}, m.followed(), "the owned partition counts, and incoming ones come first")
	owned := localcopy.Status{Partition: 5, Leased: true, Reached: now}
	m.observe(now, []localcopy.Status{owned})
	require.Equal(t, []int32{3, 4, 5}, m.followed())
	owned.Reached = now.Add(stalledAfter)
	m.observe(owned.Reached, []localcopy.Status{{Partition: 3, Loading: true, Records: 1}, owned})
	require.Equal(t, []int32{0, 3, 4, 5}, m.followed(), "a stalled warm-up does not count")
}

func TestNoWarmUpStartsDuringAPromotion(t *testing.T) {
	now, m := time.Unix(1e9, 0), newTracker(Limits{1, 8, time.Hour}, 1)
	m.accept(now, nil, Orders{Process: 1, Standby: []int32{0}}, false)
	m.observe(now, nil)
	m.accept(now, []int32{0}, Orders{Process: 1, Standby: []int32{1}}, false)
	m.observe(now, nil)
	require.Equal(t, []int32{0}, m.followed())
	m.observe(now.Add(promotionWait), nil)
	require.Equal(t, []int32{0, 1}, m.followed())
}

func BenchmarkAssign(b *testing.B) {
	members := slices.Repeat([]Member{reporting(nil)}, 100)
	for b.Loop() {
		Assign(2000, members)
	}
}
