package budget

import (
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"
)

func TestLoansGiveWayToThePoolsAndToEachOther(t *testing.T) {
	b := New(1600)
	first, second := b.OpenLoan(), b.OpenLoan()
	require.Equal(t, 1000, first.Set(900))
	require.Equal(t, 500, second.Set(100))
	require.Equal(t, 900, first.Set(900))

	b.Fetched.Open().Set(500)
	b.Work.Open().Set(500)
	require.Equal(t, 300, first.Set(800))

	first.Close()
	first.Set(5)
	require.Equal(t, 100, b.Lent())
	require.Equal(t, 400, second.Set(100))
}

func TestAStuckLoanLeavesEveryOtherBufferAShare(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const size, partitions = 16 << 20, 8
		b := New(size)
		var loans []*Loan
		var accounts []*Account
		for range partitions {
			loans = append(loans, b.OpenLoan())
			accounts = append(accounts, b.Fetched.Open(), b.Work.Open())
		}

		stuck := loans[0]
		stuck.Set(stuck.Set(0))
		require.Equal(t, size/8*5, b.Lent())

		for _, l := range loans[1:] {
			limit := l.Set(0)
			require.Equal(t, size/8*5/partitions, limit)
			l.Set(limit)
		}
		require.Less(t, b.Lent(), 2*stuck.bytes)

		keepBusy(accounts...)
		for _, a := range accounts {
			require.GreaterOrEqual(t, a.bytes, a.pool.capacity/5/partitions)
		}
		fetch, _ := b.FetchShare(partitions, 1)
		require.Equal(t, b.FetchBytes/partitions, fetch)
	})
}
