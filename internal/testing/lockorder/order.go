// Package lockorder states the order in which the library takes its locks, and checks it in tests.
//
// The command in the folder overlay makes the compiler replace each sync.Mutex and sync.RWMutex of the root module
// with this package's. A goroutine that takes a lock out of order then ends the test, even if no other
// goroutine happens to hold that lock. Use make lock-order to run the models in that way.
//
// A lock is named after its declaration, so all partitions' locks of one kind have one place in the order.
package lockorder

import "slices"

// outerLocks are the locks under which another lock is taken, outermost first. While a goroutine holds one of them, it may
// take those further down, and any lock that is not listed. Under a lock that is not listed, it may take none.
//
// For example, a poll holds consumer.mergeState.mu while it asks group.Assignments for the member's partitions. The lock of
// those is not listed, so Health must release it before it asks the merge what it is waiting for.
var outerLocks = []string{
	// A member, and the checks of a loop.
	"member.Member.mu",
	"persistence.Module.mu",
	"standby.Manager.mu",
	"keyorder.Checker.mu",
	"pollloop.hazards.mu",

	// What runs a partition: a poll, a flow's workers, or a loop's calls.
	"consumer.mergeState.polling",
	"consumer.mergeState.mu",
	"chain.AlignedMembers.mu",
	"align.Member.mu",
	"engine.memoryStorage.indexing",
	"runner.Runner.mu",
	"runner.watch.mu",
	"transform.laneScheduler.mu",
	"missingrows.Set.mu",
	"pollloop.AtomicCall.mu",
	"pollloop.dispatcher.mu",
	"keyindex.Index.mu",
	"consumer.Outstanding.mu",
	"pollloop.Call.mu",

	// The local copies.
	"localcopy.localCopy.writing",
	"localcopy.Set.mu",
	"rowcache.Cache.writing",
	"rowcache.Cache.sorting",

	// An ownership, its buffers and its commits.
	"ownership.Ownership.mu",
	"snapshotcache.Cache.mu",
	"consumer.Copartitions.mu",
	"consumer.InputPartition.mu",
	"consumer.clientSizes.mu",
	"commit.SharedCommitter.mu",
	"commit.Queue.mu",

	// What all partitions share.
	"consumer.Throughput.mu",
	"slots.Pool.mu",
	"budget.Account.mu",
	"wire.watchedClient.seedsMu",
	"producer.Connections.mu",
	"connpool.Pool.mu",
}

// allows reports whether a goroutine that holds one lock may wait for another.
func allows(held, wanted string) bool {
	heldAt, wantedAt := slices.Index(outerLocks, held), slices.Index(outerLocks, wanted)
	return heldAt >= 0 && (wantedAt < 0 || wantedAt > heldAt)
}

// OuterLocks returns the names in the order, for the test that they are all declared.
func OuterLocks() []string { return slices.Clone(outerLocks) }
