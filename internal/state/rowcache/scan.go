package rowcache

import "bytes"

// Scan calls each for the keys in [from, to) as they were at one moment, in ascending order, until it returns false. It
// merges the young generation with the backend's rows, and so causes no drain.
func (c *Cache) Scan(from, to []byte, each func(key, value []byte) bool) error {
	for {
		v := c.openView()
		young := v.between(from, to)
		if young.current == nil {
			v.close()
			return c.backend.Scan(from, to, each)
		}

		outdated, err := c.scanWith(v, young, from, to, each)
		if !outdated || err != nil {
			return err
		}
	}
}

// scanWith makes one attempt of Scan: it merges young, the cached rows of the view v, with the backend's rows,
// and closes v. If a batch was written to the backend after the view was opened, the two may show different
// moments. scanWith then reports outdated without calling each.
func (c *Cache) scanWith(v view, young cursor, from, to []byte, each func(key, value []byte) bool) (outdated bool, err error) {
	defer v.close()

	m := merge{young: young, each: each, more: true}

	// The backend fixes its contents at some moment before its first row, so check at that row, or after an
	// empty scan.
	started := false
	start := func() bool {
		if !started {
			started = true
			outdated = c.batches.Load() != v.batches
		}
		return !outdated
	}

	err = c.backend.Scan(from, to, func(key, value []byte) bool { return start() && m.passStored(key, value) })
	if err == nil && start() {
		m.passYoungBelow(to)
	}
	return outdated, err
}

// merge passes the rows of the young generation and of the backend to each, in key order.
type merge struct {
	young cursor
	each  func(key, value []byte) bool
	more  bool // each has not returned false
}

// passStored passes the backend's next row to m.each, after the cached (young) rows with lower keys. A cached
// row with the same key is newer, and replaces the backend's row. The result is false once m.each has stopped
// the scan.
func (m *merge) passStored(key, value []byte) (more bool) {
	m.passYoungBelow(key)

	isReplaced := m.young.current != nil && bytes.Equal(m.young.current.key(), key)
	switch {
	case !m.more:
	case isReplaced:
		m.passYoung()
	default:
		m.more = m.each(key, value)
	}
	return m.more
}

func (m *merge) passYoungBelow(key []byte) {
	for m.more && m.young.current != nil && bytes.Compare(m.young.current.key(), key) < 0 {
		m.passYoung()
	}
}

func (m *merge) passYoung() {
	if r := m.young.current; !r.deleted() {
		m.more = m.each(r.key(), r.value())
	}
	m.young.advance()
}
