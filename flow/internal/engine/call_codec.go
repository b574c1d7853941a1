package engine

// CodecOf returns the Collection.Codec of a map.
func (s *CallScope) CodecOf(m Map) any {
	for i := range s.config.declared {
		if c := &s.config.declared[i]; c.Codec != nil && c.Map == m {
			return c.Codec
		}
	}
	return nil
}
