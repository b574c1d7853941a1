package cluster

import (
	"context"
	"errors"
	"fmt"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"

	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/kafka/wire"
)

// GroupsOf returns all offsets of each group that has an offset for the topic, sorted by group. It omits the groups that the ACLs hide.
func (c *Client) GroupsOf(ctx context.Context, topic string) ([]kadm.FetchOffsetsResponse, error) {
	listed, err := c.Admin.ListGroups(ctx)
	if err != nil && !errdefs.IsDenied(err) {
		return nil, fmt.Errorf("listing the groups that may read topic %s: %w", topic, err)
	}
	groups := listed.Groups()
	responses := wire.FetchManyOffsets(ctx, c.Kafka, groups...)

	var found []kadm.FetchOffsetsResponse
	for _, group := range groups {
		response := responses[group]
		if errdefs.IsDenied(response.Err) || errors.Is(response.Err, kerr.GroupIDNotFound) {
			continue
		}
		if response.Err != nil {
			return nil, fmt.Errorf("checking whether group %s reads topic %s: %w", group, topic, response.Err)
		}
		if len(response.Fetched[topic]) > 0 {
			found = append(found, response)
		}
	}
	return found, nil
}
