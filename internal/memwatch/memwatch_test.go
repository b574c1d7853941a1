package memwatch

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestMemoryIsShortBeforeItRunsOut(t *testing.T) {
	const gib = 1 << 30
	for _, c := range []struct {
		memory
		want string
	}{
		{memory{50 * gib, 100 * gib, unlimited, unlimited}, ""},
		{memory{gib / 2, gib * 9 / 10, gib * 9 / 10, gib}, ""}, // half is in use, and the heap fills the rest
		{memory{gib * 8 / 10, gib * 9 / 10, gib * 9 / 10, gib}, "memory use is above 85%"},
		{memory{gib * 9 / 10, 2 * gib, unlimited, gib}, "memory use is above 85%"},
		{memory{gib / 2, gib, unlimited, gib}, "set GOMEMLIMIT"},
		{memory{gib / 2, gib, 2 * gib, gib}, "set GOMEMLIMIT"},
	} {
		if c.want == "" {
			require.Empty(t, c.shortage(), "%+v", c.memory)
		} else {
			require.Contains(t, c.shortage(), c.want, "%+v", c.memory)
		}
	}
}

func TestAContainersMemoryIsRead(t *testing.T) {
	file := func(text string) string {
		name := filepath.Join(t.TempDir(), "limit")
		require.NoError(t, os.WriteFile(name, []byte(text), 0o600))
		return name
	}
	require.EqualValues(t, 512<<20, containerMemory("not there", file("536870912\n")))
	require.EqualValues(t, unlimited, containerMemory(file("max\n"), file("1\n")))
	require.EqualValues(t, unlimited, containerMemory("not there"))
}
