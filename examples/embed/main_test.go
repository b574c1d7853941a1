package main

import (
	"bytes"
	"io"
	"testing"

	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

func TestCountsAreExactDespiteAStaleOwner(t *testing.T) {
	var out bytes.Buffer
	require.Zero(t, example.Run(t.Context(), nil, &out, io.Discard), out.String())
	require.Regexp(t, `\nok: customers=40 orders=1200 stale_rejected=[1-9]\d* lost=0 duplicated=0\n$`, out.String())
}
