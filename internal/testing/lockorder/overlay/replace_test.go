package main

import (
	"bytes"
	"os"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/internal/testing/lockorder"
)

func TestEveryLockInTheOrderIsDeclaredAndReplaced(t *testing.T) {
	root, err := filepath.Abs("../../../..")
	require.NoError(t, err)
	sources, err := librarySources(root)
	require.NoError(t, err)

	var declared []string
	for _, path := range sources {
		source, err := os.ReadFile(path)
		require.NoError(t, err)
		if !bytes.Contains(source, []byte("Mutex")) {
			continue
		}

		code, locks, err := replaceLocks(path)
		require.NoError(t, err)
		require.NotRegexp(t, `(?m)^[^/\n]*[\s*&(]sync\.(RW)?Mutex\b`, string(code), path)
		declared = append(declared, locks...)
	}

	require.Contains(t, declared, "group.Assignments.mu")
	require.Subset(t, declared, lockorder.OuterLocks())
}
