package kit

import (
	"bytes"
	"slices"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
)

// ApplyAndOverwrite writes a deep copy of a record's batch, and then overwrites all of that copy, like a
// program that reuses its buffers.
func ApplyAndOverwrite(m *persistence.Module, r *kgo.Record, b persistence.Batch) error {
	var s scratch
	b.Snapshots, b.Events, b.Through = lend(&s, b.Snapshots), lend(&s, b.Events), s.record(b.Through)
	for i := range b.Snapshots {
		c := &b.Snapshots[i]
		c.Key, c.Value, c.Headers = s.bytes(c.Key), s.bytes(c.Value), s.headers(c.Headers)
	}
	b.Outputs, b.FurtherThrough = s.records(b.Outputs), s.records(b.FurtherThrough)
	err := m.Apply(r.Context, b)
	for _, overwrite := range s {
		overwrite()
	}
	return err
}

// scratch makes copies, and holds the functions that overwrite them.
type scratch []func()

func lend[T any](s *scratch, original []T) []T {
	c := slices.Clone(original)
	*s = append(*s, func() { clear(c) })
	return c
}

func (s *scratch) bytes(original []byte) []byte {
	c := bytes.Clone(original)
	*s = append(*s, func() { copy(c, bytes.Repeat([]byte("?"), len(c))) })
	return c
}

func (s *scratch) headers(original []kgo.RecordHeader) []kgo.RecordHeader {
	c := lend(s, original)
	for i := range c {
		c[i].Value = s.bytes(c[i].Value)
	}
	return c
}

func (s *scratch) record(original *kgo.Record) *kgo.Record {
	if original == nil {
		return nil
	}
	c := &lend(s, []kgo.Record{*original})[0]
	c.Key, c.Value, c.Headers = s.bytes(c.Key), s.bytes(c.Value), s.headers(c.Headers)
	return c
}

func (s *scratch) records(original []*kgo.Record) []*kgo.Record {
	c := lend(s, original)
	for i := range c {
		c[i] = s.record(c[i])
	}
	return c
}
