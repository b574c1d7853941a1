package kafka

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"
)

// ExplainTimeout returns err, with the offsets of the case's groups and topics if ctx or one of its children has timed out.
// They show which step has stopped, and whether an open transaction hides its results. Call it before the topics are deleted.
func (t *Topics) ExplainTimeout(ctx context.Context, err error) error {
	hasTimedOut := errors.Is(ctx.Err(), context.DeadlineExceeded) || errors.Is(err, context.DeadlineExceeded)
	if err == nil || !hasTimedOut {
		return err
	}

	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), 5*time.Second)
	defer cancel()
	committed, groupsErr := t.describeGroups(ctx)
	ends, topicsErr := t.describeTopics(ctx)
	lines := slices.Concat(committed, ends)
	return errors.Join(fmt.Errorf("%w\noffsets:\n%s", err, strings.Join(lines, "\n")), groupsErr, topicsErr)
}

// describeGroups returns a line for each committed offset.
func (t *Topics) describeGroups(ctx context.Context) (lines []string, err error) {
	groups, err := t.Admin.ListGroups(ctx)
	if err != nil {
		return nil, fmt.Errorf("listing the groups: %w", err)
	}

	for _, group := range t.own(groups.Groups()) {
		offsets, err := t.Admin.FetchOffsets(ctx, group)
		if err != nil {
			return lines, fmt.Errorf("fetching the offsets of group %s: %w", group, err)
		}
		for _, o := range offsets.Sorted() {
			lines = append(lines, fmt.Sprintf("group %s has committed %s/%d up to %d", group, o.Topic, o.Partition, o.At))
		}
	}
	return lines, nil
}

// describeTopics returns a line for each partition.
func (t *Topics) describeTopics(ctx context.Context) (lines []string, err error) {
	all, err := t.Admin.ListTopics(ctx)
	if err != nil {
		return nil, fmt.Errorf("listing the topics: %w", err)
	}
	topics := t.own(all.Names())
	if len(topics) == 0 {
		return nil, nil // the requests would list all topics
	}

	stableOffsets, stableErr := t.Admin.ListCommittedOffsets(ctx, topics...)
	endOffsets, endErr := t.Admin.ListEndOffsets(ctx, topics...)
	if err := errors.Join(stableErr, endErr, stableOffsets.Error(), endOffsets.Error()); err != nil {
		return nil, fmt.Errorf("listing the topics' offsets: %w", err)
	}

	for _, end := range endOffsets.Offsets().Sorted() {
		stable, _ := stableOffsets.Lookup(end.Topic, end.Partition)
		lines = append(lines, fmt.Sprintf("%s/%d has the last stable offset %d, and ends at %d", end.Topic, end.Partition, stable.Offset, end.At))
	}
	return lines, nil
}
