package scenario

import (
	"fmt"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

// distantScenarios test a member on a slow network, whose records can reach a log before its offset commit is answered.
var distantScenarios = []Scenario{
	{Name: "EarlyRecordsOfAnEvictedOwnerAreAborted", Run: distant((*distantOwner).evicted)},
	{Name: "EarlyRecordsAreAbortedByATakeover", Run: distant((*distantOwner).superseded)},
	{Name: "EarlyRecordsCommitUnderTheNextGeneration", Run: distant((*distantOwner).quickRebalance)},
	{Name: "EarlyRecordsAreAbortedAndResentIfTheNextGenerationIsSlow", Run: distant((*distantOwner).slowRebalance)},
	{Name: "EarlyRecordsAreNotSentAfterAPause", Run: distant((*distantOwner).paused)},
	{Name: "EarlyRecordsCommitOnceDespiteALostOrDelayedRequest", Run: distant((*distantOwner).lostOrDelayed)},
}

// distantRoundTrip is long enough to outweigh a busy broker's own time.
const distantRoundTrip = 40 * time.Millisecond

// distantOwner owns the only partition, and writes numbered values to one key.
type distantOwner struct {
	*Env
	network *kit.Network
	member  *kit.Member
	owner   *kit.Owner
	values  []string
}

func distant(run func(*distantOwner)) func(*Env) {
	return func(w *Env) {
		if w.TransactionVersion < 2 {
			w.Skip("below transaction.version 2, records always wait for the offset commit")
		}
		d := &distantOwner{Env: w, network: w.NewNetwork()}
		d.network.SetRoundTrip(distantRoundTrip)
		// The heartbeat interval sets how long a rejected member waits for the next generation.
		d.member = w.StartKafka(false, []kgo.Opt{d.network.Opt(), kgo.HeartbeatInterval(time.Second)}, persistence.CommitInterval(time.Hour))
		d.owner = d.member.Own()
		run(d)
	}
}

// start begins the next write, and returns the channel that receives its result.
func (d *distantOwner) start() <-chan error {
	d.values = append(d.values, fmt.Sprint(len(d.values)))
	return d.Queue(d.Ctx, d.owner, persistence.Batch{Snapshots: []persistence.Snapshot{snapshot("k", d.values[len(d.values)-1], 0)}})
}

// warmUp commits enough writes for the producer to measure the brokers.
func (d *distantOwner) warmUp() {
	for range 5 {
		require.NoError(d, kit.Await(d, d.start()))
	}
}

// startEarly returns a write whose record is in the log while its offset commit is held.
func (d *distantOwner) startEarly() (offset *kit.Fault, result <-chan error) {
	var end int64
	d.Eventually("a record is sent before its offset commit is answered", func() bool {
		d.warmUp()
		d.Eventually("the last marker is written", func() bool { return !d.hasOpenRecords() })
		end = d.End(d.State, 0)

		mark := d.network.Mark()
		offset = d.network.Next(kmsg.TxnOffsetCommit, kit.Hold)
		result = d.start()
		offset.Await()
		time.Sleep(2 * distantRoundTrip)
		if d.network.Count(mark, kmsg.Produce) > 0 {
			return true
		}

		offset.Release()
		require.NoError(d, kit.Await(d, result))
		return false
	})
	d.Eventually("the record is in the log", func() bool { return d.End(d.State, 0) > end })
	return offset, result
}

func (d *distantOwner) hasOpenRecords() bool { return d.Stable(d.State, 0) < d.End(d.State, 0) }

// aborts returns the number of EndTxn requests that abort.
func (d *distantOwner) aborts() (n int) {
	for _, e := range d.network.Log(0) {
		if r, ok := e.Request.(*kmsg.EndTxnRequest); ok && !r.Commit {
			n++
		}
	}
	return n
}

// No other member takes over, so only the stale owner itself can end its transaction before the timeout.
func (d *distantOwner) evicted() {
	offset, result := d.startEarly()
	d.network.MakeZombie(sealed.Open(d.member.Module).Client())
	offset.Release()
	require.ErrorIs(d, kit.Await(d, result), persistence.ErrFenced)
	require.Equal(d, 1, d.aborts())
	require.False(d, d.hasOpenRecords())
	require.Equal(d, d.values[:len(d.values)-1], d.committedValues(d.State, 0))
}

func (d *distantOwner) superseded() {
	offset, result := d.startEarly()
	d.network.MakeZombie(sealed.Open(d.member.Module).Client())
	next := d.Start(false).Own()
	require.Equal(d, map[string]string{"k": d.values[len(d.values)-2]}, next.State)
	mark := d.network.Mark()
	offset.Release()
	require.ErrorIs(d, kit.Await(d, result), persistence.ErrFenced)
	require.Zero(d, d.network.Count(mark, kmsg.InitProducerID, kmsg.Produce), "the stale owner must not disturb the new one")
	require.NoError(d, next.Write(d.Ctx, snapshot("k", "next", 0)))
	require.Equal(d, append(d.values[:len(d.values)-1], "next"), d.committedValues(d.State, 0))
}

// The member has the next generation when its offset commit is rejected, so the transaction goes on.
func (d *distantOwner) quickRebalance() {
	offset, result := d.startEarly()
	_, generation := sealed.Open(d.member.Module).Client().GroupMetadata()
	d.Start(false) // receives no partition
	d.Eventually("the generation has increased", func() bool {
		_, now := sealed.Open(d.member.Module).Client().GroupMetadata()
		return now > generation
	})
	mark := d.network.Mark()
	offset.Release()
	require.NoError(d, kit.Await(d, result))
	require.GreaterOrEqual(d, d.network.Count(mark, kmsg.TxnOffsetCommit), 2)
	require.Zero(d, d.network.Count(mark, kmsg.Produce, kmsg.InitProducerID))
	require.Equal(d, d.values, d.committedValues(d.State, 0))
}

func (d *distantOwner) slowRebalance() {
	offset, result := d.startEarly()
	join := d.network.Next(kmsg.JoinGroup, kit.HoldReply)
	d.Start(false) // receives no partition
	join.Await()
	offset.Release()
	d.Eventually("the record is aborted", func() bool { return d.aborts() > 0 })
	join.Release()
	require.NoError(d, kit.Await(d, result))
	require.Equal(d, d.values, d.committedValues(d.State, 0))
	require.NoError(d, d.owner.Ctx.Err())
}

func (d *distantOwner) paused() {
	d.warmUp()
	d.network.MakeZombie(sealed.Open(d.member.Module).Client())
	time.Sleep(time.Second)
	mark := d.network.Mark()
	require.ErrorIs(d, kit.Await(d, d.start()), persistence.ErrFenced)
	require.Zero(d, d.network.Count(mark, kmsg.Produce))
}

// A delayed request arrives while a later transaction has a record but no offset.
func (d *distantOwner) lostOrDelayed() {
	for _, key := range []kmsg.Key{kmsg.TxnOffsetCommit, kmsg.Produce, kmsg.EndTxn} {
		for _, do := range []kit.Action{kit.LoseRequest, kit.LoseReply, kit.Delay} {
			d.warmUp()
			f := d.network.Next(key, do).NonRetriable()
			require.NoError(d, kit.Await(d, d.start()))
			require.Positive(d, f.Hits())
			if do == kit.Delay {
				offset, result := d.startEarly()
				f.Deliver()
				require.True(d, d.hasOpenRecords(), "a late %s ended the transaction", key.Name())
				offset.Release()
				require.NoError(d, kit.Await(d, result))
			}
		}
	}
	require.Equal(d, d.values, d.committedValues(d.State, 0))
}
