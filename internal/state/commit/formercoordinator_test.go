package commit

import (
	"context"
	"fmt"
	"io"
	"math/rand/v2"
	"sync"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/kafka/cursor"
	"github.com/kafkafence/persistence/internal/kafka/wire"
	"github.com/kafkafence/persistence/internal/testing/faketest"
)

// newFormerCoordinatorFixture returns a fixture whose lookups of the last commit go to a former coordinator whenever isAsked
// returns true. That coordinator knows only the inherited commit. Txn.LastCommits tells the truth.
func newFormerCoordinatorFixture(t *testing.T, isAsked func() bool, tweak ...func(*GroupCommit)) (r *fixture) {
	type lookup = func(context.Context) (wire.Commit, error)

	r = newFixture(t, append(tweak, func(g *GroupCommit) {
		sometimesOutdated := func(current lookup) lookup {
			return func(ctx context.Context) (wire.Commit, error) {
				if isAsked() {
					return g.Inherited, nil
				}
				return current(ctx)
			}
		}
		latest := g.Broker.LatestCommit
		g.Broker.StableCommit = sometimesOutdated(g.Broker.StableCommit)
		g.Broker.LatestCommit = sometimesOutdated(latest)
		g.Broker.LastCommits = func(ctx context.Context, _ wire.Member) ([]wire.Commit, error) {
			r.countCall("confirm", false)
			last, err := latest(ctx)
			return []wire.Commit{last}, err
		}
		g.Broker.Abort = func(context.Context) error {
			r.countCall("abort", false)
			r.abort()
			return nil
		}
	})...)
	return r
}

func always() bool { return true }

func TestWriteResultsAgreeWithTheLogDespiteAFormerCoordinator(t *testing.T) {
	var counts resultCounts
	for seed := range faketest.Seeds(100) {
		t.Run(fmt.Sprintf("seed %d", seed), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := &chaos{rng: rand.New(rand.NewPCG(seed, 8))}
				c.rate = rates[1+c.pick(len(rates)-1)]
				halfOfTheTime := func() bool { return c.pick(2) == 0 }
				cs := &callers{r: newFormerCoordinatorFixture(t, halfOfTheTime, withChaos(c)), c: c}
				c.injectFaults(cs.r)

				var all sync.WaitGroup
				if c.pick(2) == 0 {
					all.Go(cs.end)
				}
				all.Go(cs.write)
				all.Wait()
				cs.r.kill(errdefs.ErrClosed)
				<-cs.r.over

				cs.check(t, &counts)
			})
		})
	}
	counts.require(t)
}

// The coordinator may not be a former one, but may have dropped the offsets.
func TestOffsetsAreCommittedAgainIfOnlyTheLogShowsTheirTransaction(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newFormerCoordinatorFixture(t, always)
		r.onEnd = func(_ context.Context, n int) (bool, error) { return true, first(n, io.EOF) }
		require.NoError(t, r.put(t.Context(), 3, "a"))

		r.commit.CommitSoon()
		synctest.Wait()

		require.Equal(t, []string{"a"}, r.committed())
		require.Len(t, r.commits(), 2)
		require.EqualValues(t, 4, r.commits()[1].pos.Offset)
	})
}

// The coordinator's answer alone must not lead to a retry. The next takeover finds out what has committed.
func TestALogThatCannotShowTheOutcomeIsAnOutage(t *testing.T) {
	for name, reason := range map[string]error{
		"no leader":       kerr.LeaderNotAvailable,
		"a former leader": kerr.OffsetOutOfRange,
		"no Read ACL":     kerr.TopicAuthorizationFailed,
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				r := newFormerCoordinatorFixture(t, always, func(g *GroupCommit) {
					g.Broker.Interrupt = func(cause error) error { return errdefs.WithCause(errdefs.ErrLost, cause) }
				})
				r.onEnd = func(_ context.Context, n int) (bool, error) { return true, first(n, io.EOF) }
				r.onTxnStatus = func(context.Context, *kgo.Record) (cursor.TxnStatus, error) { return cursor.Open, reason }

				err := r.write("a")

				require.ErrorIs(t, err, errdefs.ErrUnknownOutcome)
				require.ErrorIs(t, err, errdefs.ErrLost)
				require.Equal(t, []string{"a"}, r.committed())
			})
		})
	}
}

// Without the log's proof there is no retry, but the member must not fail either, whatever error EndTxn has returned.
func TestAnAbortWithoutProofEndsOnlyTheOwnership(t *testing.T) {
	for _, endErr := range []error{io.EOF, kerr.InvalidTxnState, kerr.ProducerFenced, kerr.TransactionalIDAuthorizationFailed} {
		t.Run(endErr.Error(), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				r := newFixture(t, func(g *GroupCommit) {
					g.Broker.Interrupt = func(cause error) error { return errdefs.WithCause(errdefs.ErrLost, cause) }
				})
				r.onEnd = func(_ context.Context, n int) (bool, error) {
					r.abort()
					return false, first(n, endErr)
				}
				r.onTxnStatus = func(context.Context, *kgo.Record) (cursor.TxnStatus, error) {
					return cursor.Open, kerr.TopicAuthorizationFailed
				}

				require.ErrorIs(t, r.write("a"), errdefs.ErrLost)
				require.Empty(t, r.committed())
			})
		})
	}
}

func TestAFormerCoordinatorDoesNotHideANewerOwner(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newFormerCoordinatorFixture(t, always)
		require.NoError(t, r.write("before"))
		r.foreignCommit()
		r.onProduce = func(_ context.Context, n int, _ []*kgo.Record) []error {
			if n > 1 {
				return nil
			}
			r.abort() // as the other owner's InitProducerID does
			return []error{kerr.ProducerFenced}
		}

		err := r.write("stale")

		require.ErrorIs(t, err, errdefs.ErrFenced)
		requireNotCommitted(t, err)
		require.Equal(t, []string{"before"}, r.committed())
		require.Equal(t, 1, r.count("abort"), "the offsets do not stay pending")
	})
}

func TestTheLastCommitterIsConfirmedOnceForEachProducer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r := newFormerCoordinatorFixture(t, always)
		require.NoError(t, r.write("a"))
		r.setMember("member", 2)
		require.NoError(t, r.write("b"))
		require.Equal(t, 1, r.count("confirm"))

		r.commit.ReplaceProducerSoon()
		synctest.Wait()
		require.NoError(t, r.write("c"))
		require.NoError(t, r.write("d"))
		require.Equal(t, 2, r.count("confirm"))
	})
}

func TestNothingCommitsWithoutTheConfirmation(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		lookups := 0
		r := newFixture(t, func(g *GroupCommit) {
			g.Broker.LastCommits = func(context.Context, wire.Member) ([]wire.Commit, error) {
				lookups++
				return []wire.Commit{g.Inherited}, first(lookups-1, kerr.NotCoordinator)
			}
		})

		require.NoError(t, r.write("a"))

		require.Equal(t, []string{"offset", "renew", "last", "offset", "produce", "end"}, r.calls())
		require.Equal(t, 2, lookups)
	})
}
