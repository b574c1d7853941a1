package rowcache

// findLocked returns a key's newest record, or nil. The record may change once c.mu is released.
func (c *Cache) findLocked(key []byte) record {
	hash := hashOf(key)
	r := c.young.find(key, hash)
	for i := 0; r == nil && i < len(c.old); i++ {
		r = c.old[i].find(key, hash)
	}
	return r
}

// Get returns a key's value, which the caller owns.
func (c *Cache) Get(key []byte) (value []byte, found bool, err error) {
	c.mu.RLock()
	r := c.findLocked(key)
	found = r != nil && !r.deleted()
	if found {
		value = append([]byte{}, r.value()...)
	}
	c.mu.RUnlock()

	if r == nil {
		return c.backend.Get(key)
	}
	return value, found, nil
}

// GetMany implements store.MultiGetter. It works through the keys a page at a time, and asks the backend only
// for the keys that are not cached. Cached results are passed between the backend's results, so that each is
// called in the order of keys.
func (c *Cache) GetMany(keys [][]byte, each func(value []byte, found bool) bool) error {
	for len(keys) > 0 {
		p := c.lookUp(keys)
		keys = keys[len(p.results):]

		more := p.passCached(each)
		if more && len(p.missing) > 0 {
			err := c.backend.GetMany(p.missing, func(value []byte, found bool) bool {
				p.results = p.results[1:]
				more = each(value, found) && p.passCached(each)
				return more
			})
			if err != nil {
				return err
			}
		}
		if !more {
			break
		}
	}
	return nil
}

// page is what the cache knows about consecutive keys of a GetMany.
type page struct {
	results []result // one for each key that has not been passed on
	values  []byte   // copies of their values, one after another
	missing [][]byte // the keys that the backend must read
}

type result struct {
	cached, found bool
	valueLen      int32
}

// pageBytes ends a page, so that little is copied for a caller that stops early.
const pageBytes = 256 << 10

// lookUp looks the first keys up in the cache, and lists those that must be read from the backend. It copies the
// cached values, so that they can be used without the lock, and stops once they fill pageBytes. The page covers
// at least one key.
func (c *Cache) lookUp(keys [][]byte) page {
	p := page{results: make([]result, 0, len(keys)), values: []byte{}, missing: make([][]byte, 0, len(keys))}

	c.mu.RLock()
	defer c.mu.RUnlock()
	for _, key := range keys {
		r := c.findLocked(key)
		if r == nil {
			p.results = append(p.results, result{})
			p.missing = append(p.missing, key)
			continue
		}

		p.results = append(p.results, result{cached: true, found: !r.deleted(), valueLen: int32(r.valueLen())})
		p.values = append(p.values, r.value()...)
		if len(p.values) >= pageBytes {
			break
		}
	}
	return p
}

// passCached passes the results up to the next missing key to each, until it returns false.
func (p *page) passCached(each func(value []byte, found bool) bool) (more bool) {
	for len(p.results) > 0 && p.results[0].cached {
		r := p.results[0]
		p.results = p.results[1:]

		var value []byte
		if r.found {
			value = p.values[:r.valueLen:r.valueLen]
			p.values = p.values[r.valueLen:]
		}
		if !each(value, r.found) {
			return false
		}
	}
	return true
}
