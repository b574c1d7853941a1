package redrive

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"

	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/wire"
	"github.com/kafkafence/persistence/stream"
)

// This file keeps other services from counting an event twice when the event returns to its original topic.
//
// Only this library's services stop a replay, because they rely on getting each event once. Other consumers are named in a note.
// In a compacted topic, the guard lets a copy only repeat the current value of its key, so the readers there also get just a note.

// reader is a consumer group that has offsets for a topic.
type reader struct {
	group     string
	isService bool // this library has committed the offsets
	hasState  bool
	isStep    bool // the group is a job's step, which skips the copies that are addressed to other steps
}

// readersOf returns the readers of a topic that the ACLs reveal, sorted by group. It looks each topic up once.
func (p *Plan) readersOf(ctx context.Context, topic string) ([]reader, error) {
	if readers, known := p.readers[topic]; known {
		return readers, nil
	}

	listed, err := p.client.Admin.ListGroups(ctx)
	if err != nil && !errdefs.IsDenied(err) {
		return nil, fmt.Errorf("listing the groups that may read topic %s: %w", topic, err)
	}
	groups := listed.Groups()
	responses := wire.FetchManyOffsets(ctx, p.client.Kafka, groups...)

	var readers []reader
	for _, group := range groups {
		response := responses[group]
		if errdefs.IsDenied(response.Err) || errors.Is(response.Err, kerr.GroupIDNotFound) {
			continue
		}
		if response.Err != nil {
			return nil, fmt.Errorf("checking whether group %s reads topic %s: %w", group, topic, response.Err)
		}
		if len(response.Fetched[topic]) == 0 {
			continue
		}

		r, err := p.describeReader(ctx, group, response.Fetched, topic)
		if err != nil {
			return nil, err
		}
		readers = append(readers, r)
	}

	p.readers[topic] = readers
	return readers, nil
}

func (p *Plan) describeReader(ctx context.Context, group string, committed kadm.OffsetResponses, topic string) (reader, error) {
	r := reader{group: group}
	for _, commit := range committed[topic] {
		meta, hasState := format.ParseMetadata(commit.Metadata)
		r.hasState = r.hasState || hasState
		r.isService = r.isService || hasState || meta.Owner != ""
	}

	job, _, isNamedLikeStep := strings.Cut(group, ".")
	if !isNamedLikeStep || mayBeOlderRelease(committed, topic) {
		return r, nil
	}

	// A flow with windows can have the name and the commits of a step, but it has no definition.
	_, err := stream.ReadDescription(ctx, p.client.Kafka, job)
	switch {
	case err == nil, errdefs.IsDenied(err):
		r.isStep = true
	case !errors.Is(err, stream.ErrNoDescription):
		return reader{}, err
	}
	return r, nil
}

// checkDuplicates withholds l, or blocks the replay, if a service that has processed the original would also process the copy.
func (p *Plan) checkDuplicates(ctx context.Context, l DeadLetter) error {
	topic := l.Origin.Topic
	returnsToInput := cmp.Or(p.cfg.TargetTopic, topic) == topic
	if l.job != "" {
		returnsToInput = len(l.readers) > 0 && !l.isFromLink()
	}
	if !returnsToInput || p.cfg.AllowDuplicates {
		return nil
	}

	route := [2]string{l.job, topic}
	reason, isKnown := p.duplicates[route]
	if !isKnown {
		var err error
		reason, err = p.checkTakers(ctx, l)
		if err != nil {
			return err
		}
		p.duplicates[route] = reason
	}

	if reason != nil {
		p.withheld.add(l.id(), reason, l.readers...)
	}
	return nil
}

// checkTakers decides for all dead letters with the job and the original topic of l. For a job, it returns the reason to withhold
// them, or nil. For a flow, it adds a problem instead.
func (p *Plan) checkTakers(ctx context.Context, l DeadLetter) (reason, _ error) {
	topic := l.Origin.Topic
	groups, services, err := p.takersOf(ctx, l)
	if err != nil {
		return nil, err
	}
	settings, err := p.settingsOf(ctx, topic)
	if err != nil {
		return nil, err
	}
	isCompacted := strings.Contains(settings["cleanup.policy"], "compact")

	intended := 0
	if l.job == "" {
		intended = 1 // the dead letter does not say which of the groups has written it
	}
	changesResults := len(services) > intended && !isCompacted

	switch {
	case changesResults && l.job != "":
		reason = fmt.Errorf("source %s is also read by the groups %s, which would process the event twice; "+
			"if they are retired or ignore duplicates, or you will correct their results, pass --allow-duplicates and an unused --group",
			topic, strings.Join(services, ", "))
	case changesResults:
		// A flow's replay has no receipts, so the progress must not pass a record that a later run is to replay.
		p.addProblemOnce(fmt.Errorf("topic %s is read by the groups %s, so a service that has not failed would process the events twice: "+
			"create a topic with the same partition count, add it to the inputs of the failed service, and name it with --to; "+
			"or pass --allow-duplicates if the other services are retired or ignore duplicates", topic, strings.Join(services, ", ")))
	case len(groups) > intended:
		p.noteOnce("the groups %s get every record that returns to topic %s, even if they have processed the original", strings.Join(groups, ", "), topic)
	}

	if l.job == "" && len(services) > 0 && !isCompacted {
		p.noteOnce("the readers of topic %s get the replayed events after newer events; %s", topic, compareAdvice)
	}
	return reason, nil
}

// takersOf returns the groups that would process a copy of l in its original topic, apart from the steps of l's own job.
// services has the groups that use this library.
func (p *Plan) takersOf(ctx context.Context, l DeadLetter) (groups, services []string, _ error) {
	readers, err := p.readersOf(ctx, l.Origin.Topic)
	for _, r := range readers {
		if l.job != "" {
			isOwnStep := slices.ContainsFunc(p.jobs[l.job].job.Steps, func(s stream.Step) bool { return s.Group == r.group })
			if r.isStep || isOwnStep {
				continue
			}
		}

		groups = append(groups, r.group)
		if r.isService {
			services = append(services, r.group)
		}
	}
	return groups, services, err
}
