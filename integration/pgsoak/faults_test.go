package main

import (
	"context"
	"errors"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/internal/testing/subprocess"
)

// idleInjector returns an injector whose members never exit.
func idleInjector(t *testing.T) *injector {
	return &injector{logf: t.Logf, members: [memberCount]*subprocess.Process{{}, {}, {}}}
}

func TestAwaitFailsWithoutProgress(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		err := idleInjector(t).await(t.Context(), func(context.Context) error { return errors.New("an output is missing") })
		require.EqualError(t, err, "no progress for 1m0s: an output is missing")
	})
}

func TestAwaitFailsIfMemberExits(t *testing.T) {
	in := idleInjector(t)
	var err error
	in.members[1], err = subprocess.StartSelf(nil) // runs no tests, and exits
	require.NoError(t, err)
	require.NoError(t, in.members[1].Wait())
	require.ErrorContains(t, in.await(t.Context(), func(context.Context) error { return nil }), "member 1 exited unexpectedly")
}
