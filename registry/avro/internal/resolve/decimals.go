package resolve

import (
	"bytes"
	"fmt"
	"math/big"

	"github.com/kafkafence/persistence/registry/avro/internal/schema"
	"github.com/kafkafence/persistence/registry/avro/internal/wire"
)

// This file converts decimals between precisions and scales. A decimal is an integer in two's complement, times 10^-scale.

// The limits are those of github.com/twmb/avro. Beyond them, the arithmetic would cost far more than the size of its input.
const (
	maxScale       = 1 << 16
	maxDecimalSize = 32 << 10
)

func powerOfTen(exponent int) *big.Int {
	return new(big.Int).Exp(big.NewInt(10), big.NewInt(int64(exponent)), nil)
}

type decimalConversion struct {
	writer, reader *schema.Type
	path           string
	factor         *big.Int // between the two scales
	limit          *big.Int // the least integer that has too many digits for the reader
}

func newDecimalConversion(w, r *schema.Type, path string, limit *big.Int) *decimalConversion {
	return &decimalConversion{writer: w, reader: r, path: path, factor: powerOfTen(max(r.Scale-w.Scale, w.Scale-r.Scale)), limit: limit}
}

func (c *decimalConversion) convert(out []byte, in *wire.Input) []byte {
	var encoded []byte
	if c.writer.Kind == schema.Fixed {
		encoded = in.Take(int64(c.writer.Size))
	} else {
		encoded = in.Bytes()
	}
	if len(encoded) > maxDecimalSize {
		in.Fail(fmt.Errorf("%s is a decimal of %d bytes, but at most %d are allowed", c.path, len(encoded), maxDecimalSize))
		return out
	}

	rescaled, fits := c.rescale(fromTwosComplement(encoded))
	if !fits {
		in.Fail(c.doesNotFit())
		return out
	}

	if c.reader.Kind == schema.Fixed { // a valid schema has room for all its digits
		return append(out, toTwosComplement(rescaled, c.reader.Size)...)
	}
	return wire.AppendBytes(out, toTwosComplement(rescaled, shortestSize(rescaled)))
}

// rescale never rounds.
func (c *decimalConversion) rescale(n *big.Int) (_ *big.Int, fits bool) {
	rescaled, remainder := new(big.Int), new(big.Int)
	if c.reader.Scale >= c.writer.Scale {
		rescaled.Mul(n, c.factor)
	} else {
		rescaled.QuoRem(n, c.factor, remainder)
	}
	return rescaled, remainder.Sign() == 0 && rescaled.CmpAbs(c.limit) < 0
}

func (c *decimalConversion) doesNotFit() error {
	w, r := c.writer, c.reader
	kind := "a decimal"
	if w.Precision > 0 {
		kind = fmt.Sprintf("a decimal(%d,%d)", w.Precision, w.Scale)
	}
	return fmt.Errorf("%s is %s whose value does not fit decimal(%d,%d); raise the precision or scale in the codec's schema",
		c.path, kind, r.Precision, r.Scale)
}

func fromTwosComplement(data []byte) *big.Int {
	n := new(big.Int).SetBytes(data)

	isNegative := len(data) > 0 && data[0]&0x80 != 0
	if isNegative {
		n.Sub(n, new(big.Int).Lsh(big.NewInt(1), uint(8*len(data))))
	}
	return n
}

// toTwosComplement requires a size of at least shortestSize(n).
func toTwosComplement(n *big.Int, size int) []byte {
	allBits := new(big.Int).SetBytes(bytes.Repeat([]byte{0xff}, size))
	return new(big.Int).And(n, allBits).FillBytes(make([]byte, size)) // And works on the two's complement
}

// shortestSize returns the number of bytes that n and its sign need.
func shortestSize(n *big.Int) int {
	if n.Sign() < 0 {
		n = new(big.Int).Not(n) // -128 needs as many bits as 127
	}
	return n.BitLen()/8 + 1
}
