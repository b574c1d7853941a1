package commit

import (
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"strconv"
	"testing"
	"testing/synctest"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/base/wait"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/cursor"
	"github.com/kafkafence/persistence/internal/kafka/producer"
	"github.com/kafkafence/persistence/internal/kafka/wire"
)

func TestSingleWriteCommitsImmediately(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newFixture(t)
		for i := range 3 {
			start := time.Now()
			require.NoError(t, r.write("k"+strconv.Itoa(i)))
			require.Zero(t, time.Since(start), "no time passes between a write and its commit")
			time.Sleep(time.Hour)
		}
		require.Equal(t, [][]string{{"k0"}, {"k1"}, {"k2"}}, r.batches())
		require.Equal(t, []string{"offset", "produce", "end"}, r.calls()[:3], "the fence comes before any record")
	})
}

func TestWritesQueuedDuringATransactionShareTheNext(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newFixture(t)
		open := r.gate(t)
		var want []string
		var waiting []*pendingWrite
		for i := range 10 {
			k := "k" + strconv.Itoa(i)
			want = append(want, k)
			waiting = append(waiting, r.start(context.Background(), -1, k))
		}
		open()
		for _, o := range waiting {
			require.NoError(t, <-o.err)
		}
		require.Equal(t, [][]string{{"gate"}, want}, r.batches(), "one transaction, in arrival order")
	})
}

func TestTransactionsRespectSizeLimits(t *testing.T) {
	for _, c := range []struct {
		name   string
		tweak  func(*GroupCommit)
		writes []int // records per write
		want   []int // records per transaction
	}{
		{"writes, up to the limit", func(g *GroupCommit) { g.MaxRecords = 4 }, []int{1, 1, 1, 1, 1, 1}, []int{4, 2}},
		{"a write that does not fit waits for the next", func(g *GroupCommit) { g.MaxRecords = 4 }, []int{3, 2, 1}, []int{3, 3}},
		{"a write over the record limit gets its own transaction", func(g *GroupCommit) { g.MaxRecords = 4 }, []int{1, 9, 1}, []int{1, 9, 1}},
		{"one at a time", func(g *GroupCommit) { g.MaxRecords = 1 }, []int{1, 1, 2}, []int{1, 1, 2}},
		{"bytes, up to the limit", func(g *GroupCommit) { g.MaxBytes = 3*ownHeaders + 50 }, []int{1, 1, 1, 1}, []int{3, 1}},
		{"a write over the byte limit gets its own transaction", func(g *GroupCommit) { g.MaxBytes = 3*ownHeaders + 50 }, []int{1, 7, 1, 1}, []int{1, 7, 2}},
	} {
		t.Run(c.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				r := newFixture(t, c.tweak)
				open := r.gate(t)
				var waiting []*pendingWrite
				for i, n := range c.writes {
					var keys []string
					for j := range n {
						keys = append(keys, fmt.Sprintf("%d-%d", i, j))
					}
					waiting = append(waiting, r.start(context.Background(), -1, keys...))
				}
				for i := range int64(1000) {
					require.NoError(t, r.Advance(input(i)), "advances do not count")
				}
				open()
				for _, o := range waiting {
					require.NoError(t, <-o.err)
				}
				var got []int
				for _, b := range r.batches()[1:] {
					got = append(got, len(b))
				}
				require.Equal(t, c.want, got)
				require.EqualValues(t, 1000, r.commits()[1].pos.Offset, "the next transaction carries the advance")
			})
		})
	}
}

func TestTheCommittedOffsetNeverLeadsTheWritesItCovers(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newFixture(t, func(g *GroupCommit) { g.MaxRecords = 1 })
		open := r.gate(t)
		require.NoError(t, r.Advance(input(4)))
		a := r.start(context.Background(), -1, "a")
		b := r.start(context.Background(), 50, "b")
		c := r.start(context.Background(), 30, "c")
		open()
		for _, o := range []*pendingWrite{a, b, c} {
			require.NoError(t, <-o.err)
		}
		var got []int64
		for _, tx := range r.commits() {
			got = append(got, tx.pos.Offset)
		}
		require.Equal(t, []int64{0, 5, 51, 51}, got, "an Advance commits with the next transaction, a Through with its own write, and the offset never decreases")
		require.EqualValues(t, 7, r.commits()[2].pos.Epoch, "the record's leader epoch is committed too")
		require.EqualValues(t, -1, r.commits()[0].pos.Epoch)
		require.False(t, r.tracker.Dirty())
	})
}

func TestThroughOfAFailedWriteIsNotCommitted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newFixture(t)
		r.onOffset = func(_ context.Context, n int, _ wire.Member) error {
			if n == 0 {
				return kerr.GroupAuthorizationFailed
			}
			return nil
		}
		requireNotCommitted(t, r.put(context.Background(), 90, "a"))
		require.NoError(t, r.write("b"))
		require.Zero(t, r.commits()[0].pos.Offset)
	})
}

func TestTheGenerationIsReadLiveForEachTransaction(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newFixture(t)
		for generation := int32(1); generation < 5; generation++ {
			r.setMember("member-"+strconv.Itoa(int(generation)), generation)
			require.NoError(t, r.write("k"))
		}
		for i, m := range r.fakeBroker.mu.offsets {
			require.EqualValues(t, i+1, m.Generation)
			require.Equal(t, "member-"+strconv.Itoa(i+1), m.ID)
		}
		require.EqualValues(t, 4, r.transactions()[3].Generation)
	})
}

func TestAnUnknownGenerationIsRefusedBeforeAnythingIsSent(t *testing.T) {
	for _, c := range []struct {
		id         string
		generation int32
	}{{"", 5}, {"member", 0}, {"member", -1}, {"", -1}} {
		t.Run(fmt.Sprintf("%q at %d", c.id, c.generation), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				r := newFixture(t)
				r.setMember(c.id, c.generation)
				start := time.Now()
				err := r.write("k")
				require.ErrorIs(t, err, errdefs.ErrNotJoined)
				requireNotCommitted(t, err)
				require.Zero(t, time.Since(start))
				require.Empty(t, r.calls(), "nothing is begun or sent")
				require.Empty(t, r.fatals())
				r.setMember("member", 6)
				require.NoError(t, r.write("k"), "the ownership continues")
			})
		})
	}
}

// A revocation between the two reads must be detected, because the member's next generation would pass the
// coordinator's check.
func TestTheGenerationIsReadBeforeTheHandleIsChecked(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newFixture(t)
		r.onMember = func(int) { r.kill(errdefs.ErrRevoked) }
		err := r.write("k")
		require.ErrorIs(t, err, errdefs.ErrRevoked)
		require.Empty(t, r.calls())
	})
	// The same holds for each read during the wait for a new generation.
	for nth := 1; nth < 6; nth++ {
		t.Run(fmt.Sprintf("read %d", nth), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				r := newFixture(t)
				r.onOffset = func(_ context.Context, _ int, m wire.Member) error {
					if m.Generation == 1 {
						return kerr.IllegalGeneration
					}
					t.Errorf("sent under generation %d although the handle had closed", m.Generation)
					return nil
				}
				r.onMember = func(n int) {
					if n >= nth {
						r.kill(errdefs.ErrRevoked)
					}
					if n > 0 && n >= nth-1 {
						r.setMember("member", 2)
					}
				}
				err := r.write("k")
				require.ErrorIs(t, err, errdefs.ErrRevoked)
				require.Empty(t, r.committed())
			})
		})
	}
}

