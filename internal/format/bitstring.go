package format

// bitString writes or reads a sequence of bits, the most significant bit first. The last byte is padded with zeros.
type bitString struct {
	bytes    []byte
	position int // the number of bits written or read
}

// write appends value as a number of width bits.
func (s *bitString) write(value uint64, width int) {
	for shift := width - 1; shift >= 0; shift-- {
		if s.position%8 == 0 {
			s.bytes = append(s.bytes, 0)
		}
		if value>>shift&1 == 1 {
			s.bytes[s.position/8] |= 0x80 >> (s.position % 8)
		}
		s.position++
	}
}

// read returns the next width bits as a number. The bits beyond the end are zeros.
func (s *bitString) read(width int) (value int64) {
	for range width {
		value <<= 1
		if s.remaining() > 0 && s.bytes[s.position/8]&(0x80>>(s.position%8)) != 0 {
			value |= 1
		}
		s.position++
	}
	return value
}

// readGamma reads an Elias gamma code: n zeros, and then a positive number of n+1 bits. It returns false if the code is
// incomplete or too large.
func (s *bitString) readGamma() (value int64, ok bool) {
	const maxZeros = 62
	for zeros := range maxZeros + 1 {
		if s.read(1) == 1 {
			value = 1<<zeros | s.read(zeros)
			return value, s.remaining() >= 0
		}
	}
	return 0, false
}

// isAtPadding reports whether only the padding is left to read.
func (s *bitString) isAtPadding() bool {
	rest := *s
	return rest.remaining() < 8 && rest.read(8) == 0
}

func (s *bitString) remaining() int { return 8*len(s.bytes) - s.position }
