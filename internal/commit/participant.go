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

// participant is one partition's part of a shared transaction. Its group commit calls the methods, and
// the goroutine that runs the transaction answers each.
type participant struct {
	shared     *SharedCommitter
	session    *producerSession
	partition  int32
	bytes      int
	checkOwned func() error

	ctx     context.Context
	member  wire.Member
	offsets []wire.Commit // of each input
	actions chan action
	results chan []error
	inTxn   bool // a transaction waits for its next action

	// These are the other goroutine's.
	next     action
	produced []*kgo.Record
}

// action is what a share does next: with records it produces, and else it is ready for the end.
type action struct {
	records iter.Seq[*kgo.Record]
	abort   bool // it is not: the transaction cannot be committed
}

// newTxn makes a partition's next transaction a shared one.
func (s *SharedCommitter) newTxn(session *producerSession, partition int32, bytes int, checkOwned func() error) Txn {
	p := &participant{shared: s, session: session, partition: partition, bytes: bytes, checkOwned: checkOwned, actions: make(chan action, 1), results: make(chan []error, 1)}
	return Txn{CommitOffsets: p.commitOffsets, Produce: p.produce, End: p.end, Leave: p.leave}
}

func (p *participant) commitOffsets(ctx context.Context, m wire.Member, commits []wire.Commit) error {
	p.ctx, p.member, p.offsets = ctx, m, commits
	p.next, p.produced = action{}, nil
	s := p.shared
	s.mu.Lock()
	if s.mu.session != p.session {
		s.mu.Unlock()
		return errSessionEnded
	}
	s.mu.waiting = append(s.mu.waiting, p)
	s.wakeIfEnoughLocked()
	s.mu.Unlock()
	defer context.AfterFunc(ctx, p.withdraw)()
	return p.awaitResult()
}

// withdraw takes a share back that no transaction has taken yet.
func (p *participant) withdraw() {
	s := p.shared
	s.mu.Lock()
	defer s.mu.Unlock()
	if i := slices.Index(s.mu.waiting, p); i >= 0 {
		s.mu.waiting = slices.Delete(s.mu.waiting, i, i+1)
		p.results <- []error{context.Cause(p.ctx)}
	}
}

func (p *participant) produce(_ context.Context, records iter.Seq[*kgo.Record], _ bool) []error {
	p.actions <- action{records: records}
	errs := <-p.results
	p.inTxn = len(errs) == 0
	return errs
}

func (p *participant) end(context.Context) error {
	p.actions <- action{}
	err := p.awaitResult()
	p.inTxn = false
	return err
}

// leave keeps a transaction from being committed that waits for this share.
func (p *participant) leave() {
	if p.inTxn {
		p.inTxn = false
		p.actions <- action{abort: true}
	}
}

func (p *participant) awaitResult() (err error) {
	if errs := <-p.results; len(errs) > 0 {
		err = errs[0]
	}
	p.inTxn = err == nil
	return err
}

// participants are the shares of a transaction.
type participants []*participant

// reply answers all that wait for an answer.
func (ps participants) reply(err error) {
	var errs []error
	if err != nil {
		errs = []error{err}
	}
	for _, p := range ps {
		if !p.next.abort {
			p.results <- errs
		}
	}
}

// awaitActions hears what each does next, and returns those that produce.
func (ps participants) awaitActions() (producing participants) {
	for _, p := range ps {
		if p.next = <-p.actions; p.next.records != nil {
			producing = append(producing, p)
		}
	}
	return producing
}

// anyAborted reports whether a share was left out that the transaction has the offset of.
func (ps participants) anyAborted() bool {
	return slices.ContainsFunc(ps, func(p *participant) bool { return p.next.abort })
}

func (ps participants) records(yield func(*kgo.Record) bool) {
	for _, p := range ps {
		for r := range p.next.records {
			p.produced = append(p.produced, r)
			if !yield(r) {
				return
			}
		}
	}
}

// replyProduceErrors tells each share what was said of its own records and topics, and the others that it was not
// about them.
func (ps participants) replyProduceErrors(errs []error) {
	recordErrs, topicErrs := make(map[*kgo.Record]error), make(map[string]error)
	for _, err := range errs {
		if r, ok := errors.AsType[*producer.RecordError](err); ok {
			recordErrs[r.Record] = err
		} else if t, ok := errors.AsType[*producer.TopicError](err); ok {
			topicErrs[t.Topic] = err
		}
	}
	for _, p := range ps {
		var own []error
		for _, r := range p.produced {
			if err := cmp.Or(recordErrs[r], topicErrs[r.Topic]); err != nil {
				own = append(own, err)
			}
		}
		if len(own) == 0 {
			own = []error{errOtherParticipant}
		}
		p.results <- own
	}
}
