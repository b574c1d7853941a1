package postgres_test

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestSinkContinuesAfterRestart(t *testing.T) {
	inVirtualTime(t, 2, func(t *testing.T, f *fixture) {
		f.Produce(0, "a", "b")
		f.Produce(1, "x")
		m := f.startSink()
		m.awaitApplied("a", "b", "x")
		m.awaitReady()
		require.NoError(t, m.stop())
		f.Produce(0, "c")
		f.startSink().awaitApplied("a", "b", "c", "x")
	})
}

func TestSinkResolvesLostConnections(t *testing.T) {
	inVirtualTime(t, 1, func(t *testing.T, f *fixture) {
		m := f.startSink()
		var want []string
		for _, statement := range []string{sinkBegin, sinkApply, sinkCommit} {
			for _, a := range []action{cutBefore, loseAnswer} {
				first, second := m.link.next(statement, a), m.link.next(sinkSwap, a)
				f.Produce(0, statement, "next")
				want = append(want, statement, "next")
				first.await()
				second.await()
				m.awaitApplied(want...)
			}
		}
	})
}
