// Package clientset opens a module's clients that join no group. The steps of a job share them if they have the same
// Kafka options.
package clientset

import (
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/jobstep"
	"github.com/kafkafence/persistence/internal/kafkaopts"
	"github.com/kafkafence/persistence/internal/producer"
	"github.com/kafkafence/persistence/internal/restore"
)

// Set holds the clients. It is safe for concurrent use.
type Set struct {
	Reader    *kgo.Client // for lookups; it never produces
	Recovery  *restore.Pool
	Producers *producer.Pool // nil unless the set is shared; see producer.Config.Common
}

// Open returns a module's clients, without connecting. step is nil outside a job. The caller must call Release.
func Open(user *kafkaopts.User, step *jobstep.Module) (*Set, error) {
	isShared := step != nil && step.Shared != nil
	if isShared && step.Shared.Clients != nil {
		return step.Shared.Clients.(*Set), nil
	}
	newReader := func() (*kgo.Client, error) { return kgo.NewClient(user.ReaderOptions()...) }
	reader, err := newReader()
	if err != nil {
		return nil, err
	}
	if !isShared {
		return &Set{Reader: reader, Recovery: restore.NewPool(reader, newReader)}, nil
	}
	s := &Set{Reader: reader, Recovery: restore.NewSharedPool(newReader), Producers: new(producer.Pool)}
	*step.Shared = jobstep.Shared{Clients: s, Close: func() {
		s.Recovery.Close()
		reader.Close()
	}}
	return s, nil
}

// Release closes the clients, unless they are shared. The job's member closes those.
func (s *Set) Release() {
	if s.Producers == nil {
		s.Recovery.Close() // it owns Reader
	}
}
