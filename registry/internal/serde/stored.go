package serde

import (
	"cmp"

	"github.com/kafkafence/persistence/internal/values/codecs"
)

// Storage is the encoding of a format in links and state. Its bytes never begin with zero.
type Storage interface {
	codecs.Evolving
	Marshal(value any) ([]byte, error)
	Unmarshal(data []byte) (any, error)
}

// StateChecker is a Storage whose values carry their schemas.
type StateChecker interface {
	// CheckState applies to one value the checks of a job's deploy. mayErase allows fields that the codec lacks.
	CheckState(data []byte, mayErase bool) error
}

// NewEvolving is New for a format that has a Storage.
func NewEvolving[T any](r *Registry, format Format, o Options, newStorage func() Storage) (c *Codec[T]) {
	return New[T](r, format, o, func() codecs.Info { return &stored[T]{Storage: newStorage(), codec: c.topicDecoder} })
}

// stored implements flow.Codec and codecs.Evolving.
type stored[T any] struct {
	Storage
	codec   *topicDecoder
	checker StateChecker // set only for the state of a flow
	mistake error        // likewise; a view can read what a flow must not write
}

// GuardState implements the method that codecs.ForFlowState looks for.
func (s *stored[T]) GuardState() {
	s.checker, _ = s.Storage.(StateChecker)
	s.mistake = s.WritingMistake()
}

// WritingMistake is like that of Codec.
func (s *stored[T]) WritingMistake() error { return s.codec.checkUse(AsStored) }

func (s *stored[T]) ID() string                     { return s.codec.ID() }
func (s *stored[T]) Version() int                   { return s.codec.options.Version }
func (s *stored[T]) CodecMistake() error            { return cmp.Or(s.codec.setupErr, s.mistake) }
func (s *stored[T]) ForStorage() codecs.Info        { return s.codec.storage() }
func (s *stored[T]) Encode(value T) ([]byte, error) { return s.Marshal(value) }

// Decode reads a stored value. If the codec checks states, Decode refuses a value that would lose data when it
// is written back, unless the codec's version has been raised since the value was stored.
func (s *stored[T]) Decode(data []byte, version int) (value T, err error) {
	if s.checker != nil && !IsFramed(data) {
		if err := s.checker.CheckState(data, version < s.Version()); err != nil {
			return value, err
		}
	}

	var decoded any
	if IsFramed(data) { // stored by a codec of the user's, which this one has replaced
		decoded, err = s.codec.decode(data, false)
	} else {
		decoded, err = s.Unmarshal(data)
	}
	value, _ = decoded.(T)
	return value, err
}
