package avro

import (
	"bytes"
	"cmp"
	"compress/flate"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"
	"sync"
	"sync/atomic"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/registry/avro/internal/schema"
	"github.com/kafkafence/persistence/registry/internal/serde"
)

// In links and state, a prefix says which schema a value has; see docs/internals/format.md.
const (
	kindHash     = 1 // a hash follows, whose schema is in the job's definition
	kindEmbedded = 2 // the compressed schema follows

	hashSize      = 8
	maxSchemaSize = 16 << 20
)

// hashPrefix does not use Avro's fingerprint, which ignores logical types.
func hashPrefix(text string) []byte {
	hash := sha256.Sum256([]byte(text))
	return append([]byte{kindHash}, hash[:hashSize]...)
}

func embeddedPrefix(text string) []byte {
	var compressed bytes.Buffer
	w, _ := flate.NewWriter(&compressed, flate.BestCompression) // the level is valid, and a buffer does not fail
	_, _ = io.WriteString(w, text)
	_ = w.Close()
	return append(binary.AppendUvarint([]byte{kindEmbedded}, uint64(compressed.Len())), compressed.Bytes()...)
}

// cutPrefix splits a stored value into the prefix that identifies its schema, and the Avro payload. The prefix
// holds either a hash of the schema or the compressed schema itself, which is then also returned as
// compressed.
func cutPrefix(data []byte) (prefix, compressed, payload []byte, _ error) {
	if len(data) > hashSize && data[0] == kindHash {
		return data[:1+hashSize], nil, data[1+hashSize:], nil
	}
	if len(data) > 0 && data[0] == kindEmbedded {
		if size, n := binary.Uvarint(data[1:]); n > 0 && size <= uint64(len(data)-1-n) {
			end := 1 + n + int(size)
			return data[:end], data[1+n : end], data[end:], nil
		}
	}
	return nil, nil, nil, errors.New("registry: the value was not stored by avro.Codec; use the codec that wrote it")
}

// storage implements serde.Storage for one link or state.
type storage struct {
	*format
	isInJobDefinition  atomic.Bool // a job's definition has the codec's schema
	readers            sync.Map    // from a prefix, as a string, to its *reader
	unreadablePrefixes sync.Map    // the prefixes of the values that must not be read
}

func (s *storage) Schema() string { return s.text }

func (s *storage) Compare(writer, reader string) (lost string, _ error) {
	w, writerErr := schema.Parse(writer)
	r, readerErr := schema.Parse(reader)
	if err := cmp.Or(writerErr, readerErr); err != nil {
		return "", err
	}

	findings := s.resolve(w, r, true).Findings
	return findings.Lost, findings.Refusal()
}

// Learn registers a schema from the job's definition, so that values which name it by its hash can be read. If
// mayRead is false, decoding those values fails with a transient error instead.
func (s *storage) Learn(text string, mayRead bool) {
	prefix := string(hashPrefix(text))
	if !mayRead {
		s.unreadablePrefixes.Store(prefix, true)
	}
	if _, known := s.readers.Load(prefix); !known {
		_, _ = s.cacheReader(prefix, text) // the job has refused a schema that cannot be read
	}
	if text == s.text {
		s.isInJobDefinition.Store(true)
	}
}

// cacheReader creates the reader for values that were stored with the schema text, and caches it under their
// prefix. It fails if the codec's schema seems to misspell one of the stored fields.
func (s *storage) cacheReader(prefix, text string) (*reader, error) {
	writer, err := schema.Parse(text)
	if err != nil {
		return nil, err
	}

	r := s.newReader(writer, true)
	if r.Misspelled != nil {
		return nil, cannotReadStored(r.Misspelled)
	}
	s.readers.Store(prefix, r)
	return r, nil
}

func (s *storage) Marshal(value any) ([]byte, error) {
	if err := s.CheckUse(serde.AsStored); err != nil {
		return nil, err
	}
	if s.isInJobDefinition.Load() {
		return s.binding.Append(slices.Clip(s.hashPrefix), value)
	}
	return s.binding.Append(slices.Clip(s.embeddedPrefix), value)
}

func cannotReadStored(err error) error {
	return serde.Setupf("the Avro schema cannot read data stored with an earlier schema: %w; undo the change", err)
}

// CheckState fails if the codec's schema cannot read a stored state, or would drop a part of it although
// mayErase is false. It implements serde.StateChecker.
func (s *storage) CheckState(data []byte, mayErase bool) error {
	prefix, compressed, _, err := cutPrefix(data)
	if err != nil {
		return err
	}

	r, err := s.readerOf(prefix, compressed)
	switch {
	case err != nil:
		return err
	case r.Refusal() != nil:
		return cannotReadStored(r.Refusal())
	case r.Lost != "" && !mayErase:
		return serde.Setupf("%s of the stored state would be erased; run the newer program or, if that is intended, raise registry.Version", r.Lost)
	}
	return nil
}

func (s *storage) Unmarshal(data []byte) (any, error) {
	prefix, compressed, payload, err := cutPrefix(data)
	if err != nil {
		return nil, err
	}
	r, err := s.readerOf(prefix, compressed)
	if err != nil {
		return nil, err
	}

	// A value that fitted the schema that stored it is not at fault.
	value, err := r.decode(payload, false)
	if err != nil && r.Incompatible != nil {
		return nil, cannotReadStored(err)
	}
	return value, err
}

// readerOf returns the reader for a stored value, given the results of cutPrefix. An embedded schema is parsed
// on first use. A schema that is only named by its hash must be the codec's own, or have been passed to Learn.
func (s *storage) readerOf(prefix, compressed []byte) (*reader, error) {
	if bytes.Equal(prefix, s.hashPrefix) || bytes.Equal(prefix, s.embeddedPrefix) {
		return s.ownReader, nil
	}

	known, isKnown := s.readers.Load(string(prefix))
	_, isWithheld := s.unreadablePrefixes.Load(string(prefix))
	switch {
	case isWithheld:
		return nil, fmt.Errorf("registry: %w: a newer version of the job has stored fields that this version would erase; finish the deploy",
			persistence.ErrTransient)
	case isKnown:
		return known.(*reader), nil
	case prefix[0] == kindHash && s.isInJobDefinition.Load():
		return nil, fmt.Errorf("registry: %w: waiting for Avro schema %x to appear in the job's definition; if the definition was lost, start "+
			"the version that wrote the value once", persistence.ErrTransient, prefix[1:])
	case prefix[0] == kindHash:
		return nil, fmt.Errorf("registry: Avro schema %x is known only to the job that stored the value; read an output of that job", prefix[1:])
	}

	var text strings.Builder
	if _, err := io.Copy(&text, io.LimitReader(flate.NewReader(bytes.NewReader(compressed)), maxSchemaSize)); err != nil {
		return nil, fmt.Errorf("registry: reading the Avro schema of a stored value: %w", err)
	}
	return s.cacheReader(string(prefix), text.String())
}
