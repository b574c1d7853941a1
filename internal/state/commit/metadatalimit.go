package commit

import (
	"context"
	"errors"

	"github.com/twmb/franz-go/pkg/kerr"

	"github.com/kafkafence/persistence/internal/format"
)

// This file measures the brokers' offset.metadata.max.bytes, which limits the progress lists. Reading
// the setting needs a permission on the cluster that services rarely have, so the ownership's first transaction tries
// padded metadata instead.
//
// The invariant: the room for a partition's lists changes only in a takeover that inherits empty lists. A lower limit or
// an added input could otherwise cut a finished record off a list, and the record would be processed again.

// measureMetadataLimit fits the room for the progress lists to the limit, if the room may still change. It stores a failure in a.
func (g *GroupCommit) measureMetadataLimit(ctx context.Context, a *attemptResult, txn Txn) {
	if !g.metadata.progress.mayChangeRoom {
		return
	}

	commits := g.metadata.offsetCommits(a, g.metadata.build(a, a.sender, g.finalCommit))
	unpadded := commits[0].Metadata
	accepts := func(size int) (bool, error) {
		commits[0].Metadata = format.PadMetadata(unpadded, size)
		err := txn.AmendOffsets(ctx, a.sender, commits)
		if errors.Is(err, kerr.OffsetMetadataTooLarge) || errors.Is(err, kerr.InvalidCommitOffsetSize) {
			return false, nil
		}
		return err == nil, err
	}

	limit, err := largestAccepted(len(unpadded), format.DefaultMetadataLimit, accepts)
	if err != nil {
		g.failAmendment(a, err)
		return
	}
	if limit < format.DefaultMetadataLimit {
		g.Log.Info("the brokers' offset.metadata.max.bytes is below its default, so ProcessAtomically "+
			"cannot run as far ahead of an unfinished record", "limit", limit)
	}

	room := format.ProgressRoom(limit-len(unpadded), len(commits))
	g.metadata.progress.room.Store(int64(room))
	g.amendOffsets(ctx, a, txn) // removes the padding
}

// largestAccepted returns the largest size up to maxSize for which accepts is true, given one accepted size. It tries
// maxSize first, which is the usual result, and then does a binary search. It stops at the first error.
func largestAccepted(accepted, maxSize int, accepts func(size int) (bool, error)) (int, error) {
	rejected := maxSize + 1
	for size := maxSize; size > accepted; size = (accepted + rejected) / 2 {
		isAccepted, err := accepts(size)
		switch {
		case err != nil:
			return 0, err
		case isAccepted:
			accepted = size
		default:
			rejected = size
		}
	}
	return min(accepted, maxSize), nil
}
