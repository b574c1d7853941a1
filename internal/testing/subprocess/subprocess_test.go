//go:build unix

package subprocess

import (
	"os"
	"os/exec"
	"syscall"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestWaitReturnsAfterAllCompleteLines(t *testing.T) {
	var lines []string
	cmd := exec.Command("sh", "-c", `printf 'one\nt'; printf 'wo\nthr'; printf 'first\nlast\n' >&2; exit 3`)
	cmd.Stdout = Lines(func(line string) { lines = append(lines, line) })
	p := StartInTest(t, cmd)

	require.EqualError(t, p.Wait(), "exit status 3")
	require.Equal(t, []string{"one", "two"}, lines)
	require.Equal(t, "last", p.LastLine())
	require.ErrorIs(t, p.Signal(syscall.SIGTERM), os.ErrProcessDone)
}

func TestAPausedProcessEndsWithItsTest(t *testing.T) {
	var p *Process
	t.Run("pauses", func(t *testing.T) {
		p = StartInTest(t, exec.Command("sleep", "60"))
		require.NoError(t, p.Signal(syscall.SIGSTOP))
		require.False(t, p.HasEnded())
	})
	require.True(t, p.HasEnded())
}
