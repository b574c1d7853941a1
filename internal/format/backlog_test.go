package format

import (
	"testing"

	"github.com/stretchr/testify/require"
)

func TestTheStoredFormOfABacklog(t *testing.T) {
	for text, backlog := range map[string]Backlog{
		"3-9":         {From: 3, End: 9},
		"3-9,0,0,100": {From: 3, End: 9, BeganAt: 100},
		"3-9,100":     {From: 3, End: 9, RebuiltAt: 100},
		"3-9,100,7":   {From: 3, End: 9, RebuiltAt: 100, MaySkipBelow: 7},
	} {
		require.Equal(t, text, backlog.String())
		require.Equal(t, backlog, parseBacklog(text))
	}
}
