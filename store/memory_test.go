package store_test

import (
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/store"
	"github.com/kafkafence/persistence/store/storetest"
)

func TestMemory(t *testing.T) {
	storetest.Run(t, func(*testing.T) store.Store { return store.Memory(1 << 20) })
}

func TestMemoryHasOneUserAtATime(t *testing.T) {
	s := store.Memory(1 << 20)
	_, err := s.Open(t.Context())
	require.NoError(t, err)
	_, err = s.Open(t.Context())
	require.ErrorContains(t, err, "in use")
}
