package errdefs

import (
	"errors"
	"testing"

	"github.com/stretchr/testify/require"
)

func TestJoinAddsACauseOnce(t *testing.T) {
	cause := errors.New("cause")
	require.Equal(t, ErrLost, Join(ErrLost, nil))
	both := Join(ErrLost, cause)
	require.ErrorIs(t, both, ErrLost)
	require.ErrorIs(t, both, cause)
	require.Equal(t, both, Join(both, cause), "it is there already")
}
