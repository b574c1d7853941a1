package explore

import (
	"fmt"
	"regexp"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence/internal/testing/kit"
)

var writeTimeout = regexp.MustCompile("not (committed|settled) within")

// outage makes all brokers unreachable for members and views, and checks that no member of the
// group exits. It blocks until the members have had time to rejoin, and postpones the later steps.
// The cluster's clock keeps running, so sessions and transactions expire.
func (s *tale) outage(step Step) {
	began := time.Now()
	s.awaitTransaction()
	var members []*life
	for _, l := range s.there() {
		if l.module != nil && l.module.Health().Joined && time.Now().After(l.failing) {
			members = append(members, l)
		}
	}
	lift := s.networks.impose(func(n *kit.Network) func() {
		if step.Do == silentOutage {
			return n.All(kit.Anything, kit.Hold).Release
		}
		return n.Disconnect()
	})
	s.inOutage.Store(true)
	// A write that times out this early was stalled by another step while the coordinator was
	// reachable, so the exit is not counted against the outage.
	early := s.TransactionTimeout * 3 / 4
	time.Sleep(early)
	members = slices.DeleteFunc(members, func(l *life) bool { return writeTimeout.MatchString(fmt.Sprint(l.module.Health().Err)) })
	time.Sleep(step.For - early)
	s.inOutage.Store(false)
	lift()
	s.say("  the outage ends")
	time.Sleep(s.Session)
	s.postponed += time.Since(began)
	for _, l := range members {
		s.mu.Lock()
		exited, err := l.exited, l.err
		s.mu.Unlock()
		if exited {
			s.fault("EXIT: member %s did not survive an outage of %v: %v", l.name, step.For, err)
		}
	}
}

// awaitTransaction waits up to a second for a request of a transaction. Transactions are so
// short in virtual time that an outage would otherwise rarely interrupt one.
func (s *tale) awaitTransaction() {
	begun := make(chan struct{}, 1)
	observe := func(kmsg.Request) bool {
		select {
		case begun <- struct{}{}:
		default:
		}
		return false
	}
	request := []kmsg.Key{kmsg.TxnOffsetCommit, kmsg.Produce, kmsg.EndTxn}[s.Seed%3]
	for _, l := range s.there() {
		defer l.net.NextThat(request, kit.Hold, observe).Release()
	}
	ended(begun, time.Second)
}
