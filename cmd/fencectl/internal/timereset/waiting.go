package timereset

import (
	"bytes"
	"encoding/binary"
	"maps"
	"net/url"
	"slices"
	"strconv"
	"strings"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/format"
)

// An ordinary event that follows one from the future can get its place there, and would wait for it after the reset. This
// file moves such events back to their own time. It does no I/O. See "Waiting events" in docs/reference/format.md.

const (
	timeBytes    = 8 // at the start of a waiting event's subkey
	waitingTimer = "\x00waiting"
)

// futureEntries holds the entries of the events that wait for a time in the future, by record key.
type futureEntries map[string]waitingEntry

type waitingEntry struct {
	id     format.CollectionID
	subkey string
	value  []byte
}

// add takes the next record of a state topic.
func (f futureEntries) add(r *kgo.Record, limit int64) {
	delete(f, string(r.Key))
	if r.Value == nil || string(format.LastHeader(r.Headers, format.FlowCodec)) != format.WaitingTag {
		return
	}
	id, subkey, err := format.ParseKey(format.KindEntry, r.Key)
	if err == nil && len(subkey) >= timeBytes && binary.BigEndian.Uint64([]byte(subkey)) > uint64(limit) {
		f[string(r.Key)] = waitingEntry{id, subkey, bytes.Clone(r.Value)}
	}
}

// moves says where waiting events go.
type moves struct {
	keys     map[string][]byte             // the new record key of each entry
	earliest map[format.CollectionID]int64 // the lowest new time
}

// plan moves each event whose own time is at most limit to that time, but not before floor.
func (f futureEntries) plan(floor, limit int64) moves {
	m := moves{make(map[string][]byte), make(map[format.CollectionID]int64)}
	for keys := slices.Sorted(maps.Keys(f)); len(keys) > 0; {
		n, event := 1, f[keys[0]].value
		for ; n < len(keys) && strings.HasPrefix(keys[n], keys[0]+"\x00"); n++ { // the parts of a large event
			event = append(event, f[keys[n]].value...)
		}
		if own, found := ownTime(event); found && own <= limit {
			for _, key := range keys[:n] {
				m.add(key, f[key], max(own, floor))
			}
		}
		keys = keys[n:]
	}
	return m
}

func (m moves) add(key string, e waitingEntry, to int64) {
	m.keys[key] = e.id.EntryKey(string(binary.BigEndian.AppendUint64(nil, uint64(to))) + e.subkey[timeBytes:])
	if earliest, found := m.earliest[e.id]; !found || to < earliest {
		m.earliest[e.id] = to
	}
}

// ownTime finds the time of a stored event from a link, whose headers come after all of the user's data.
func ownTime(event []byte) (at int64, found bool) {
	name := bytes.LastIndex(event, []byte(format.FlowRekeyed))
	if name < 0 {
		return 0, false
	}
	rest := event[name+len(format.FlowRekeyed):]
	length, n := binary.Varint(rest)
	if n <= 0 || length < 0 || length > int64(len(rest)-n) {
		return 0, false
	}
	times, err := format.ParseRekeyed(rest[n:][:length])
	return times.EventTime, err == nil
}

// apply changes the copy of a record. If that is an entry to move, it becomes a tombstone, and the new entry is returned.
func (m moves) apply(r *kgo.Record) (added []*kgo.Record) {
	if key, found := m.keys[string(r.Key)]; found {
		moved := *r
		moved.Key = key
		r.Value = nil
		r.Headers = []kgo.RecordHeader{format.KindEntry.Header()}
		return []*kgo.Record{&moved}
	}
	collections, _ := format.CollectionsOf(r.Headers) // the step reports a malformed header
	for i, c := range collections {
		if at, found := m.earliest[format.CollectionID{Key: string(r.Key), Name: c.Name, Generation: c.Generation}]; found {
			collections[i].Low = ""
			reschedule(r.Headers, collections, at)
		}
	}
	return nil
}

// reschedule sets the collections in a snapshot's headers, and makes its first waiting event due by the given time.
func reschedule(headers []kgo.RecordHeader, collections []format.Collection, at int64) {
	for i := range headers {
		switch h := &headers[i]; h.Key {
		case format.FlowCollections:
			h.Value = nil
			for _, c := range collections {
				h.Value = format.AppendCollection(h.Value, c)
			}
		case format.FlowTimers:
			name := url.QueryEscape(waitingTimer) + "="
			timers := strings.Split(string(h.Value), "&")
			for n, timer := range timers {
				if due, err := strconv.ParseInt(strings.TrimPrefix(timer, name), 10, 64); err == nil {
					timers[n] = name + strconv.FormatInt(min(due, at), 10)
				}
			}
			h.Value = []byte(strings.Join(timers, "&"))
		}
	}
}
