package postgres

import (
	"context"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/twmb/franz-go/pkg/kgo"
)

func TestSinkValidatesItsFields(t *testing.T) {
	valid := Sink{Name: "totals", Pool: new(pgxpool.Pool), Apply: func(context.Context, *Tx, []*kgo.Record) error { return nil }}
	if err := valid.validate(); err != nil {
		t.Fatal(err)
	}
	for want, change := range map[string]func(*Sink){
		`Sink.Name is ""`:        func(s *Sink) { s.Name = "" },
		`Sink.Name is "a\x00"`:   func(s *Sink) { s.Name = "a\x00" },
		`Sink.Name is "\xff"`:    func(s *Sink) { s.Name = "\xff" },
		`Sink.Name is "nnn`:      func(s *Sink) { s.Name = strings.Repeat("n", 256) },
		"Sink.Pool is required":  func(s *Sink) { s.Pool = nil },
		"Sink.Apply is required": func(s *Sink) { s.Apply = nil },
		"Sink.MaxBatch is -1":    func(s *Sink) { s.MaxBatch = -1 },
		"Sink.Timeout is 30ns":   func(s *Sink) { s.Timeout = 30 },
		"Sink.Timeout is 25h":    func(s *Sink) { s.Timeout = 25 * time.Hour },
		"Sink.DeadLetters":       func(s *Sink) { s.DeadLetters = "dead letters" },
		"invalid Schema":         func(s *Sink) { s.Schema = Schema(strings.Repeat("s", 64)) },
	} {
		s := valid
		change(&s)
		if err := s.Run(t.Context(), nil); err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("got %v, want an error with %s", err, want)
		}
	}
}

// Receipts store these IDs, so another result would duplicate outputs after an upgrade.
func TestOutputIDNeverChanges(t *testing.T) {
	for index, want := range map[int]string{0: "ab5c7faa-e58f-80b7-bd31-47cb8cb3ec20", deadLetterIndex: "3e3ea833-0fe7-81bb-a4e0-7690940aa835"} {
		if got := outputID("totals", "topic-id", &kgo.Record{Topic: "orders", Partition: 3, LeaderEpoch: 7, Offset: 42}, index, &kgo.Record{Topic: "invoices", Value: []byte("paid")}).String(); got != want {
			t.Errorf("output %d has the ID %s, want %s", index, got, want)
		}
	}
}