func TestRejectedGenerationIsRetriedInTheSameTransaction(t *testing.T) {
	for _, rejection := range membershipErrors {
		t.Run(rejection.Message, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				r := newFixture(t)
				// Two rebalances in a row.
				r.onOffset = func(_ context.Context, _ int, m wire.Member) error {
					if m.Generation < 5 {
						go func() {
							time.Sleep(100 * time.Millisecond)
							r.setMember("member", m.Generation+2)
						}()
						return rejection
					}
					return nil
				}
				require.NoError(t, r.write("k"))
				require.Equal(t, []string{"offset", "offset", "offset", "produce", "end"}, r.calls())
				require.Equal(t, []string{"k"}, r.committed())
				require.EqualValues(t, 5, r.commits()[0].member.Generation)

				require.Len(t, r.survived(), 1)
				s := r.survived()[0]
				require.EqualValues(t, 5, s.Current)
				require.Equal(t, "in", s.Topic)
				require.ErrorIs(t, s.Err, rejection)
				require.InDelta(t, 100*time.Millisecond, s.Waited, float64(20*time.Millisecond))
				require.EqualValues(t, 5, r.transactions()[0].Generation)
				require.Equal(t, 1, r.transactions()[0].Attempts)
				require.Empty(t, r.fenced())
				require.Empty(t, r.fatals())
			})
		})
	}
}

func TestAGenerationThatStaysRefusedEndsTheOwnership(t *testing.T) {
	for _, rejection := range membershipErrors {
		t.Run(rejection.Message, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				r := newFixture(t)
				r.onOffset = func(context.Context, int, wire.Member) error { return rejection }
				start := time.Now()
				first := r.start(context.Background(), -1, "a")
				var queued []*pendingWrite
				for i := range 5 {
					queued = append(queued, r.start(context.Background(), 10, "q"+strconv.Itoa(i)))
				}
				err := <-first.err
				require.Equal(t, testFenceWait, time.Since(start), "the write waits for exactly FenceWait")
				require.ErrorIs(t, err, errdefs.ErrFenced)
				require.ErrorIs(t, err, rejection)
				requireNotCommitted(t, err)
				for _, o := range queued {
					err := <-o.err
					require.ErrorIs(t, err, errdefs.ErrFenced)
					requireNotCommitted(t, err)
				}
				synctest.Wait()
				require.Len(t, r.fatals(), 1)
				require.ErrorIs(t, r.fatals()[0], errdefs.ErrFenced)
				require.Len(t, r.fenced(), 1)
				require.EqualValues(t, 1, r.fenced()[0].Refused)
				require.EqualValues(t, 1, r.fenced()[0].Current)
				require.Empty(t, r.survived())
				require.Equal(t, []string{"offset"}, r.calls(), "nothing is produced and the epoch is left alone")
				require.ErrorIs(t, r.write("later"), errdefs.ErrFenced)
			})
		})
	}
}

func TestWaitForANewGenerationEndsWithTheHandlesReason(t *testing.T) {
	for _, reason := range []error{errdefs.ErrRevoked, errdefs.ErrLost, errdefs.ErrClosed} {
		t.Run(reason.Error(), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				r := newFixture(t)
				r.onOffset = func(context.Context, int, wire.Member) error { return kerr.IllegalGeneration }
				first := r.start(context.Background(), -1, "a")
				queued := r.start(context.Background(), -1, "b")
				time.Sleep(testFenceWait / 2)
				r.kill(reason)
				for _, o := range []*pendingWrite{first, queued} {
					err := <-o.err
					require.ErrorIs(t, err, reason)
					require.NotErrorIs(t, err, errdefs.ErrFenced)
					requireNotCommitted(t, err)
				}
				require.Empty(t, r.fatals())
				require.Zero(t, r.count("produce"))
			})
		})
	}
}

// A batch that times out while it waits for a new generation fails with a timeout. The handle is still open, and
// no other owner is known.
func TestWriteTimesOutWhileWaitingForANewGeneration(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newFixture(t, func(g *GroupCommit) { g.Timeout = testFenceWait / 2 })
		start := time.Now()
		r.onOffset = func(context.Context, int, wire.Member) error {
			if time.Since(start) < r.commit.Timeout {
				return kerr.IllegalGeneration
			}
			return nil
		}
		err := r.write("a")
		requireNotCommitted(t, err)
		require.NotErrorIs(t, err, errdefs.ErrClosed)
		require.NotErrorIs(t, err, errdefs.ErrFenced)
		require.ErrorIs(t, err, kerr.IllegalGeneration)
		require.ErrorContains(t, err, "TransactionTimeout")
		require.Empty(t, r.fatals())
		r.setMember("member", 2)
		require.NoError(t, r.write("b"))
	})
}

// A write fails unless the coordinator accepts its offset, whatever the error code.
func TestNoErrorOfTheOffsetCommitIsSuccess(t *testing.T) {
	for code := int16(-1); code < 140; code++ {
		err := kerr.ErrorForCode(code)
		if err == nil {
			continue
		}
		synctest.Test(t, func(t *testing.T) {
			r := newFixture(t)
			r.onOffset = func(context.Context, int, wire.Member) error { return err }
			got := r.put(context.Background(), 5, "k")
			requireNotCommitted(t, got)
			require.ErrorIs(t, got, err, "code %d", code)
			require.Empty(t, r.committed())
			require.Zero(t, r.count("produce"), "code %d", code)
			require.EqualValues(t, 0, r.tracker.Committable().Offset)
		})
	}
}

func TestABatchIsNeverCommittedInPart(t *testing.T) {
	const n = 5
	for name, fail := range map[string][]error{
		"too large":        {kerr.MessageTooLarge},
		"not enough":       {kerr.NotEnoughReplicas},
		"abortable":        {kerr.TransactionAbortable},
		"fenced":           {kerr.ProducerFenced},
		"sequence":         {kerr.OutOfOrderSequenceNumber},
		"timed out":        {kgo.ErrRecordTimeout},
		"cancelled":        {context.Canceled},
		"unknown":          {errors.New("?")},
		"several":          {kerr.NotLeaderForPartition, kerr.MessageTooLarge, errors.New("?")},
		"the last matters": {kerr.NotLeaderForPartition, kerr.InvalidRecord},
	} {
		for k := range n {
			t.Run(fmt.Sprintf("%s, record %d", name, k), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					r := newFixture(t)
					open := r.gate(t)
					var want []string
					var waiting []*pendingWrite
					for i := range n {
						key := "k" + strconv.Itoa(i)
						want = append(want, key)
						waiting = append(waiting, r.start(context.Background(), int64(i), key))
					}
					r.onProduce = func(_ context.Context, n int, records []*kgo.Record) []error {
						if n != 1 {
							return nil
						}
						require.Equal(t, "k"+strconv.Itoa(k), string(records[k].Key))
						return fail
					}
					open()
					for _, o := range waiting {
						require.NoError(t, <-o.err, "the retry succeeds")
					}
					// fakeBroker fails the test if a partial batch is committed.
					require.Equal(t, append([]string{"gate"}, want...), r.committed())
					require.Equal(t, 1, r.count("renew"))
				})
			})
		}
	}
}

func TestAProducerIsReplacedAfterAnyFailureBeforeTheNextTransaction(t *testing.T) {
	for name, c := range map[string]struct {
		script func(*fixture)
		calls  []string
	}{
		"offset": {
			func(r *fixture) {
				r.onOffset = func(_ context.Context, n int, _ wire.Member) error { return first(n, kerr.CoordinatorNotAvailable) }
			},
			[]string{"offset", "renew", "last", "offset", "produce", "end"},
		},
		"produce": {
			func(r *fixture) {
				r.onProduce = func(_ context.Context, n int, _ []*kgo.Record) []error {
					if n == 0 {
						return []error{kerr.NotEnoughReplicas}
					}
					return nil
				}
			},
			[]string{"offset", "produce", "renew", "last", "offset", "produce", "end"},
		},
		"end": {
			func(r *fixture) {
				r.onEnd = func(_ context.Context, n int) (bool, error) { return n > 0, first(n, kerr.CoordinatorNotAvailable) }
			},
			[]string{"offset", "produce", "end", "last", "renew", "last", "last", "offset", "produce", "end"},
		},
		"replacing it": {
			func(r *fixture) {
				r.onOffset = func(_ context.Context, n int, _ wire.Member) error { return first(n, kerr.CoordinatorNotAvailable) }
				r.onRenew = func(_ context.Context, n int) error { return first(n, kerr.ConcurrentTransactions) }
			},
			[]string{"offset", "renew", "renew", "last", "offset", "produce", "end"},
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				r := newFixture(t)
				c.script(r)
				require.NoError(t, r.write("k"))
				require.Equal(t, c.calls, r.calls())
				require.Equal(t, []string{"k"}, r.committed())
			})
		})
	}
}

