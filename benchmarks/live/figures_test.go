package live

import (
	"net"
	"os"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence/benchmarks/backlog/programs"
	"github.com/kafkafence/persistence/benchmarks/internal/result"
)

func TestFiguresAreTheGrowthPerSecond(t *testing.T) {
	old, added := partition{"out", 0}, partition{"link", 0}
	before := reading{at: at(0), ends: map[partition]int64{old: 10}, bytes: map[partition]int64{old: 1000},
		memberCPU: cpuTimes{total: time.Second}, brokerCPU: cpuTimes{total: time.Second}, requests: 100}
	after := reading{at: at(2000), ends: map[partition]int64{old: 16, added: 4}, bytes: map[partition]int64{old: 4000, added: 1000},
		memberCPU: cpuTimes{total: 1500 * time.Millisecond}, brokerCPU: cpuTimes{total: 2 * time.Second}, requests: 140}

	s, err := after.since(before)
	require.NoError(t, err)
	s.transactions, s.millis = 6, []float64{1, 2, 9}
	require.Equal(t, "transactions 3.0, offsets 5.0, bytes 2.0, requests 20, member-cpu 25, broker-cpu 50, p50 2.0, p99 9.0", s.String())

	after.bytes[old] = 999
	_, err = after.since(before)
	require.ErrorIs(t, err, errLogCleaned)
}

func TestLaterConnectionsAreThoseOfTheFirstRound(t *testing.T) {
	our := []measurement{{startConnections: 40, laterConnections: 16}, {startConnections: 40}}
	their := []measurement{{startConnections: 10, laterConnections: 8}, {startConnections: 10}}
	require.Equal(t, []result.Compared{
		{Case: "it-start-connections", Unit: "connections", Ours: 40, PeerValue: 10, Ratio: 0.25, Min: 0.25, Max: 0.25, Rounds: 2},
		{Case: "it-later-connections", Unit: "connections", Ours: 16, PeerValue: 8, Ratio: 0.5, Min: 0.5, Max: 0.5, Rounds: 1},
	}, compareConnections("it", our, "", their))
	require.Len(t, compareConnections("it", our[1:], "", their[1:]), 1, "they were not counted")
}

func TestOnlyEstablishedConnectionsCount(t *testing.T) {
	before, err := openConnections(os.Getpid())
	require.NoError(t, err)

	listener, err := net.Listen("tcp", "127.0.0.1:0")
	require.NoError(t, err)
	defer listener.Close()
	conn, err := net.Dial("tcp", listener.Addr().String())
	require.NoError(t, err)
	defer conn.Close()

	after, err := openConnections(os.Getpid())
	require.NoError(t, err)
	require.Equal(t, before+1, after, "the listener does not count, and has not accepted its end")
}

func TestThePeakIncludesWhatOpenedAfterTheLastRegularCount(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var open atomic.Int32
		peak, err := peakDuring(func() (int, error) { return int(open.Load()), nil }, func() error {
			synctest.Wait() // for the first count
			open.Store(3)
			return nil
		})
		require.NoError(t, err)
		require.Equal(t, 3, peak)
	})
}

func TestCompilerThreadsDoNotCount(t *testing.T) {
	const fields = " S 1 7 7 0 -1 4194368 900 0 0 0 120 5 0 0 20 0 40 0"
	used, ok := compilerTime("8 (C2 CompilerThre)" + fields)
	require.True(t, ok)
	require.Equal(t, 1250*time.Millisecond, used)
	_, ok = compilerTime("9 (GC Thread#0)" + fields)
	require.False(t, ok)

	before := cpuTimes{100, map[string]time.Duration{"running": 30, "ended": 20}}
	after := cpuTimes{150, map[string]time.Duration{"running": 40, "started": 5}}
	require.Equal(t, time.Duration(35), after.since(before))
}

func TestTheInputAndOtherRunsDoNotCount(t *testing.T) {
	m := meter{spec: programs.Spec{Name: "run", Input: "run-in"}}
	for topic, want := range map[string]bool{"run-out": true, "run.link": true, offsetsTopic: true, transactionsTopic: true, "run-in": false, "other-out": false} {
		require.Equal(t, want, m.counts(topic), topic)
	}
}

func TestATransactionCountsOnceWhenItIsComplete(t *testing.T) {
	ends := func(id string, state kmsg.TransactionState) bool {
		key, value := kmsg.TxnMetadataKey{TransactionalID: id}, kmsg.TxnMetadataValue{State: state}
		ends, err := endsTransaction(&kgo.Record{Key: key.AppendTo(nil), Value: value.AppendTo(nil)}, "run")
		require.NoError(t, err)
		return ends
	}
	require.True(t, ends("run-0", kmsg.TransactionStateCompleteCommit))
	require.True(t, ends("run-0", kmsg.TransactionStateCompleteAbort))
	require.False(t, ends("run-0", kmsg.TransactionStatePrepareCommit))
	require.False(t, ends("other-0", kmsg.TransactionStateCompleteCommit))
}

func TestACostOfZeroHasAFiniteRatio(t *testing.T) {
	zeros, some := []float64{0, 0}, []float64{1, 3}
	require.Equal(t, result.Compared{Ratio: 1, Min: 1, Max: 1, Rounds: 2}, compareCosts("", "", zeros, "", zeros))
	require.Equal(t, result.Compared{PeerValue: 2, Ratio: 2000, Min: 1000, Max: 3000, Rounds: 2}, compareCosts("", "", zeros, "", some))

	lost := compareCosts("", "", some, "", zeros)
	require.Zero(t, lost.PeerValue)
	require.Less(t, lost.Max, 1.0)
}
