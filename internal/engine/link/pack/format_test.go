package pack

import (
	"encoding/binary"
	"hash/crc32"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/engine/link"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/testing/faketest"
)

const goldenContent = "\x00\x00\x00\x02" +
	"\x00\x14" + "\x00\x00\x00\x00\x01\x02" + "\x02\x01\x07" + "\x03" + "\x02k" + "\x03vv" + "\x02h\x01" +
	"\x00\x0e" + "\x00\x00\x00\x00\x00\x05" + "\x01\x09" + "\x00" + "\x02l" + "\x00"

// recordOf returns a pack with a valid checksum.
func recordOf(content string) *kgo.Record {
	value := binary.BigEndian.AppendUint32(nil, crc32.Checksum([]byte(content), crc32.MakeTable(crc32.Castagnoli)))
	return &kgo.Record{Topic: "link", Key: []byte("k"), Value: append(value, content...), Headers: []kgo.RecordHeader{{Key: "flow.pack", Value: []byte("1")}}}
}

func smallEvent() *Event {
	return &Event{EventTime: 5, SourceTime: 5, Order: link.Order{9}, Key: []byte("l")}
}

func TestTheBytesOfAPack(t *testing.T) {
	var b Builder
	require.True(t, b.Add(&Event{
		EventTime: 258, SourceTime: 261, Order: link.Order{1, 7},
		Key: []byte("k"), Value: []byte("vv"), Headers: []kgo.RecordHeader{{Key: "h", Value: []byte{}}},
	}))
	require.True(t, b.Add(smallEvent()))

	r := b.Finish("link")
	require.Equal(t, recordOf(goldenContent), r)
	require.True(t, Is(r))
	require.EqualValues(t, 258, FirstTime(r))
	require.False(t, Is(link.Record(r, format.Rekeyed{}, nil)), "an event that has the header of a pack")
}

func TestRandomEventsUnpackToTheRecordsThatTheyReplace(t *testing.T) {
	var b Builder
	for seed := range faketest.Seeds(200) {
		r := rand.New(rand.NewPCG(seed, 0))
		bytes := func() []byte { return slices.Repeat([]byte{byte(r.Int())}, faketest.Pick(r, 1, 126, 127, 255)) }
		optional := func() []byte { return faketest.Pick(r, nil, []byte{}, bytes()) }

		var want []*kgo.Record
		for range 1 + r.IntN(10) {
			e := Event{
				Order: bytes(), Key: bytes(), Value: optional(),
				SourceTime: faketest.Pick[int64](r, 0, 1_700_000_000_000, format.EndOfTime-1),
			}
			e.EventTime = faketest.Pick(r, e.SourceTime, r.Int64N(e.SourceTime+1))
			for range r.IntN(3) {
				e.Headers = append(e.Headers, kgo.RecordHeader{Key: string(optional()), Value: optional()})
			}
			require.True(t, b.Add(&e))
			want = append(want, link.Record(&kgo.Record{Topic: "link", Key: e.Key, Value: e.Value, Headers: e.Headers}, e.Rekeyed, e.Order))
		}

		record := b.Finish("link")
		p, err := Parse(record)
		require.NoError(t, err, "seed %d", seed)
		require.Equal(t, len(want), p.Len())
		for i, frame := range p.Frames() {
			got := frame.Record(record)
			_ = append(got.Value, 0xff, 0xff) // must not overwrite what follows
			require.Equal(t, want[i], got, "seed %d", seed)
		}
	}
}

func TestAnEventThatFitsNoFrameLeavesThePackUnchanged(t *testing.T) {
	for name, change := range map[string]func(*Event){
		"no key":          func(e *Event) { e.Key = nil },
		"no order":        func(e *Event) { e.Order = nil },
		"a long order":    func(e *Event) { e.Order = make(link.Order, 256) },
		"a large value":   func(e *Event) { e.Value = make([]byte, MaxEventBytes) },
		"many headers":    func(e *Event) { e.Headers = make([]kgo.RecordHeader, 40_000) },
		"a negative time": func(e *Event) { e.EventTime = -1 },
		"the end of time": func(e *Event) { e.SourceTime = format.EndOfTime },
	} {
		var b Builder
		e := smallEvent()
		change(e)
		require.False(t, b.Add(e), name)
		require.Zero(t, b.Len()+b.Size(), name)
	}
}

func TestEachFlippedBitAndEachTruncationIsDetected(t *testing.T) {
	for bit := range 8 * len(recordOf(goldenContent).Value) {
		r := recordOf(goldenContent)
		r.Value[bit/8] ^= 1 << (bit % 8)
		_, err := Parse(r)
		require.Error(t, err, "bit %d", bit)
	}
	for length := range len(goldenContent) {
		_, err := Parse(recordOf(goldenContent[:length]))
		require.Error(t, err, "%d bytes with a valid checksum", length)
	}
}

func TestAMalformedPackWithAValidChecksumIsRefused(t *testing.T) {
	const timeAndOrder = "\x00\x00\x00\x00\x00\x05\x01\x09\x00"
	for name, frame := range map[string]string{
		"no size":                  "\x00\x00" + timeAndOrder + "\x02l\x00",
		"an empty key":             "\x00\x0d" + timeAndOrder + "\x01\x00",
		"no value":                 "\x00\x0d" + timeAndOrder + "\x02l",
		"a value beyond the frame": "\x00\x0e" + timeAndOrder + "\x02l\x02",
		"half a header":            "\x00\x10" + timeAndOrder + "\x02l\x00\x02h",
		"a time after the end":     "\x00\x0e\xff" + timeAndOrder[1:] + "\x02l\x00",
	} {
		_, err := Parse(recordOf("\x00\x00\x00\x01" + frame))
		require.ErrorContains(t, err, "event 0 is malformed", name)
	}

	newer := recordOf(goldenContent)
	newer.Headers[0].Value = []byte("2")
	_, err := Parse(newer)
	require.ErrorContains(t, err, `its version is "2"`)
}

// The input gets a valid checksum, or hardly any would reach the parser.
func FuzzParse(f *testing.F) {
	f.Add(goldenContent)
	f.Fuzz(func(t *testing.T, content string) {
		r := recordOf(content)
		FirstTime(r) // must not panic
		p, err := Parse(r)
		if err != nil {
			return
		}

		events := 0
		for _, frame := range p.Frames() {
			events++
			times, key := frame.TimesAndKey()
			require.NotEmpty(t, key)
			require.Equal(t, key, frame.Record(r).Key)
			require.True(t, 0 <= times.EventTime && times.EventTime <= times.SourceTime && times.SourceTime < format.EndOfTime, "%+v", times)
		}
		require.Equal(t, p.Len(), events)
	})
}
