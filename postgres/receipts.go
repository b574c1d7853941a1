package postgres

import (
	"bytes"
	"crypto/rand"
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"math"
	"slices"
	"strconv"
	"time"

	"github.com/jackc/pgx/v5/pgtype"
)

// receipt lists the rows of one published batch. It commits with them, as a snapshot whose key is the batch's number in
// decimal. The value is receiptFormat, the Unix milliseconds in 8 bytes, big endian, and 16 bytes for each ID.
type receipt struct {
	published time.Time
	ids       []pgtype.UUID // nil once the database is known to have deleted the rows
}

const receiptFormat = 1

func receiptKey(batch int64) []byte { return strconv.AppendInt(nil, batch, 10) }

func (r receipt) encode() []byte {
	value := append(make([]byte, 0, 9+16*len(r.ids)), receiptFormat)
	value = binary.BigEndian.AppendUint64(value, uint64(r.published.UnixMilli()))
	for _, id := range r.ids {
		value = append(value, id.Bytes[:]...)
	}
	return value
}

// series ties the receipts of a snapshot topic to one outbox. The database stores its ID, because batch numbers start again in
// a new or rebuilt topic. Its snapshot has the key seriesKey, and a value of receiptFormat, the 16 bytes of each ID,
// and isFirst as 0 or 1.
type series struct {
	outbox, id pgtype.UUID
	isFirst    bool // no other series has published the outbox, so this one also fits a backup that names no publisher
}

const seriesKey = "series"

func randomID() pgtype.UUID {
	id := pgtype.UUID{Valid: true}
	rand.Read(id.Bytes[:])
	return id
}

// idAfterLoss returns the ID of the series that replaces publisher's, whose receipts after last are lost. It keeps the first
// half of random. The second half lets later owners recognize the same loss.
func idAfterLoss(random pgtype.UUID, publisher string, last int64) pgtype.UUID {
	sum := sha256.Sum256(fmt.Appendf(nil, "%s/%d", publisher, last))
	copy(random.Bytes[8:], sum[:])
	return random
}

func (s series) encode() []byte {
	value := slices.Concat([]byte{receiptFormat}, s.outbox.Bytes[:], s.id.Bytes[:])
	if s.isFirst {
		return append(value, 1)
	}
	return append(value, 0)
}

// parseSeries returns the zero series for a tombstone.
func parseSeries(value []byte) (series, error) {
	switch {
	case value == nil:
		return series{}, nil
	case len(value) != 34 || value[0] != receiptFormat || value[33] > 1:
		return series{}, unreadable([]byte(seriesKey))
	}
	return series{pgtype.UUID{Bytes: [16]byte(value[1:]), Valid: true}, pgtype.UUID{Bytes: [16]byte(value[17:]), Valid: true}, value[33] == 1}, nil
}

func unreadable(key []byte) error {
	return fmt.Errorf("postgres: the snapshot with key %.64q is not a receipt that this release can read; give the relay a snapshot topic of its own, or upgrade the library", key)
}

// receipts holds the receipts that Kafka has, by batch number.
type receipts map[int64]receipt

// add records a snapshot, and keeps its IDs only if its batch is after deleted. It does not retain key or value.
func (all receipts) add(key, value []byte, deleted int64) error {
	batch, err := strconv.ParseInt(string(key), 10, 64)
	switch {
	case value == nil: // also for a foreign key, whose deletion is harmless
		if bytes.Equal(key, receiptKey(batch)) {
			delete(all, batch)
		}
		return nil
	case err != nil || batch < 1 || batch == math.MaxInt64 || !bytes.Equal(key, receiptKey(batch)) || len(value) < 9+16 || (len(value)-9)%16 != 0 || value[0] != receiptFormat:
		return unreadable(key)
	}
	r := receipt{published: time.UnixMilli(int64(binary.BigEndian.Uint64(value[1:])))}
	if batch > deleted {
		for id := range slices.Chunk(value[9:], 16) {
			r.ids = append(r.ids, pgtype.UUID{Bytes: [16]byte(id), Valid: true})
		}
	}
	all[batch] = r
	return nil
}

// span returns the newest batch, or 0, and the oldest from which on there is no gap.
func (all receipts) span() (first, last int64) {
	for batch := range all {
		last = max(last, batch)
	}
	for first = last + 1; ; first-- {
		if _, found := all[first-1]; !found {
			return first, last
		}
	}
}

// A receipt and its transaction take about 250 bytes of the log, and each takeover reads them all. So a relay that has
// more than receiptBudget slows down to that many per retention, and has at most twice as many.
const receiptBudget = 1_000_000

// pauseAfter returns how long to let rows gather after the given batch, if that was not full.
func (all receipts) pauseAfter(last int64, retention time.Duration) time.Duration {
	if earlier, found := all[last-receiptBudget]; found && all[last].published.Sub(earlier.published) < retention {
		return min(retention/receiptBudget, time.Second)
	}
	return 0
}

// maxExpired limits the receipts that one transaction deletes.
const maxExpired = 1000

// firstNeeded returns the oldest batch, from first on, whose rows the database may still have had at the given time. An outage
// can delay their deletion for any time, but it precedes the next batch. So the newest receipt never expires.
func (all receipts) firstNeeded(first int64, at time.Time) int64 {
	for range maxExpired {
		if next, found := all[first+1]; !found || !next.published.Before(at) {
			break
		}
		first++
	}
	return first
}
