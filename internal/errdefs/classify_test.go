package errdefs

import (
	"errors"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestJoinAddsACauseOnce(t *testing.T) {
	cause := errors.New("cause")
	require.Equal(t, ErrLost, WithCause(ErrLost, nil))
	both := WithCause(ErrLost, cause)
	require.ErrorIs(t, both, ErrLost)
	require.ErrorIs(t, both, cause)
	require.Equal(t, both, WithCause(both, cause), "it is there already")
}