func first(n int, err error) error {
	if n == 0 {
		return err
	}
	return nil
}

// After a permanent failure, the producer is replaced even without a further write, so no transaction stays
// open.
func TestAFailedWriteLeavesNothingOpen(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newFixture(t)
		r.onProduce = func(context.Context, int, []*kgo.Record) []error {
			return []error{&producer.TopicError{Topic: "state", Err: kerr.TopicAuthorizationFailed}}
		}
		requireNotCommitted(t, r.write("k"))
		synctest.Wait()
		require.Equal(t, []string{"offset", "produce", "renew"}, r.calls())
		require.Nil(t, r.fakeBroker.mu.txn)
		require.ErrorIs(t, r.fakeBroker.mu.renewReasons[0], kerr.TopicAuthorizationFailed, "the reason for the replacement")
	})
}

func TestLostEndTxnResponseIsResolved(t *testing.T) {
	for _, c := range []struct {
		name      string
		didCommit bool
		err       error
		sends     int
	}{
		{"committed, timeout", true, context.DeadlineExceeded, 1},
		{"committed, producer fenced", true, kerr.ProducerFenced, 1},
		{"committed, unknown error", true, kerr.UnknownServerError, 1},
		{"not committed, timeout", false, context.DeadlineExceeded, 2},
		{"not committed, producer fenced", false, kerr.InvalidProducerEpoch, 2},
		{"not committed, invalid state", false, kerr.InvalidTxnState, 2},
	} {
		t.Run(c.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				r := newFixture(t)
				require.NoError(t, r.put(context.Background(), 3, "before"))
				r.onEnd = func(_ context.Context, n int) (bool, error) {
					if n == 1 {
						return c.didCommit, c.err
					}
					return true, nil
				}
				// Resolving the outcome may take several attempts.
				r.onRenew = func(_ context.Context, n int) error { return first(n, kerr.ConcurrentTransactions) }
				r.onLast = func(_ context.Context, n int) error { return first(n, kerr.NotCoordinator) }
				require.NoError(t, r.put(context.Background(), 8, "k"))
				require.Equal(t, []string{"before", "k"}, r.committed(), "once")
				require.Equal(t, c.sends, r.fakeBroker.mu.produced["k"])
				require.EqualValues(t, 9, r.tracker.Committable().Offset)
				require.False(t, r.tracker.Dirty())
				require.NoError(t, r.write("after"))
				require.Len(t, r.committed(), 3)
				require.Empty(t, r.fatals())
			})
		})
	}
}

func TestUnresolvedOutcomeIsReportedAsUnknown(t *testing.T) {
	for name, script := range map[string]func(*fixture){
		"the handle closes at the end": func(r *fixture) { r.kill(errdefs.ErrRevoked) },
		"the handle closes while the commit is looked up": func(r *fixture) {
			r.onLast = func(context.Context, int) error { r.kill(errdefs.ErrRevoked); return context.Canceled }
		},
		"the next owner has committed": func(r *fixture) {
			r.onLast = func(context.Context, int) error { r.abort(); r.foreignCommit(); return nil }
		},
		"the next owner has committed, and the handle closes": func(r *fixture) {
			r.onLast = func(context.Context, int) error { r.abort(); r.foreignCommit(); r.kill(errdefs.ErrRevoked); return nil }
		},
	} {
		for _, didCommit := range []bool{true, false} {
			t.Run(fmt.Sprintf("%s, committed: %v", name, didCommit), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					r := newFixture(t)
					r.onEnd = func(context.Context, int) (bool, error) { script(r); return didCommit, context.DeadlineExceeded }
					err := r.write("k")
					require.ErrorIs(t, err, errdefs.ErrUnknownOutcome)
					require.ErrorIs(t, err, context.DeadlineExceeded, "the cause is not lost")
					require.ErrorContains(t, err, "may have committed")
				})
			})
		}
	}
	for name, script := range map[string]func(*fixture){
		"while the producer is replaced": func(r *fixture) {
			r.onRenew = func(context.Context, int) error { r.kill(errdefs.ErrRevoked); return context.Canceled }
		},
		"just after the producer was replaced": func(r *fixture) {
			r.onRenew = func(context.Context, int) error { r.kill(errdefs.ErrRevoked); return nil }
		},
		"while the commit is looked up": func(r *fixture) {
			r.onLast = func(context.Context, int) error { r.kill(errdefs.ErrRevoked); return nil }
		},
	} {
		t.Run("it is pending, and the handle closes "+name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				r := newFixture(t)
				script(r)
				r.onEnd = func(context.Context, int) (bool, error) { return false, context.DeadlineExceeded }
				err := r.write("k")
				require.ErrorIs(t, err, errdefs.ErrUnknownOutcome)
				require.ErrorIs(t, err, errdefs.ErrRevoked)
				require.Equal(t, 1, r.fakeBroker.mu.produced["k"])
				if r.onRenew == nil {
					require.Zero(t, r.count("renew"), "an ended ownership does not bump the epoch")
				}
			})
		})
	}
}

// The member is paused right after it sends EndTxn. When it resumes, the next owner has taken over, but the
// handle is still open. That owner may have overwritten the commit metadata. In either case, the error must
// claim only what is known, and no retry may commit.
func TestAnOutcomeThatANewOwnerMayHaveOverwritten(t *testing.T) {
	for name, after := range map[string]func(*fixture){
		"the generation is rejected": func(*fixture) {},
		"the partition is lost":      func(r *fixture) { time.AfterFunc(testFenceWait/2, func() { r.kill(errdefs.ErrLost) }) },
		"the write times out":        func(r *fixture) { r.commit.Timeout = testFenceWait / 2 },
	} {
		for _, didCommit := range []bool{true, false} {
			for _, overwritten := range []bool{true, false} {
				t.Run(fmt.Sprintf("%s, committed: %v, overwritten: %v", name, didCommit, overwritten), func(t *testing.T) {
					synctest.Test(t, func(t *testing.T) {
						r := newFixture(t)
						require.NoError(t, r.write("before"))
						refuse := func(context.Context, int, wire.Member) error { return kerr.IllegalGeneration }
						r.onEnd = func(context.Context, int) (bool, error) { return didCommit, kerr.ProducerFenced }
						r.onLast = func(context.Context, int) error {
							r.abort()
							if overwritten {
								r.foreignCommit()
							}
							r.onOffset = refuse
							return nil
						}
						after(r)
						err := r.write("k")
						switch {
						case overwritten:
							require.ErrorIs(t, err, errdefs.ErrUnknownOutcome)
						case didCommit:
							require.NoError(t, err)
						default:
							requireNotCommitted(t, err)
						}
						require.Equal(t, 1, r.fakeBroker.mu.produced["k"])
						if overwritten {
							require.Zero(t, r.count("renew"), "the next owner's producer is left alone")
						}
					})
				})
			}
		}
	}
}

