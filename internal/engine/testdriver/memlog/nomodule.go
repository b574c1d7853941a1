package memlog

import (
	"context"
	"errors"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/base/budget"
	"github.com/kafkafence/persistence/internal/base/failing"
	"github.com/kafkafence/persistence/internal/base/stall"
	"github.com/kafkafence/persistence/internal/base/txnsize"
	"github.com/kafkafence/persistence/internal/engine/partitionapi"
	"github.com/kafkafence/persistence/internal/kafka/placement"
	"github.com/kafkafence/persistence/internal/state/consumer"
	"github.com/kafkafence/persistence/internal/state/consumer/bounded"
	"github.com/kafkafence/persistence/internal/state/localcopy"
	"github.com/kafkafence/persistence/internal/state/ownerctx"
)

var _ partitionapi.Partition = (*Partition)(nil)

// noModule has the methods of partitionapi.Partition that need a module or a cluster.
type noModule struct{}

// Events come from Partition.Next, in the order in which they were produced.

func (noModule) Poll(context.Context) ([]*kgo.Record, error)          { return nil, errors.ErrUnsupported }
func (noModule) MergeBy(func(*kgo.Record) int64)                      {}
func (noModule) TieOrder() []string                                   { return nil }
func (noModule) Pace(int, func(string, time.Time) ownerctx.PollPause) {}
func (noModule) WakePoll()                                            {}
func (noModule) Bounded() (*bounded.Partition, bool)                  { return nil, false }

// Lookups find nothing, so the checks of links pass.

func (noModule) InputEnd(context.Context, string, bool) (int64, error) { return 0, nil }
func (noModule) NoteEnd(context.Context, string) (func() bool, error) {
	return func() bool { return true }, nil
}
func (noModule) NextEventOffset(_ int, from int64) int64   { return from }
func (noModule) FetchedEnd(int) int64                      { return 0 }
func (noModule) KnownLag() (int64, bool)                   { return 0, false }
func (noModule) AwaitPartitionCount(context.Context) error { return nil }
func (noModule) ReadBack(context.Context, string, int64, int64, func(*kgo.Record) bool) error {
	return nil
}
func (noModule) ReadFrom(context.Context, string, int64, func(*kgo.Record) bool) error { return nil }
func (noModule) Retry(ctx context.Context, _ string, try func(context.Context) error) error {
	return try(ctx)
}
func (noModule) FindRecord(context.Context, string, int32, func(*kgo.Record) bool) (bool, error) {
	return false, nil
}

// No commit names an owner or a format.

func (noModule) HasEarlierCommit() bool { return false }
func (noModule) EnableCollections()     {}

// There is no local store, group or health report.

func (noModule) HasStore() bool { return false }
func (noModule) OpenCopy(context.Context) (*localcopy.Lease, error) {
	return nil, errors.ErrUnsupported
}
func (noModule) Placement() *placement.Locator                       { return nil }
func (noModule) Client() *kgo.Client                                 { return nil }
func (noModule) OpenAccount() *budget.Account                        { return nil }
func (noModule) TransactionSize() *txnsize.Limit                     { return nil }
func (noModule) OpenLoan() *budget.Loan                              { return nil }
func (noModule) JoinRound(now time.Time) time.Time                   { return now }
func (noModule) HasTransactionInterval() bool                        { return false }
func (noModule) IsEnding() bool                                      { return false }
func (noModule) Assigned() int                                       { return 1 }
func (noModule) Watch(func() (time.Time, string), func(time.Time))   {}
func (noModule) ReportWaits(func() stall.Flow)                       {}
func (noModule) ReportEventTime(func() *persistence.EventTimeHealth) {}
func (noModule) ReportTimerWait(string)                              {}
func (noModule) ReportBacklog(ownerctx.Backlog)                      {}
func (noModule) SentUntil() int64                                    { return 0 }
func (noModule) IsDrained() bool                                     { return false }
func (noModule) PastUntil() time.Time                                { return time.Time{} }
func (noModule) HandlerAllowance() time.Duration                     { return 0 }
func (noModule) Failing() *failing.Tracker                           { return nil }
func (noModule) CheckSession() error                                 { return nil }
func (noModule) Keys() *placement.Keys                               { return nil }
func (noModule) Meter() *consumer.Meter                              { return nil }
