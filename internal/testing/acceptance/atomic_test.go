package acceptance

import (
	"context"
	"sync/atomic"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/persistencetest"
)

func TestAFailedCallCommitsNothing(t *testing.T) {
	failIfBad := func(_ *persistence.Module, order *kgo.Record) error {
		if string(order.Value) == "bad" {
			return errBadEvent
		}
		return nil
	}
	underBothAtomicLoops(t, func(t *testing.T, c *persistencetest.Cluster, loop atomicLoop) {
		c.CreateTopic("counts")
		c.Produce(records("orders", "ann:tea ann:bad ann:milk")...)
		member := c.Start(loop(inOrder(countOrder, reportCount, failIfBad)))
		require.ErrorIs(t, member.Wait(), errBadEvent)

		require.Equal(t, map[string]string{"ann": "1"}, c.State())
		require.Equal(t, "ann:1", listOf(c.Read("counts")))
		require.EqualValues(t, 1, c.Committed(0))
	})
}

func TestTheWritesOfACallCommitTogetherDespiteACrashBetweenThem(t *testing.T) {
	saveLastOrder := func(module *persistence.Module, order *kgo.Record) error {
		return module.Write(order.Context, persistence.Snapshot{Key: []byte("last/" + string(order.Key)), Value: order.Value})
	}
	underBothAtomicLoops(t, func(t *testing.T, c *persistencetest.Cluster, loop atomicLoop) {
		var isBetweenWrites atomic.Bool
		hang := func(_ *persistence.Module, order *kgo.Record) error {
			time.Sleep(time.Second) // long enough for a commit
			isBetweenWrites.Store(true)
			<-order.Context.Done()
			return context.Cause(order.Context)
		}
		c.CreateTopic("counts")
		c.Produce(records("orders", "ann:tea")...)

		first := c.Start(loop(inOrder(countOrder, hang, saveLastOrder, reportCount)))
		c.Eventually("the call has made its first write", isBetweenWrites.Load)
		first.Crash()
		require.Empty(t, c.State())

		c.Settle(c.Start(loop(inOrder(countOrder, saveLastOrder, reportCount))))
		require.Equal(t, map[string]string{"ann": "1", "last/ann": "tea"}, c.State())
		require.Equal(t, "ann:1", listOf(c.Read("counts")))
	})
}

func TestASlowCallOfProcessAtomicallyHoldsBackLaterCommitsButNotLaterCalls(t *testing.T) {
	onCluster(t, func(t *testing.T, c *persistencetest.Cluster) {
		var returned atomic.Int32
		countReturn := func(*persistence.Module, *kgo.Record) error {
			returned.Add(1)
			return nil
		}
		c.Produce(records("orders", "bob:tea ann:slow ann:milk bob:milk bob:cake")...)
		member := c.Start(processAtomically(inOrder(slowly(countOrder), countReturn)))

		time.Sleep(slowCall / 2) // the slow call is still running
		require.EqualValues(t, 3, returned.Load(), "all calls for bob")
		require.Equal(t, map[string]string{"bob": "1"}, c.State())
		require.EqualValues(t, 1, c.Committed(0))

		c.Settle(member)
		require.Equal(t, map[string]string{"ann": "2", "bob": "3"}, c.State())
	})
}

func TestTheFirstApplicantGetsAUniqueNameEvenIfItsCallIsSlow(t *testing.T) {
	claimName := func(module *persistence.Module, application *kgo.Record) error {
		name, isTaken, err := module.Recover(application.Context, []byte("name"))
		if err != nil || isTaken {
			return err
		}
		return module.Write(application.Context, name.Update(application, application.Key))
	}
	underBothAtomicLoops(t, func(t *testing.T, c *persistencetest.Cluster, loop atomicLoop) {
		c.Produce(records("orders", "ann:slow bob:quick")...)
		c.Settle(c.Start(loop(slowly(claimName))))
		require.Equal(t, map[string]string{"name": "ann"}, c.State())
	})
}

type atomicLoop func(processFunc) persistencetest.Run

func underBothAtomicLoops(t *testing.T, test func(*testing.T, *persistencetest.Cluster, atomicLoop)) {
	t.Parallel()
	for name, loop := range map[string]atomicLoop{"ProcessSequentially": processSequentially, "ProcessAtomically": processAtomically} {
		t.Run(name, func(t *testing.T) {
			onCluster(t, func(t *testing.T, c *persistencetest.Cluster) { test(t, c, loop) })
		})
	}
}

// reportCount writes the state of the order's key to the topic "counts".
func reportCount(module *persistence.Module, order *kgo.Record) error {
	state, _, err := module.Recover(order.Context, order.Key)
	if err != nil {
		return err
	}
	return module.Apply(order.Context, persistence.Batch{Outputs: []*kgo.Record{{Topic: "counts", Key: order.Key, Value: state.Value}}})
}

// inOrder returns a function that calls each of the steps until one fails.
func inOrder(steps ...processFunc) processFunc {
	return func(module *persistence.Module, r *kgo.Record) error {
		for _, step := range steps {
			if err := step(module, r); err != nil {
				return err
			}
		}
		return nil
	}
}