// If a later commit has overwritten the metadata, the log shows whether the transaction committed.
func TestOutcomeIsReadFromTheLogIfTheMetadataWasOverwritten(t *testing.T) {
	for name, c := range map[string]struct {
		statuses []cursor.TxnStatus // the results of successive lookups; the last one repeats
		fails    int                // lookups that fail first
		written  bool
		unknown  bool
	}{
		"committed":              {statuses: []cursor.TxnStatus{cursor.Committed}, written: true},
		"open at first":          {statuses: []cursor.TxnStatus{cursor.Open, cursor.Open, cursor.Committed}, written: true},
		"the lookup fails first": {statuses: []cursor.TxnStatus{cursor.Committed}, fails: 2, written: true},
		"aborted":                {statuses: []cursor.TxnStatus{cursor.Aborted}},
		"compacted away":         {statuses: []cursor.TxnStatus{cursor.Gone}, unknown: true},
		"open until the timeout": {statuses: []cursor.TxnStatus{cursor.Open}, unknown: true},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				r := newFixture(t)
				refuse := func(context.Context, int, wire.Member) error { return kerr.IllegalGeneration }
				r.onEnd = func(context.Context, int) (bool, error) { return c.written, io.ErrUnexpectedEOF }
				r.onLast = func(context.Context, int) error {
					r.abort()
					r.foreignCommit()
					r.onOffset = refuse
					return nil
				}
				lookups := 0
				r.onTxnStatus = func(_ context.Context, rec *kgo.Record) (cursor.TxnStatus, error) {
					require.Equal(t, "k", string(rec.Key), "a record of the unresolved transaction")
					lookups++
					if lookups <= c.fails {
						return cursor.Open, io.ErrUnexpectedEOF
					}
					return c.statuses[min(lookups-c.fails, len(c.statuses))-1], nil
				}
				err := r.write("k")
				switch {
				case c.written:
					require.NoError(t, err)
				case c.unknown:
					require.ErrorIs(t, err, errdefs.ErrUnknownOutcome)
				default:
					requireNotCommitted(t, err)
					require.ErrorIs(t, err, errdefs.ErrFenced, "the retry is fenced")
				}
				require.Equal(t, 1, r.fakeBroker.mu.produced["k"])
			})
		})
	}
}

// After a fence, a pending offset belongs to the producer that now has the epoch. Its transaction is awaited,
// not aborted.
func TestFencedProducerDoesNotAbortItsSuccessorsTransaction(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newFixture(t)
		r.onEnd = func(context.Context, int) (bool, error) { return true, kerr.ProducerFenced }
		r.onLast = func(_ context.Context, n int) error {
			if n < 5 {
				return kerr.UnstableOffsetCommit
			}
			r.foreignCommit()
			return nil
		}
		require.ErrorIs(t, r.write("k"), errdefs.ErrUnknownOutcome)
		require.Equal(t, 6, r.count("last"))
		require.Zero(t, r.count("renew"))
	})
}

// A process that was paused until a batch timed out may have lost the partition without knowing it. The write
// must then return ErrFenced, and not a failure that ends the service.
func TestTimedOutBatchChecksOwnership(t *testing.T) {
	for name, c := range map[string]struct{ answer, want error }{
		"another owner":     {kerr.UnknownMemberID, errdefs.ErrFenced},
		"still this member": {nil, context.DeadlineExceeded},
		"no response":       {context.DeadlineExceeded, context.DeadlineExceeded},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				r := newFixture(t)
				r.onOffset = func(ctx context.Context, n int, _ wire.Member) error {
					if n > 0 {
						return c.answer
					}
					<-ctx.Done()
					return ctx.Err()
				}
				err := r.write("k")
				require.ErrorIs(t, err, c.want)
				require.NotErrorIs(t, err, errdefs.ErrUnknownOutcome)
				require.Equal(t, errors.Is(c.want, errdefs.ErrFenced), len(r.fatals()) > 0)
			})
		})
	}
}

// A handler may return ErrFenced immediately. If its ownership had not ended yet, that would count as a handler
// failure and end the service.
func TestOwnershipEndsBeforeWritesReturnErrFenced(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newFixture(t, func(g *GroupCommit) {
			end := g.EndOwnership
			g.EndOwnership = func(err error) { synctest.Wait(); end(err) } // let all other goroutines run first
		})
		r.onOffset = func(context.Context, int, wire.Member) error { return kerr.UnknownMemberID }
		require.ErrorIs(t, r.write("k"), errdefs.ErrFenced)
		require.ErrorIs(t, r.open(), errdefs.ErrFenced)
	})
}

// A new producer has no open transaction, so an offset that is still pending belongs to another producer. It is
// awaited with backoff, because replacing the producer again would not end it.
func TestProducerIsReplacedOnceToResolveAnOutcome(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newFixture(t)
		start := time.Now()
		r.onEnd = func(_ context.Context, n int) (bool, error) { return n > 0, first(n, context.DeadlineExceeded) }
		r.onLast = func(context.Context, int) error {
			if time.Since(start) < time.Second {
				return kerr.UnstableOffsetCommit
			}
			return nil
		}
		require.NoError(t, r.write("k"))
		require.Equal(t, []string{"k"}, r.committed())
		require.Equal(t, 1, r.count("renew"))
		require.Less(t, r.count("last"), 20)
	})
}

// Unchanged metadata proves that nothing committed if the ownership was never interrupted, which the retry's
// accepted offset commit shows.
func TestAnOutcomeIsKnownWhenTheOwnershipIsUnbroken(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newFixture(t)
		r.onEnd = func(_ context.Context, n int) (bool, error) { return n > 0, first(n, context.DeadlineExceeded) }
		r.onOffset = func(_ context.Context, n int, m wire.Member) error {
			if n == 1 { // a rebalance during the retry does not move the partition
				r.setMember("member", 2)
				return kerr.IllegalGeneration
			}
			return nil
		}
		require.NoError(t, r.write("k"))
		require.Equal(t, []string{"k"}, r.committed())
		require.Len(t, r.survived(), 1)
	})
}

// A write whose generation was first rejected is traced as a survived fence, even if its outcome had to be
// resolved.
func TestSurvivedFenceIsTracedAfterResolvingTheOutcome(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newFixture(t)
		r.onOffset = func(_ context.Context, n int, _ wire.Member) error {
			if n == 0 {
				r.setMember("member", 2)
				return kerr.IllegalGeneration
			}
			return nil
		}
		r.onEnd = func(context.Context, int) (bool, error) { return true, context.DeadlineExceeded }
		require.NoError(t, r.write("k"))
		require.Len(t, r.survived(), 1)
	})
}

