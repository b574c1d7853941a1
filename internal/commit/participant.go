package commit

import (
	"cmp"
	"context"
	"errors"
	"iter"
	"slices"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/producer"
	"github.com/kafkafence/persistence/internal/wire"
)

// share is one partition's part of a shared transaction. Its group commit calls the methods, and
// the goroutine that runs the transaction answers each.
type share struct {
	shared    *SharedCommitter
	session   *session
	partition int32
	bytes     int
	open      func() error

	ctx     context.Context
	member  wire.Member
	offsets []wire.Commit // of each input
	actions chan action
	answer  chan []error
	in      bool // a transaction waits for its next action

	// These are the other goroutine's.
	next action
	made []*kgo.Record
}

// action is what a share does next: with records it produces, and else it is ready for the end.
type action struct {
	records iter.Seq[*kgo.Record]
	left    bool // it is not: the transaction cannot be committed
}

// carrier makes a partition's next transaction a shared one.
func (s *SharedCommitter) carrier(session *session, partition int32, bytes int, open func() error) Txn {
	sh := &share{shared: s, session: session, partition: partition, bytes: bytes, open: open, actions: make(chan action, 1), answer: make(chan []error, 1)}
	return Txn{CommitOffsets: sh.commitOffsets, Produce: sh.produce, End: sh.end, Leave: sh.leave}
}

func (sh *share) commitOffsets(ctx context.Context, m wire.Member, of []wire.Commit) error {
	sh.ctx, sh.member, sh.offsets = ctx, m, of
	sh.next, sh.made = action{}, nil
	s := sh.shared
	s.mu.Lock()
	if s.mu.session != sh.session {
		s.mu.Unlock()
		return errSessionOver
	}
	s.mu.waiting = append(s.mu.waiting, sh)
	s.arrived()
	s.mu.Unlock()
	defer context.AfterFunc(ctx, sh.withdraw)()
	return sh.hear()
}

// withdraw takes a share back that no transaction has taken yet.
func (sh *share) withdraw() {
	s := sh.shared
	s.mu.Lock()
	defer s.mu.Unlock()
	if i := slices.Index(s.mu.waiting, sh); i >= 0 {
		s.mu.waiting = slices.Delete(s.mu.waiting, i, i+1)
		sh.answer <- []error{context.Cause(sh.ctx)}
	}
}

func (sh *share) produce(_ context.Context, records iter.Seq[*kgo.Record], _ bool) []error {
	sh.actions <- action{records: records}
	errs := <-sh.answer
	sh.in = len(errs) == 0
	return errs
}

func (sh *share) end(context.Context) error {
	sh.actions <- action{}
	err := sh.hear()
	sh.in = false
	return err
}

// leave keeps a transaction from being committed that waits for this share.
func (sh *share) leave() {
	if sh.in {
		sh.in = false
		sh.actions <- action{left: true}
	}
}

func (sh *share) hear() (err error) {
	if errs := <-sh.answer; len(errs) > 0 {
		err = errs[0]
	}
	sh.in = err == nil
	return err
}

// company are the shares of a transaction.
type company []*share

// tell answers all that wait for an answer.
func (c company) tell(err error) {
	var errs []error
	if err != nil {
		errs = []error{err}
	}
	for _, sh := range c {
		if !sh.next.left {
			sh.answer <- errs
		}
	}
}

// next hears what each does next, and returns those that produce.
func (c company) next() (producing company) {
	for _, sh := range c {
		if sh.next = <-sh.actions; sh.next.records != nil {
			producing = append(producing, sh)
		}
	}
	return producing
}

// incomplete reports whether a share was left out that the transaction has the offset of.
func (c company) incomplete() bool {
	return slices.ContainsFunc(c, func(sh *share) bool { return sh.next.left })
}

func (c company) records(yield func(*kgo.Record) bool) {
	for _, sh := range c {
		for r := range sh.next.records {
			sh.made = append(sh.made, r)
			if !yield(r) {
				return
			}
		}
	}
}

// blame tells each share what was said of its own records and topics, and the others that it was not
// about them.
func (c company) blame(errs []error) {
	records, listed := make(map[*kgo.Record]error), make(map[string]error)
	for _, err := range errs {
		if r, ok := errors.AsType[*producer.RecordError](err); ok {
			records[r.Record] = err
		} else if t, ok := errors.AsType[*producer.TopicError](err); ok {
			listed[t.Topic] = err
		}
	}
	for _, sh := range c {
		var own []error
		for _, r := range sh.made {
			if err := cmp.Or(records[r], listed[r.Topic]); err != nil {
				own = append(own, err)
			}
		}
		if len(own) == 0 {
			own = []error{errNotAlone}
		}
		sh.answer <- own
	}
}
