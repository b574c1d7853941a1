package explore

import (
	"context"
	"math/rand/v2"
	"time"

	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence/internal/testing/kit"
)

// Disturb does to a member's requests what histories do, one after another and each for no longer than
// most, until ctx ends. It is for members of a real cluster, under a classic protocol.
func Disturb(ctx context.Context, seed uint64, n *kit.Network, pace, most time.Duration) {
	r := rand.New(rand.NewPCG(seed, 0))
	h := &History{Protocol: "cooperative", Transactions: 2, Service: onFlow, Members: []Habit{Together}}
	for {
		select {
		case <-time.After(pace/2 + time.Duration(r.Int64N(int64(pace)))):
		case <-ctx.Done():
			return
		}
		s := h.step(r, 0)
		over := min(s.For, most)
		switch s.Do {
		case hold, lose, loseAnswer, holdAnswer, delay:
			f := n.Next(s.Request, actions[s.Do])
			time.AfterFunc(over, func() {
				_ = f.TryDeliver()
				f.Release()
			})
		case pause:
			time.AfterFunc(over, n.All(kit.Anything, kit.Hold).Release)
		case noHeartbeat:
			time.AfterFunc(over, n.All(kmsg.Heartbeat, kit.Hold).Release)
		case cutOff:
			n.Cut()
			time.AfterFunc(over, n.Reconnect)
		}
	}
}