func TestRefusedRecordFailsOnlyItsOwnWrite(t *testing.T) {
	refuse := func(code error, badKeys ...string) func(context.Context, int, []*kgo.Record) []error {
		return func(_ context.Context, _ int, records []*kgo.Record) []error {
			var errs []error
			for _, r := range records {
				if slices.Contains(badKeys, string(r.Key)) {
					// The others of its batch fail with it.
					errs = append(errs, kerr.OperationNotAttempted, &producer.RecordError{Record: r, Err: code})
				}
			}
			return errs
		}
	}
	for n := 1; n < 8; n++ {
		for bad := range n {
			t.Run(fmt.Sprintf("%d of %d", bad, n), func(t *testing.T) {
				synctest.Test(t, func(t *testing.T) {
					r := newFixture(t)
					open := r.gate(t)
					r.onProduce = refuse(kerr.MessageTooLarge, "k"+strconv.Itoa(bad))
					want := []string{"gate"}
					var waiting []*pendingWrite
					for i := range n {
						key := "k" + strconv.Itoa(i)
						through := int64(i)
						if i == bad {
							through = 1000
						} else {
							want = append(want, key)
						}
						waiting = append(waiting, r.start(context.Background(), through, key))
					}
					open()
					for i, o := range waiting {
						err := <-o.err
						if i != bad {
							require.NoError(t, err)
							continue
						}
						require.ErrorIs(t, err, errdefs.ErrRecordTooLarge)
						require.ErrorIs(t, err, kerr.MessageTooLarge)
						requireNotCommitted(t, err)
					}
					require.Equal(t, want, r.committed(), "in order")
					for _, tx := range r.commits() {
						require.Less(t, tx.pos.Offset, int64(1000), "the offset does not pass the refused write")
					}
					require.NoError(t, r.write("later"), "the ownership continues")
				})
			})
		}
	}
	t.Run("several", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			r := newFixture(t)
			open := r.gate(t)
			r.onProduce = refuse(kerr.InvalidRecord, "k1", "k2", "k5")
			var waiting []*pendingWrite
			for i := range 7 {
				waiting = append(waiting, r.start(context.Background(), -1, "k"+strconv.Itoa(i)))
			}
			open()
			for i, o := range waiting {
				if err := <-o.err; i == 1 || i == 2 || i == 5 {
					require.ErrorIs(t, err, kerr.InvalidRecord)
					require.NotErrorIs(t, err, errdefs.ErrRecordTooLarge)
				} else {
					require.NoError(t, err)
				}
			}
			require.Equal(t, []string{"gate", "k0", "k3", "k4", "k6"}, r.committed())
		})
	})
	t.Run("within one Apply", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			r := newFixture(t)
			r.onProduce = refuse(kerr.MessageTooLarge, "b")
			require.ErrorIs(t, r.write("a", "b", "c"), errdefs.ErrRecordTooLarge)
			require.Empty(t, r.committed(), "a batch is not split")
		})
	})
}

func TestRepeatedProducerFencingIsAConflict(t *testing.T) {
	fence := func(_ context.Context, n int, _ []*kgo.Record) []error { return []error{kerr.ProducerFenced} }
	t.Run("within one write", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			r := newFixture(t)
			r.onProduce = fence
			began := time.Now()
			first := r.start(context.Background(), -1, "k")
			err := <-first.err
			require.ErrorIs(t, err, errdefs.ErrProducerConflict)
			require.ErrorIs(t, err, kerr.ProducerFenced)
			requireNotCommitted(t, err)
			require.InDelta(t, minUnconfirmedConflict, time.Since(began), float64(time.Second), "the retries stop")
			synctest.Wait()
			require.Len(t, r.fatals(), 1)
			require.ErrorIs(t, r.fatals()[0], errdefs.ErrProducerConflict)
		})
	})
	t.Run("over several writes", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			r := newFixture(t)
			r.onProduce = func(ctx context.Context, n int, rs []*kgo.Record) []error {
				if n%2 == 0 {
					return []error{kerr.InvalidProducerEpoch}
				}
				return nil
			}
			for range maxProducerFences - 1 {
				require.NoError(t, r.write("k"))
				time.Sleep(producerFenceWindow - time.Second)
			}
			require.ErrorIs(t, r.write("k"), errdefs.ErrProducerConflict)
		})
	})
	t.Run("at the end", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			r := newFixture(t)
			r.onEnd = func(context.Context, int) (bool, error) { return false, kerr.ProducerFenced }
			err := r.write("k")
			require.ErrorIs(t, err, errdefs.ErrProducerConflict)
			require.GreaterOrEqual(t, r.count("end"), maxProducerFences)
		})
	})
	t.Run("not in a short contest with a stale owner", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			r := newFixture(t)
			r.onProduce = func(ctx context.Context, n int, rs []*kgo.Record) []error {
				if n < 2*maxProducerFences {
					return []error{kerr.ProducerFenced}
				}
				return nil
			}
			require.NoError(t, r.write("k"))
		})
	})
	t.Run("not if the generation changes", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			r := newFixture(t)
			r.onProduce = func(ctx context.Context, n int, rs []*kgo.Record) []error {
				r.setMember("member", int32(n+2))
				if n < 3*maxProducerFences {
					return []error{kerr.ProducerFenced}
				}
				return nil
			}
			require.NoError(t, r.write("k"))
			require.Empty(t, r.fatals())
		})
	})
	t.Run("not if they are far apart", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			r := newFixture(t)
			r.onProduce = func(ctx context.Context, n int, rs []*kgo.Record) []error {
				if n%2 == 0 {
					return []error{kerr.ProducerFenced}
				}
				return nil
			}
			for range 3 * maxProducerFences {
				require.NoError(t, r.write("k"))
				time.Sleep(producerFenceWindow + time.Second)
			}
			require.Empty(t, r.fatals())
		})
	})
	t.Run("not with many undisturbed writes in between", func(t *testing.T) {
		for between, conflict := range map[int]bool{cleanCommitsToReset: false, cleanCommitsToReset - 1: true} {
			synctest.Test(t, func(t *testing.T) {
				r := newFixture(t)
				fence := false
				r.onProduce = func(ctx context.Context, n int, rs []*kgo.Record) []error {
					if fence {
						fence = false
						return []error{kerr.ProducerFenced}
					}
					return nil
				}
				var err error
				for range maxProducerFences {
					fence = true
					if err = r.write("disturbed"); err != nil {
						break
					}
					for range between {
						require.NoError(t, r.write("k"))
					}
				}
				require.Equal(t, conflict, errors.Is(err, errdefs.ErrProducerConflict))
			})
		}
	})
	t.Run("not for other errors", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			r := newFixture(t)
			r.onProduce = func(ctx context.Context, n int, rs []*kgo.Record) []error {
				if n < 2*maxProducerFences {
					return []error{kerr.TransactionAbortable}
				}
				return nil
			}
			require.NoError(t, r.write("k"))
			require.Empty(t, r.fatals())
		})
	})
}

func TestProducerWithAnUnansweredRequestIsReplaced(t *testing.T) {
	t.Run("immediately, without further writes", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			r := newFixture(t)
			r.onEnd = func(_ context.Context, n int) (bool, error) {
				if n == 0 {
					r.setUnanswered()
				}
				return true, nil
			}
			require.NoError(t, r.write("a"))
			synctest.Wait()
			require.Equal(t, []string{"offset", "produce", "end", "renew"}, r.calls())
			require.NoError(t, r.write("b"))
			require.Equal(t, 1, r.count("renew"), "once is enough")
		})
	})
	t.Run("with writes waiting", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			r := newFixture(t)
			open := r.gate(t)
			r.setUnanswered()
			next := r.start(context.Background(), -1, "b")
			open()
			require.NoError(t, <-next.err)
			require.Equal(t, []string{"offset", "produce", "end", "renew", "last", "offset", "produce", "end"}, r.calls())
		})
	})
}

// Below transaction.version 2, a delayed request can make an old coordinator lose the offset of a later
// transaction. The committed offset stays unreliable even if the delayed request's transaction fails for another
// reason.
func TestCommittedOffsetStaysUnreliableAfterAFailure(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newFixture(t)
		require.NoError(t, r.write("a"))
		before, err := r.lastCommit(context.Background())
		require.NoError(t, err)
		r.onProduce = func(_ context.Context, n int, _ []*kgo.Record) []error {
			if n == 1 {
				r.setUnanswered()
				return []error{kerr.NotLeaderForPartition}
			}
			return nil
		}
		r.onEnd = func(_ context.Context, n int) (bool, error) {
			if n == 1 {
				return true, io.EOF
			}
			return true, nil
		}
		r.onLast = func(context.Context, int) error { // the delayed request has arrived
			r.fakeBroker.mu.Lock()
			defer r.fakeBroker.mu.Unlock()
			r.fakeBroker.mu.metadata = before.Metadata
			return nil
		}
		r.onTxnStatus = func(context.Context, *kgo.Record) (cursor.TxnStatus, error) { return cursor.Committed, nil }
		require.NoError(t, r.write("b"))
		require.Equal(t, []string{"a", "b"}, r.committed())
	})
}

