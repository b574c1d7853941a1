package postgres

import (
	"bytes"
	"encoding/hex"
	"maps"
	"slices"
	"testing"
	"time"

	"github.com/jackc/pgx/v5/pgtype"
)

// storedReceipt is a receipt as it is stored. It must stay readable.
var storedReceipt, _ = hex.DecodeString("01" + "0000018bcfe5687b" + "000102030405060708090a0b0c0d0e0f" + "ff000000000000000000000000000000")

func TestReceiptFormat(t *testing.T) {
	want := receipt{published: time.UnixMilli(1700000000123), ids: []pgtype.UUID{
		{Bytes: [16]byte{0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15}, Valid: true}, {Bytes: [16]byte{0xff}, Valid: true}}}
	if key, value := receiptKey(42), want.encode(); string(key) != "42" || !bytes.Equal(value, storedReceipt) {
		t.Errorf("encoded as %q: %x", key, value)
	}
	all := receipts{}
	for _, key := range []string{"41", "42"} {
		if err := all.add([]byte(key), storedReceipt, 41); err != nil {
			t.Fatal(err)
		}
	}
	if got := all[42]; !got.published.Equal(want.published) || !slices.Equal(got.ids, want.ids) {
		t.Errorf("decoded as %v", got)
	}
	if got := all[41]; !got.published.Equal(want.published) || got.ids != nil {
		t.Errorf("the receipt of a deleted batch is %v, want only its time", got)
	}
}

func TestSeriesFormat(t *testing.T) {
	stored := slices.Concat([]byte{1}, storedReceipt[9:], []byte{1})
	s, err := parseSeries(stored)
	if err != nil || s.outbox.String() != "00010203-0405-0607-0809-0a0b0c0d0e0f" || s.id.Bytes != [16]byte{0xff} || !s.isFirst || !bytes.Equal(s.encode(), stored) {
		t.Errorf("decoded as %v, %v", s, err)
	}
}

func TestReceiptsRefuseOtherSnapshots(t *testing.T) {
	for _, key := range []string{"", "0", "-1", "+1", "01", "one", "9223372036854775807", "9223372036854775808"} {
		if (receipts{}).add([]byte(key), storedReceipt, 0) == nil {
			t.Errorf("the key %q was accepted", key)
		}
	}
	for _, value := range [][]byte{{}, storedReceipt[:9], storedReceipt[:30], append([]byte{2}, storedReceipt[1:]...)} {
		if (receipts{}).add([]byte("1"), value, 0) == nil {
			t.Errorf("the value %x was accepted", value)
		}
	}
}

func TestReceiptsSpan(t *testing.T) {
	for _, c := range []struct {
		all         receipts
		first, last int64
	}{{receipts{}, 1, 0}, {receipts{1: {}, 2: {}}, 1, 2}, {receipts{2: {}, 4: {}, 5: {}}, 4, 5}} {
		if first, last := c.all.latestContiguousRange(); first != c.first || last != c.last {
			t.Errorf("the span of %v is %d to %d, want %d to %d", slices.Sorted(maps.Keys(c.all)), first, last, c.first, c.last)
		}
	}
}

func TestReceiptsExpireFromTheNextBatch(t *testing.T) {
	const count = maxExpired + 100
	all := receipts{}
	for batch := int64(1); batch <= count; batch++ {
		all[batch] = receipt{published: time.Unix(10*batch, 0)}
	}
	for _, c := range []struct{ first, at, want int64 }{{1, 0, 1}, {1, 20, 1}, {1, 21, 2}, {1, 55, 5}, {1, 1e9, 1 + maxExpired}, {500, 1e9, count}} {
		if got := all.firstNeeded(c.first, time.Unix(c.at, 0)); got != c.want {
			t.Errorf("firstNeeded(%d, %d) = %d, want %d", c.first, c.at, got, c.want)
		}
	}
}

func FuzzReceipts(f *testing.F) {
	f.Add([]byte("8"), storedReceipt, false)
	f.Add([]byte("7"), []byte{}, true)
	f.Add([]byte("07"), []byte{}, true)
	f.Add([]byte("0"), []byte{}, true)
	f.Add([]byte("customer"), []byte("{}"), false)
	f.Fuzz(func(t *testing.T, key, value []byte, tombstone bool) {
		if tombstone {
			value = nil
		}
		if s, err := parseSeries(value); err == nil && value != nil && !bytes.Equal(s.encode(), value) {
			t.Fatalf("the series %v encodes differently", s)
		}
		all := receipts{7: {}}
		err := all.add(key, value, 0)
		if first, last := all.latestContiguousRange(); first < 1 || first > last+1 {
			t.Fatalf("the span is %d to %d", first, last)
		}
		got := map[string][]byte{}
		for batch, r := range all {
			got[string(receiptKey(batch))] = r.encode()
		}
		want := map[string][]byte{"7": receipt{}.encode()}
		if err == nil && value == nil {
			delete(want, string(key))
		} else if err == nil {
			want[string(key)] = value
		}
		if !maps.EqualFunc(got, want, bytes.Equal) {
			t.Fatalf("add returned %v and left %x, want %x", err, got, want)
		}
	})
}

func TestAWeekOfSmallBatchesStaysWithinTheBudget(t *testing.T) {
	const week = 7 * 24 * time.Hour
	all, last, start := receipts{}, int64(0), time.Unix(0, 0)
	for now := start; now.Sub(start) < week; now = now.Add(5*time.Millisecond + all.pauseAfter(last, week)) {
		if last++; last > 2*receiptBudget {
			t.Fatalf("%d receipts after %v", last, now.Sub(start))
		}
		all[last] = receipt{published: now}
		delete(all, last-receiptBudget-1)
		if last == receiptBudget && now.Sub(start) > receiptBudget*5*time.Millisecond {
			t.Fatal("the relay has paused before it had used its budget")
		}
	}
	if pause := all.pauseAfter(last, time.Hour); pause != 0 {
		t.Errorf("a relay within its budget pauses for %v", pause)
	}
	if pause := all.pauseAfter(last, 100*week); pause != time.Second {
		t.Errorf("the longest pause is %v", pause)
	}
}
