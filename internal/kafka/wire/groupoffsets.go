package wire

import (
	"context"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"
)

// This file fetches the offsets of all topics of a group.
//
// From version 10 on, OffsetFetch returns only topic IDs, and kgo takes the names from its metadata cache. A concurrent metadata
// response can evict a name just before that. kgo then reports the offsets under the empty name, with UNKNOWN_TOPIC_ID. A second
// request loads the name again. It can lose a name too, though rarely, so callers must still check the partitions' errors.

// FetchOffsets is kadm.Client.FetchOffsets, but repeats a request whose response lacks a topic's name.
func FetchOffsets(ctx context.Context, cl *kgo.Client, group string) (kadm.OffsetResponses, error) {
	adm := kadm.NewClient(cl)
	offsets, err := adm.FetchOffsets(ctx, group)
	if hasUnnamedTopic(offsets) {
		return adm.FetchOffsets(ctx, group)
	}
	return offsets, err
}

// FetchManyOffsets is kadm.Client.FetchManyOffsets, but repeats a request whose response lacks a topic's name.
func FetchManyOffsets(ctx context.Context, cl *kgo.Client, groups ...string) kadm.FetchOffsetsResponses {
	adm := kadm.NewClient(cl)
	byGroup := adm.FetchManyOffsets(ctx, groups...)
	for _, response := range byGroup {
		if hasUnnamedTopic(response.Fetched) {
			return adm.FetchManyOffsets(ctx, groups...)
		}
	}
	return byGroup
}

func hasUnnamedTopic(offsets kadm.OffsetResponses) bool {
	_, found := offsets[""]
	return found
}