// After an unanswered request, the offset of each transaction is committed a second time.
func TestUnreliableOffsetIsCommittedAgain(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newFixture(t)
		require.NoError(t, r.put(context.Background(), 3, "a"))
		r.setUnanswered()
		require.NoError(t, r.put(context.Background(), 8, "b"))
		r.commit.CommitSoon()
		synctest.Wait()
		require.Len(t, r.commits(), 3)
		require.EqualValues(t, 9, r.commits()[2].pos.Offset)
	})
}

// The final commit of an ownership is not repeated, and leaves the offset clean.
func TestFinalCommitIsNotRepeated(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newFixture(t)
		r.setUnanswered()
		require.NoError(t, r.put(context.Background(), 3, "a"))
		require.NoError(t, r.Advance(input(8)))
		r.queue.Drain(errdefs.ErrRevoked)
		<-r.over
		require.EqualValues(t, 9, r.commits()[len(r.commits())-1].pos.Offset)
		require.False(t, r.tracker.Dirty())
	})
}

func TestIdlePartitionStopsCommittingAfterAnUnansweredRequest(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newFixture(t)
		r.setUnanswered()
		require.NoError(t, r.put(context.Background(), 8, "a"))
		idle := func() int {
			for range 10 {
				r.commit.CommitSoon()
				synctest.Wait()
			}
			return len(r.commits())
		}
		before := idle()
		require.Equal(t, before, idle())
	})
}

func TestRepeatedCommitsStopAfterAWhile(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newFixture(t)
		r.setUnanswered()
		require.NoError(t, r.put(context.Background(), 3, "a"))
		r.commit.CommitSoon()
		time.Sleep(time.Hour)
		synctest.Wait() // for the offset refresh
		before := len(r.commits())
		require.NoError(t, r.put(context.Background(), 8, "b"))
		r.commit.CommitSoon()
		synctest.Wait()
		require.Len(t, r.commits(), before+1)
	})
}

// After maxRequestDelay, the committed offset shows a transaction's outcome again, so no output topic has to be
// read.
func TestCommittedOffsetIsReliableAgainAfterMaxRequestDelay(t *testing.T) {
	for name, c := range map[string]struct {
		since   time.Duration
		commits int
	}{
		"a request may still arrive": {maxRequestDelay - time.Second, 2},
		"no request can arrive":      {maxRequestDelay, 1},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				r := newFixture(t)
				r.setUnanswered()
				require.NoError(t, r.write("a"))
				synctest.Wait()
				time.Sleep(c.since)
				synctest.Wait() // an offset refresh may be due at the same instant
				before := len(r.commits())

				require.NoError(t, r.put(t.Context(), 3, "b"))
				r.commit.CommitSoon()
				synctest.Wait()

				require.Len(t, r.commits(), before+c.commits)
			})
		})
	}
}

// A service may lack the Read ACL on its output topics.
func TestUnreadableOutcomeDoesNotBlockLaterWrites(t *testing.T) {
	for name, c := range map[string]struct {
		unansweredBefore bool
		reason           error
	}{
		"first unanswered request":    {false, kerr.TopicAuthorizationFailed},
		"second unanswered request":   {true, kerr.TopicAuthorizationFailed},
		"the output has been deleted": {true, kerr.OffsetOutOfRange}, // by the retention of its topic
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				r := newFixture(t)
				if c.unansweredBefore {
					r.setUnanswered()
				}
				require.NoError(t, r.write("a"))
				r.onEnd = func(context.Context, int) (bool, error) { r.setUnanswered(); return false, io.EOF }
				r.onLast = func(ctx context.Context, _ int) error { <-ctx.Done(); return ctx.Err() }
				r.onTxnStatus = func(context.Context, *kgo.Record) (cursor.TxnStatus, error) {
					return cursor.Open, c.reason
				}
				require.ErrorIs(t, r.Apply(context.Background(), testBatch{Outputs: []*kgo.Record{{Topic: "out", Value: []byte("v")}}}), errdefs.ErrUnknownOutcome)
				synctest.Wait()
				r.onEnd, r.onLast = nil, nil
				require.NoError(t, r.write("next"))
			})
		})
	}
}

func TestTimeoutErrorIncludesTheLastBrokerError(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newFixture(t)
		r.onOffset = func(ctx context.Context, n int, _ wire.Member) error {
			if n == 0 {
				return kerr.CoordinatorLoadInProgress
			}
			<-ctx.Done()
			return ctx.Err()
		}
		err := r.write("k")
		require.ErrorIs(t, err, kerr.CoordinatorLoadInProgress)
		require.ErrorIs(t, err, context.DeadlineExceeded)
	})
}

func TestAWriteIsTriedForTransactionTimeoutAndNotLonger(t *testing.T) {
	hang := func(ctx context.Context) error { <-ctx.Done(); return ctx.Err() }
	for name, script := range map[string]func(*fixture){
		"the offset commit fails": func(r *fixture) {
			r.onOffset = func(context.Context, int, wire.Member) error { return kerr.CoordinatorLoadInProgress }
		},
		"the offset commit hangs": func(r *fixture) {
			r.onOffset = func(ctx context.Context, _ int, _ wire.Member) error { return hang(ctx) }
		},
		"the produce fails": func(r *fixture) {
			r.onProduce = func(context.Context, int, []*kgo.Record) []error { return []error{kerr.NotEnoughReplicas} }
		},
		"the produce hangs": func(r *fixture) {
			r.onProduce = func(ctx context.Context, _ int, _ []*kgo.Record) []error { return []error{hang(ctx)} }
		},
		"the producer cannot be replaced": func(r *fixture) {
			r.onProduce = func(context.Context, int, []*kgo.Record) []error { return []error{kerr.NotEnoughReplicas} }
			r.onRenew = func(context.Context, int) error { return kerr.CoordinatorNotAvailable }
		},
		"replacing the producer hangs": func(r *fixture) {
			r.onProduce = func(context.Context, int, []*kgo.Record) []error { return []error{kerr.NotEnoughReplicas} }
			r.onRenew = func(ctx context.Context, _ int) error { return hang(ctx) }
		},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				r := newFixture(t)
				script(r)
				start := time.Now()
				// This timeout only keeps a failing test from hanging.
				ctx, cancel := context.WithTimeout(context.Background(), 4*testTimeout)
				defer cancel()
				err := r.put(ctx, 5, "k")
				requireNotCommitted(t, err)
				require.NoError(t, ctx.Err(), "the write returns before its context ends")
				require.GreaterOrEqual(t, time.Since(start), testTimeout)
				require.Less(t, time.Since(start), testTimeout+time.Second)
				require.ErrorContains(t, err, "TransactionTimeout")
				require.Empty(t, r.fatals())

				synctest.Wait()
				r.onOffset, r.onProduce, r.onRenew = nil, nil, nil
				require.NoError(t, r.write("next"), "the next write works again")
				require.Equal(t, []string{"next"}, r.committed())
			})
		})
	}
	for name, script := range map[string]func(*fixture){
		"replacing the producer hangs": func(r *fixture) { r.onRenew = func(ctx context.Context, _ int) error { return hang(ctx) } },
		"the offset lookup hangs":      func(r *fixture) { r.onLast = func(ctx context.Context, _ int) error { return hang(ctx) } },
		"the offset lookup fails":      func(r *fixture) { r.onLast = func(ctx context.Context, _ int) error { return kerr.NotCoordinator } },
	} {
		t.Run("resolving the outcome: "+name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				r := newFixture(t)
				script(r)
				r.onEnd = func(context.Context, int) (bool, error) { return false, context.DeadlineExceeded } // it is pending
				start := time.Now()
				ctx, cancel := context.WithTimeout(context.Background(), 4*testTimeout)
				defer cancel()
				err := r.put(ctx, 5, "k")
				require.ErrorIs(t, err, errdefs.ErrUnknownOutcome)
				require.NoError(t, ctx.Err(), "the write returns before its context ends")
				require.Less(t, time.Since(start), testTimeout+time.Second)

				synctest.Wait()
				r.onEnd, r.onRenew, r.onLast = nil, nil, nil
				require.NoError(t, r.write("next"), "the next write works again")
			})
		})
	}
}

