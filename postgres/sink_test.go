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
	for index, want := range map[int]string{0: "c5eb0e70-dd04-808b-8eda-4968d7a34943", deadLetterIndex: "1f9cfad3-2520-8103-a20e-87c410bd8f8e"} {
		if got := outputID("totals", "topic-id", &kgo.Record{Topic: "orders", Partition: 3, Offset: 42}, index, &kgo.Record{Topic: "invoices", Value: []byte("paid")}).String(); got != want {
			t.Errorf("output %d has the ID %s, want %s", index, got, want)
		}
	}
}
