package randomrun

import (
	"errors"
	"math/rand/v2"
	"time"

	"github.com/kafkafence/persistence/persistencetest"
)

// sessionTimeout is that of the members of a [persistencetest.Cluster].
const sessionTimeout = 6 * time.Second

// Group holds the members that run one flow or job. It is not safe for concurrent use.
type Group struct {
	// Members are those that have not been stopped or crashed, oldest first.
	Members []*persistencetest.Member

	random      *rand.Rand
	start       func() *persistencetest.Member
	takeoverDue time.Time
}

// NewGroup returns a group without members. It calls start for each new one.
func NewGroup(r *rand.Rand, start func() *persistencetest.Member) *Group {
	return &Group{random: r, start: start}
}

// InjectFault adds a second member, or crashes or stops the oldest one. One or two members run afterwards.
// It returns the error of a member that it has stopped.
func (g *Group) InjectFault() (err error) {
	if len(g.Members) == 1 && g.random.IntN(4) == 0 {
		g.Join()
		return nil
	}

	if g.random.IntN(3) > 0 {
		g.CrashOldest()
	} else {
		err = g.StopOldest()
	}

	// A survivor takes over either alone, or while another member joins.
	if len(g.Members) == 0 || g.random.IntN(2) == 0 {
		g.Join()
	}
	return err
}

// Join starts a member.
func (g *Group) Join() { g.Members = append(g.Members, g.start()) }

// CrashOldest crashes a member, and does not wait for the takeover.
func (g *Group) CrashOldest() {
	m := g.removeOldest()
	m.Crash()
	go m.Stop() // its retries would only cost CPU time
	g.takeoverDue = time.Now().Add(sessionTimeout)
}

// StopOldest stops a member gracefully, and returns its error.
func (g *Group) StopOldest() error { return g.removeOldest().Stop() }

// StopAll stops one member after another, and returns their errors.
func (g *Group) StopAll() (err error) {
	for len(g.Members) > 0 {
		err = errors.Join(err, g.StopOldest())
	}
	return err
}

// UntilTakeover returns how long the member that crashed last still has its partitions, or zero.
func (g *Group) UntilTakeover() time.Duration { return max(time.Until(g.takeoverDue), 0) }

func (g *Group) removeOldest() *persistencetest.Member {
	oldest := g.Members[0]
	g.Members = g.Members[1:]
	return oldest
}
