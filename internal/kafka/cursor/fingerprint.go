package cursor

// Fingerprint identifies a record batch. The zero value stands for no batch.
type Fingerprint struct {
	First, Next int64 // the batch's offsets; Next is exclusive
	LeaderEpoch int32
	Producer    int64

	// Compaction may change these.
	Records    int32
	Attributes uint16
	CRC        uint32
}

// IsSameBatch reports whether current is the same batch as f, possibly rewritten by compaction.
func (f Fingerprint) IsSameBatch(current Fingerprint) bool {
	const deleteHorizon = 0b100_0000 // set by the cleaner (KIP-534)
	lostRecords := current.Records < f.Records
	gainedHorizon := f.Attributes&deleteHorizon == 0 && current.Attributes&deleteHorizon != 0
	if lostRecords || gainedHorizon {
		// The cleaner has rewritten the batch, so only the other fields must match.
		f.Records = current.Records
		f.Attributes = current.Attributes
		f.CRC = current.CRC
	}
	return f == current
}

func (h header) fingerprint() Fingerprint {
	return Fingerprint{
		First:       h.first,
		Next:        h.last + 1,
		LeaderEpoch: h.epoch,
		Producer:    h.producer,
		Records:     h.records,
		Attributes:  h.attributes,
		CRC:         h.crc,
	}
}

// lastBatchAndGap returns the last of the batches between two positions, and whether they lack a record for any offset there.
func lastBatchAndGap(batches []byte, from, to int64) (last Fingerprint, gap bool) {
	for h := range headers(batches) {
		if h.last >= from && h.last < to {
			gapBefore := h.first > from
			gapWithin := int64(h.records) < h.last-h.first+1
			gap = gap || gapBefore || gapWithin
			last = h.fingerprint()
			from = h.last + 1
		}
	}
	return last, gap || from < to
}
