package standby

import (
	"encoding/hex"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/internal/state/group/spread"
)

// A report stays valid for a parser that ignores the key's flag and what follows the copies.
func TestTheKeyIsATrailingFieldOfTheReport(t *testing.T) {
	const keyFlag = 8
	for _, abridged := range []bool{false, true} {
		report := sampleReport
		report.Abridged = abridged
		plain := report.Encode()
		want, err := ParseReport(plain)
		require.NoError(t, err)

		report.Key = 0xf102030405060708
		keyed := report.Encode()
		parsed, err := ParseReport(keyed)
		require.NoError(t, err)
		require.Equal(t, report.Key, parsed.Key)
		_, err = ParseReport(keyed[:len(keyed)-1])
		require.ErrorContains(t, err, "malformed")

		keyed[1] ^= keyFlag
		require.Equal(t, hex.EncodeToString(plain)+"f102030405060708", hex.EncodeToString(keyed))
		parsed, err = ParseReport(keyed)
		require.NoError(t, err)
		require.Equal(t, want, parsed)
	}
}

func TestAnExtraPartitionMovesOnlyToAWarmCopy(t *testing.T) {
	const none, owns, promised, incoming = "[] [] []", "[0] [] []", "[] [0] []", "[] [] [0]"
	first, warm := []int32{0}, Copy{Flags: Warm, Position: 50_000}
	planned := func(m Member) Member {
		m.GetsExtra = true
		return m
	}

	for name, c := range map[string]struct {
		members []Member
		want    []string
	}{
		"the owner serves during the warm-up":  {[]Member{reporting(first, warm), planned(reporting(nil))}, []string{owns, incoming}},
		"and then releases":                    {[]Member{reporting(first, warm), planned(reporting(nil, warm))}, []string{none, promised}},
		"a warm copy comes before the plan":    {[]Member{reporting(nil, warm), planned(reporting(nil))}, []string{owns, incoming}},
		"the plan chooses between warm copies": {[]Member{reporting(nil, warm), planned(reporting(nil, warm))}, []string{none, owns}},
		"a leader without a plan keeps it":     {[]Member{reporting(nil, warm), reporting(first, warm)}, []string{none, owns}},
	} {
		require.Equal(t, c.want, describe(Assign(1, c.members)), name)
	}
}

// Static members that restart inherit the orders of the last rebalance.
func TestTheWarmUpOfAnExtraPartitionSurvivesTheStopOfAllMembers(t *testing.T) {
	g := newWireGroup(t, 2, 1)
	for i, m := range g.managers {
		m.cfg.Spread = spread.Step{Group: "step", Job: &spread.Job{Key: spread.Key(i + 1), Sizes: func() map[string]int32 { return nil }}}
	}
	owner, recipient := 0, 1
	if g.managers[0].cfg.Spread.Extra(1, []spread.Member{{ID: "first", Key: 1}, {ID: "second", Key: 2}})["first"] {
		owner, recipient = 1, 0
	}
	g.owned[owner] = map[string][]int32{"in": {0}}
	g.managers[recipient].Start(noCopies{})

	for _, stopping := range []bool{false, true} {
		for _, m := range g.managers {
			m.tracker.leaving = stopping
		}
		g.rebalance()
		require.Equal(t, []int32{0}, g.owned[owner]["in"], "stopping: %v", stopping)
		require.Equal(t, []int32{0}, g.managers[recipient].tracker.orders.IncomingOnceWarm, "stopping: %v", stopping)
	}
}
