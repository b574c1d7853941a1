package postgres

import (
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/twmb/franz-go/pkg/kgo"
)

func TestRelayChecksItsFields(t *testing.T) {
	pool := new(pgxpool.Pool)
	for want, r := range map[string]Relay{
		"Relay.Pool is required":  {},
		"Relay.MaxBatch is -1":    {Pool: pool, MaxBatch: -1},
		"Relay.MaxBatch is 50001": {Pool: pool, MaxBatch: 50_001},
		"are -1, 0s and 0s":       {Pool: pool, MaxBytes: -1},
		"are 0, -1s and 0s":       {Pool: pool, PollInterval: -time.Second},
		"are 0, 0s and -1s":       {Pool: pool, Retention: -time.Second},
		"Relay.Timeout is 30ns":   {Pool: pool, Timeout: 30},
		"invalid Schema":          {Pool: pool, Schema: "\x00"},
	} {
		if err := r.Run(t.Context(), nil); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("Run returned %v, want %q", err, want)
		}
	}
}

// The transaction is nil, so these calls cannot have sent anything.
func TestEnqueueChecksAllRecordsFirst(t *testing.T) {
	if err := Enqueue(t.Context(), nil); err != nil {
		t.Errorf("without records, Enqueue returned %v", err)
	}
	for _, r := range []*kgo.Record{nil, {}, {Topic: "."}, {Topic: ".."}, {Topic: "a b"}, {Topic: "a\n"}, {Topic: strings.Repeat("a", 250)}} {
		if err := Enqueue(t.Context(), nil, &kgo.Record{Topic: "Valid-1_a.b"}, r); err == nil || !strings.Contains(err.Error(), "record 1:") {
			t.Errorf("for %v, Enqueue returned %v", r, err)
		}
	}
}
