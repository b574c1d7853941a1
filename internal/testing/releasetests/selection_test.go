package main

import (
	"regexp"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestAnOlderCopyDoesNotRunInPlaceOfAnUnreliableTest(t *testing.T) {
	const name = "TestABoundedRunWaitsForNoRound"
	for _, all := range []bool{false, true} {
		tests := selection{filter: regexp.MustCompile(""), all: all, covered: map[string]int{}}

		require.Equal(t, all, tests.nextRelease()(testID{"fa15c115/stream", name}, "with a race"))
		require.Equal(t, all, tests.nextRelease()(testID{"37f26ca9/stream", name}, "with a race"))
		require.True(t, tests.nextRelease()(testID{"f996f69b/stream", name}, "another version"))
	}
}

func TestAnOlderCopyRunsIfTheFilterMatchesOnlyItsRelease(t *testing.T) {
	tests := selection{filter: regexp.MustCompile("^37f26ca9/"), covered: map[string]int{}}

	require.False(t, tests.nextRelease()(testID{"fa15c115/stream", "TestCounts"}, "unchanged"))
	require.True(t, tests.nextRelease()(testID{"37f26ca9/stream", "TestCounts"}, "unchanged"))
}
