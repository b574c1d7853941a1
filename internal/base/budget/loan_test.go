package budget

import (
	"testing"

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
