package timereset

import (
	"bytes"
	"encoding/binary"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/windowing"
)

// This file reads and corrects the times of the rows that an AsOf has applied. It does no I/O.

// storedRows has rows and deletions, by record key.
type storedRows map[string]storedRow

type storedRow struct {
	key       string
	eventTime int64
	content   []byte // what follows the time; kept only if that is in the future
}

// add indexes the next record of an AsOf's state topic, if it is a row. Times above limit are in the future.
func (s storedRows) add(r *kgo.Record, limit int64) {
	delete(s, string(r.Key))
	if format.KindOf(r.Headers) != format.KindEntry {
		return
	}
	id, _, err := format.ParseKey(format.KindEntry, r.Key)
	at, size := binary.Varint(r.Value)
	if err != nil || id.Name != windowing.RowCollection || size <= 0 {
		return
	}

	row := storedRow{key: id.Key, eventTime: at}
	if at > limit {
		row.content = bytes.Clone(r.Value[size:])
	}
	s[string(r.Key)] = row
}

// moveBack gives the rows from the future the time to, in m. It returns the time of each key's row after that.
func (s storedRows) moveBack(m moves, to, limit int64) map[string]int64 {
	times := make(map[string]int64)
	for recordKey, row := range s {
		if row.eventTime > limit {
			row.eventTime = to
			m.values[recordKey] = append(binary.AppendVarint(nil, to), row.content...)
		}
		times[row.key] = max(times[row.key], row.eventTime)
	}
	return times
}