// Time in the queue counts towards a write's timeout if the requests before it got no response.
func TestAWriteDoesNotWaitForTransactionTimeoutOfEachBeforeIt(t *testing.T) {
	hang := func(ctx context.Context) error { <-ctx.Done(); return ctx.Err() }
	silent := func(r *fixture) {
		r.onOffset = func(ctx context.Context, _ int, _ wire.Member) error { return hang(ctx) }
	}
	for name, c := range map[string]struct {
		script func(*fixture)
		before func(*fixture) // what the last write waits for
	}{
		"other writes": {silent, func(r *fixture) {
			for range 50 {
				r.start(context.Background(), -1, "before")
			}
		}},
		"the new producer after a failure": {func(r *fixture) {
			silent(r)
			r.onRenew = func(ctx context.Context, _ int) error { return hang(ctx) }
		}, func(r *fixture) {
			requireNotCommitted(r.t, r.write("before"))
			time.Sleep(time.Second)
		}},
		"an offset": {silent, func(r *fixture) {
			require.NoError(t, r.Advance(input(1)))
			r.commit.CommitSoon()
			synctest.Wait()
		}},
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				r := newFixture(t, func(g *GroupCommit) { g.MaxRecords = 1 })
				c.script(r)
				c.before(r)
				start := time.Now()
				err := r.write("last")
				requireNotCommitted(t, err)
				require.ErrorContains(t, err, "TransactionTimeout")
				require.GreaterOrEqual(t, time.Since(start), testTimeout)
				require.Less(t, time.Since(start), 2*testTimeout)
			})
		})
	}
}

// A write that has used up its timeout in the queue still has time to wait for a new generation.
func TestWriteQueuedBehindAFailureSurvivesARebalance(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newFixture(t, func(g *GroupCommit) { g.MaxRecords = 1 })
		r.onOffset = func(ctx context.Context, n int, m wire.Member) error {
			switch {
			case n < 2: // the first write, and its ownership check
				<-ctx.Done()
				return ctx.Err()
			case m.Generation == 1:
				time.AfterFunc(testFenceWait*8/9, func() { r.setMember("member", 2) })
				return kerr.IllegalGeneration
			}
			return nil
		}
		first, second := r.start(context.Background(), -1, "a"), r.start(context.Background(), -1, "b")
		requireNotCommitted(t, <-first.err)
		require.NoError(t, <-second.err)
		require.Equal(t, []string{"b"}, r.committed())
	})
}

// While brokers respond, however slowly, each queued write gets the full timeout.
func TestWriteQueuedBehindSlowOnesGetsTheFullTimeout(t *testing.T) {
	for name, answer := range map[string]error{"they commit": nil, "they are refused": kerr.InvalidRecord} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				r := newFixture(t, func(g *GroupCommit) { g.MaxRecords = 1 })
				r.onProduce = func(ctx context.Context, _ int, records []*kgo.Record) []error {
					if !wait.Sleep(ctx, testTimeout*9/10) {
						return []error{ctx.Err()}
					}
					if answer != nil {
						return []error{&producer.RecordError{Record: records[0], Err: answer}}
					}
					return nil
				}
				var waiting []*pendingWrite
				for range 5 {
					waiting = append(waiting, r.start(context.Background(), -1, "k"))
				}
				for _, o := range waiting {
					require.ErrorIs(t, <-o.err, answer)
				}
			})
		})
	}
}

// If a transaction with an unknown outcome has committed, the next one does not lower the offset.
func TestLateResolvedCommitAdvancesTheOffset(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newFixture(t)
		r.onEnd = func(context.Context, int) (bool, error) { return true, context.DeadlineExceeded }
		r.onLast = func(ctx context.Context, _ int) error { <-ctx.Done(); return ctx.Err() }
		require.ErrorIs(t, r.put(context.Background(), 5, "k"), errdefs.ErrUnknownOutcome)
		synctest.Wait()
		r.onEnd, r.onLast = nil, nil
		require.NoError(t, r.write("next"))
		require.Equal(t, []string{"k", "next"}, r.committed())
		require.EqualValues(t, 6, r.commits()[1].pos.Offset)
	})
}

func TestCanceledWriteDoesNotAffectOthers(t *testing.T) {
	stopped := errors.New("canceled by the caller")
	t.Run("while queued: not written", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			r := newFixture(t)
			open := r.gate(t)
			ctx, cancel := context.WithCancelCause(context.Background())
			a := r.start(context.Background(), -1, "a")
			b := r.start(ctx, 99, "b")
			c := r.start(context.Background(), -1, "c")
			cancel(stopped)
			err := <-b.err
			requireNotCommitted(t, err)
			require.ErrorIs(t, err, stopped)
			open()
			require.NoError(t, <-a.err)
			require.NoError(t, <-c.err)
			require.Equal(t, []string{"gate", "a", "c"}, r.committed())
			require.Zero(t, r.commits()[1].pos.Offset)
		})
	})
	t.Run("in flight: unknown, and it commits", func(t *testing.T) {
		synctest.Test(t, func(t *testing.T) {
			r := newFixture(t)
			hold := make(chan struct{})
			r.onEnd = func(context.Context, int) (bool, error) { <-hold; return true, nil }
			ctx, cancel := context.WithCancelCause(context.Background())
			a := r.start(ctx, -1, "a")
			cancel(stopped)
			err := <-a.err
			require.ErrorIs(t, err, errdefs.ErrUnknownOutcome)
			require.ErrorIs(t, err, stopped)
			close(hold)
			require.NoError(t, r.write("b"))
			require.Equal(t, []string{"a", "b"}, r.committed())
		})
	})

}

func TestDrainCommitsQueuedWritesAndRefusesNewOnes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newFixture(t, func(g *GroupCommit) { g.MaxRecords = 2 })
		open := r.gate(t)
		var waiting []*pendingWrite
		for i := range 5 {
			waiting = append(waiting, r.start(context.Background(), -1, "k"+strconv.Itoa(i)))
		}
		r.queue.Drain(errdefs.ErrRevoked)
		err := r.write("late")
		require.ErrorIs(t, err, errdefs.ErrRevoked)
		requireNotCommitted(t, err)
		open()
		for _, o := range waiting {
			require.NoError(t, <-o.err)
		}
		<-r.over
		require.Len(t, r.committed(), 6)
	})
}

func TestEndOfOwnershipFailsAllWritesImmediately(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newFixture(t)
		r.onOffset = func(ctx context.Context, _ int, _ wire.Member) error { <-ctx.Done(); return context.Cause(ctx) }
		var waiting []*pendingWrite
		for i := range 5 {
			waiting = append(waiting, r.start(context.Background(), -1, "k"+strconv.Itoa(i)))
		}
		start := time.Now()
		r.kill(errdefs.ErrLost)
		for _, o := range waiting {
			err := <-o.err
			require.ErrorIs(t, err, errdefs.ErrLost)
			requireNotCommitted(t, err)
		}
		<-r.over
		require.Zero(t, time.Since(start))
		require.ErrorIs(t, r.write("late"), errdefs.ErrLost)
		require.ErrorIs(t, r.Advance(input(3)), errdefs.ErrLost)
		require.Equal(t, []string{"offset"}, r.calls(), "a lost partition sends nothing more, and leaves the epoch alone")
	})
}

