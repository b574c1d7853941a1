package producer

import (
	"context"
	"errors"
	"net"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/base/wait"
	"github.com/kafkafence/persistence/internal/kafka/connpool"
	"github.com/kafkafence/persistence/internal/kafka/wire"
)

// coordinatorRequestor sends the requests of one transactional ID to their coordinators, and repeats them as kgo would. It
// chooses the broker itself, because the pool must know it, and kgo's lookups could wait behind a stuck request.
type coordinatorRequestor struct {
	transactionalID string
	coordinators    *wire.Coordinators
	pool            *connpool.Pool
	user            *connpool.User
	retry           retryPolicy

	// offsetsBroker is the broker that has answered the last TxnOffsetCommit.
	offsetsBroker int32

	// unanswered counts the tries that got no response. Below transaction.version 2 such a request may still be in flight, and
	// take effect in a later transaction of the same producer epoch, even if its retry succeeded.
	unanswered atomic.Int64
}

// retryPolicy has the values of kgo's options for repeating a request.
type retryPolicy struct {
	retries int64
	backoff func(tries int) time.Duration
	timeout func(key int16) time.Duration // 0 for none
}

func (s *Clients) newRequestor(transactionalID string, p *pools) (*coordinatorRequestor, error) {
	cl, err := p.forOthers.FirstClient()
	if err != nil {
		return nil, err
	}

	r := &coordinatorRequestor{transactionalID: transactionalID, coordinators: s.Connections.coordinators, pool: &p.forOthers, user: &s.User}
	r.retry.retries = cl.OptValue(kgo.RequestRetries).(int64)
	r.retry.backoff = cl.OptValue(kgo.RetryBackoffFn).(func(int) time.Duration)
	r.retry.timeout = cl.OptValue(kgo.RetryTimeoutFn).(func(int16) time.Duration)
	return r, nil
}

// pause returns the time before the next try of a request, or false if there is none.
func (p retryPolicy) pause(key int16, tries int, elapsed time.Duration) (time.Duration, bool) {
	backoff := p.backoff(tries)
	timeout := p.timeout(key)
	isInTime := timeout == 0 || elapsed+backoff <= timeout
	return backoff, isInTime && int64(tries) <= p.retries
}

// Request implements kmsg.Requestor. It sends req to its coordinator, and retries within the limits of the
// user's kgo options. The request is never written to a connection after Request has returned.
func (r *coordinatorRequestor) Request(ctx context.Context, req kmsg.Request) (kmsg.Response, error) {
	began := time.Now()
	for tries := 1; ; tries++ {
		resp, err := r.try(ctx, req)
		if !isWorthRetrying(resp, err) {
			return resp, err
		}

		pause, mayRetry := r.retry.pause(req.Key(), tries, time.Since(began))
		if !mayRetry {
			return resp, err
		}
		if !wait.Sleep(ctx, pause) {
			return resp, withContextCause(ctx, err)
		}
	}
}

// withContextCause returns nil for nil, because the response then has the reason.
func withContextCause(ctx context.Context, err error) error {
	if err == nil || errors.Is(err, context.Cause(ctx)) {
		return err
	}
	return errdefs.WithCause(context.Cause(ctx), errdefs.Detach(err))
}

// try sends req once: a TxnOffsetCommit to the group's coordinator, and any other request to the transaction's.
// It counts a failed request that may still reach the broker in r.unanswered. If the broker fails or is not the
// coordinator, try drops it from the cache, so that the next attempt looks the coordinator up again.
func (r *coordinatorRequestor) try(ctx context.Context, req kmsg.Request) (kmsg.Response, error) {
	kind, name := wire.TransactionCoordinator, r.transactionalID
	if commit, ok := req.(*kmsg.TxnOffsetCommitRequest); ok {
		kind, name = wire.GroupCoordinator, commit.Group
	}

	broker, err := r.coordinators.Find(ctx, kind, name)
	if err != nil {
		return nil, err
	}
	conn, err := r.pool.Get(ctx, r.user, broker)
	if err != nil {
		return nil, err
	}
	defer conn.Release()

	failedWrites := conn.FailedWrites(req.Key())
	resp, err := conn.Request(ctx, req)

	mayArriveLater := conn.FailedWrites(req.Key()) > failedWrites || (err != nil && !isDialError(err))
	if mayArriveLater && req.Key() != kmsg.InitProducerID.Int16() { // that one only fences, which the producer notices
		r.unanswered.Add(1)
	}

	if err != nil {
		r.coordinators.ForgetBroker(broker)
		return nil, err
	}
	if lacksCoordinator(resp) {
		r.coordinators.Forget(kind, name, broker)
	}
	if kind == wire.GroupCoordinator {
		r.offsetsBroker = broker
	}
	return resp, nil
}

func isDialError(err error) bool {
	opErr, ok := errors.AsType[*net.OpError](err)
	return ok && opErr.Op == "dial"
}

// isWorthRetrying reports whether a try has failed because of its connection, or because the coordinator is not available there.
func isWorthRetrying(resp kmsg.Response, err error) bool {
	if err == nil {
		return lacksCoordinator(resp)
	}
	if _, hasCode := errors.AsType[*kerr.Error](err); hasCode {
		return kerr.IsRetriable(err)
	}
	return errdefs.IsTransient(err) && !errors.Is(err, connpool.ErrClosed)
}

// lacksCoordinator reports whether the broker has said that it cannot act as the coordinator now.
func lacksCoordinator(resp kmsg.Response) bool {
	var code int16
	switch resp := resp.(type) {
	case *kmsg.InitProducerIDResponse:
		code = resp.ErrorCode
	case *kmsg.AddOffsetsToTxnResponse:
		code = resp.ErrorCode
	case *kmsg.EndTxnResponse:
		code = resp.ErrorCode
	case *kmsg.AddPartitionsToTxnResponse:
		if len(resp.Topics) > 0 && len(resp.Topics[0].Partitions) > 0 {
			code = resp.Topics[0].Partitions[0].ErrorCode
		}
	case *kmsg.TxnOffsetCommitResponse:
		if len(resp.Topics) > 0 && len(resp.Topics[0].Partitions) > 0 {
			code = resp.Topics[0].Partitions[0].ErrorCode
		}
	}
	return errdefs.IsAny(kerr.ErrorForCode(code), kerr.NotCoordinator, kerr.CoordinatorNotAvailable, kerr.CoordinatorLoadInProgress)
}