func TestEndOfOwnershipFailsQueuedWritesWithoutWaiting(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newFixture(t)
		hold := make(chan struct{})
		r.onProduce = func(context.Context, int, []*kgo.Record) []error { <-hold; return nil } // ignores its context
		inFlight := r.start(context.Background(), -1, "a")
		queued := r.start(context.Background(), -1, "b")
		r.kill(errdefs.ErrLost)
		require.True(t, queued.returned())
		requireNotCommitted(t, <-queued.err)
		require.False(t, inFlight.returned())
		close(hold)
		err := <-inFlight.err
		require.ErrorIs(t, err, errdefs.ErrLost)
		requireNotCommitted(t, err)
		require.Zero(t, r.count("end"), "EndTxn is not sent")
	})
}

func TestRecordedLogEndCoversTheSnapshotsAndTheMarker(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newFixture(t, func(g *GroupCommit) { g.snapshotLog.end.Store(100) })
		r.fakeBroker.mu.end = 100
		ends := func() []int64 {
			var all []int64
			for _, c := range r.commits() {
				m, ok := format.ParseMetadata(c.pos.Metadata)
				require.True(t, ok)
				all = append(all, m.End)
			}
			return all
		}
		require.NoError(t, r.write("a", "b", "c"))
		require.NoError(t, r.write("d"))
		require.NoError(t, r.Apply(context.Background(), testBatch{Outputs: []*kgo.Record{{Topic: "out", Key: []byte("o")}}}))
		require.Equal(t, []int64{104, 106, 108}, ends(), "outputs come with a checkpoint record")

		// An aborted transaction moves the log end too. The retry learns that from its records' offsets, and amends its commit.
		r.onProduce = func(_ context.Context, n int, _ []*kgo.Record) []error {
			if n == 3 {
				return []error{kerr.NotEnoughReplicas}
			}
			return nil
		}
		require.NoError(t, r.write("e"))
		require.NoError(t, r.write("f"))
		require.Equal(t, []int64{111, 114}, ends()[3:])
		require.EqualValues(t, 114, r.fakeBroker.mu.end)

		names := make(map[string]bool)
		for _, c := range r.commits() {
			m, _ := format.ParseMetadata(c.pos.Metadata)
			require.Equal(t, "owner", m.Owner)
			names[m.Transaction] = true
		}
		require.Len(t, names, 5, "each transaction has a unique name")
	})
}

func TestBatchIsProducedInOrder(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newFixture(t)
		require.NoError(t, r.Advance(input(11)))
		type key struct{}
		ctx := context.WithValue(context.Background(), key{}, 1)
		out := &kgo.Record{Topic: "out", Partition: 3, Key: []byte("o"), Value: []byte("x"), Context: ctx}
		before := *out
		require.NoError(t, r.Apply(context.Background(), testBatch{
			Snapshots: []Snapshot{
				{Key: []byte("a"), Value: []byte("1"), SourceOffset: 9, Headers: []kgo.RecordHeader{{Key: "h", Value: []byte("v")}}},
				{Key: []byte("b"), SourceOffset: -1},
			},
			Outputs: []*kgo.Record{out},
		}))
		require.Equal(t, before, *out, "the caller's record is left alone")
		tx := r.commits()[0]
		require.Equal(t, []string{"a", "b", "o"}, tx.keys())
		a, b, o := tx.records[0], tx.records[1], tx.records[2]
		require.Equal(t, "state", a.Topic)
		require.Equal(t, []kgo.RecordHeader{{Key: "h", Value: []byte("v")}, {Key: format.SourceOffset, Value: []byte("9")}}, a.Headers)
		require.Nil(t, b.Value)
		require.Equal(t, []kgo.RecordHeader{{Key: format.CommittableOffset, Value: []byte("12")}}, b.Headers, "on the last snapshot")
		require.Equal(t, ctx, o.Context, "hooks find the caller's trace there")
		require.Equal(t, "out", o.Topic)
		require.EqualValues(t, 3, o.Partition)
		require.Empty(t, o.Headers)

		require.Len(t, r.transactions(), 1)
		i := r.transactions()[0]
		i.Took, i.Batch = 0, nil
		require.Equal(t, TransactionInfo{Topic: "in", Partition: 0, Generation: 1, Writes: 1, Records: 3, Offset: 12, Attempts: 1}, i)
	})
}

func TestTheOwnershipEndsBeforeTheRestOfABatchIsWritten(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newFixture(t)
		open := r.gate(t)
		var waiting []*pendingWrite
		for i := range 4 {
			waiting = append(waiting, r.start(context.Background(), -1, "k"+strconv.Itoa(i)))
		}
		r.onProduce = func(_ context.Context, _ int, rs []*kgo.Record) []error {
			return []error{&producer.RecordError{Record: rs[0], Err: kerr.InvalidRecord}}
		}
		r.onOffset = func(_ context.Context, n int, _ wire.Member) error {
			if n > 1 { // gate, all
				return kerr.UnknownMemberID
			}
			return nil
		}
		open()
		require.ErrorIs(t, <-waiting[0].err, kerr.InvalidRecord)
		for _, o := range waiting[1:] {
			err := <-o.err
			require.ErrorIs(t, err, errdefs.ErrFenced)
			requireNotCommitted(t, err)
		}
		require.Len(t, r.fatals(), 1)
		require.Equal(t, []string{"gate"}, r.committed())
		var returned []int
		for _, i := range r.transactions() {
			returned = append(returned, i.Writes)
		}
		require.Equal(t, []int{1, 1, 3}, returned)
	})
}

func TestMarkersThatTakeNoOffsetAreNotReportedAsLoss(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newFixture(t)
		r.onTxnStatus = func(context.Context, *kgo.Record) (cursor.TxnStatus, error) { return cursor.Committed, nil }
		for i, key := range []string{"a", "b", "c"} {
			r.fakeBroker.mu.Lock()
			r.fakeBroker.mu.end, r.fakeBroker.mu.truncated = int64(i), true
			r.fakeBroker.mu.Unlock()
			require.NoError(t, r.write(key))
			synctest.Wait()
			if all := r.commits(); i > 0 {
				last, _ := format.ParseMetadata(all[len(all)-1].pos.Metadata)
				require.EqualValues(t, i+1, last.End)
			}
		}
	})
}

// Kafka can report a transaction as complete without writing its marker. The next marker then ends both
// transactions, so aborting the second would hide acknowledged snapshots.
func TestAMissingMarkerIsNotReportedAsLoss(t *testing.T) {
	for _, offsetsBetween := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			r := newFixture(t)
			r.onTxnStatus = func(_ context.Context, last *kgo.Record) (cursor.TxnStatus, error) {
				assert.EqualValues(t, 2, last.Offset, "the offset of b")
				return cursor.Open, nil
			}
			shorten := func(offsets int64) {
				r.fakeBroker.mu.Lock()
				defer r.fakeBroker.mu.Unlock()
				r.fakeBroker.mu.end, r.fakeBroker.mu.truncated = r.fakeBroker.mu.end-offsets, true
			}
			require.NoError(t, r.write("a"))
			require.NoError(t, r.write("b"))
			shorten(1)
			if offsetsBetween {
				require.NoError(t, r.Apply(context.Background(), testBatch{Through: input(5)}))
			}
			require.NoError(t, r.write("c"))
			synctest.Wait()
			all := r.commits()
			last, _ := format.ParseMetadata(all[len(all)-1].pos.Metadata)
			require.EqualValues(t, 5, last.End, "three snapshots and two markers")

			shorten(2)
			require.ErrorIs(t, r.write("d"), errTruncated, "the last snapshot is gone too")
		})
	}
}
