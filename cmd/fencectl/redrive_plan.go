package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
)

// redrivePlan is what is to be done.
type redrivePlan struct {
	lastOffsets map[int32]int64 // each partition's last letter; none: there is nothing to do
	targets     map[string]*target
	Tally       Tally // what there is to replay and to pass over
}

// NewPlan reads and validates the pending dead letters in the given partitions of t, the dead-letter
// topic. It writes nothing. Failed validations are returned in Plan.Problems, not as an error.
func (s *session) plan(ctx context.Context, t kadm.TopicDetail, partitions []int32) (redrivePlan, error) {
	p := redrivePlan{lastOffsets: make(map[int32]int64), targets: make(map[string]*target), Tally: newTally()}
	committed, err := s.committedOffsets(ctx)
	if err != nil {
		return p, err
	}
	if len(committed[s.redrive.Topic]) == 0 {
		s.note("group %s has no offsets for topic %s, so it starts at the earliest dead letter; if it has run before, its offsets have expired (offsets.retention.minutes) and dead letters would be replayed again",
			s.group, s.redrive.Topic)
	}
	var faults []error
	originals := s.originals()
	for _, id := range partitions {
		if s.redrive.MaxRecords > 0 && p.Tally.TotalReplayed() == s.redrive.MaxRecords {
			break
		}
		from := int64(0)
		if o, ok := committed.Lookup(s.redrive.Topic, id); ok {
			from = max(o.At, 0)
		}
		var lookupErr error // failure to read an original record or to describe a target
		err := s.ReadCommittedFrom(ctx, t, id, from, func(r *kgo.Record) (more bool) {
			p.lastOffsets[id] = r.Offset
			l, err := parseDeadLetter(r)
			switch {
			case err != nil && s.redrive.SkipMalformed:
				p.Tally.Malformed++
			case err != nil:
				faults = append(faults, fmt.Errorf("record %d of partition %d of %s is not a valid dead letter: %s; --skip-malformed skips such records",
					r.Offset, id, r.Topic, strings.ReplaceAll(err.Error(), "\n", ", ")))
			case !s.redrive.selects(l):
				p.Tally.Skipped++
			default:
				if l, err = originals.restoreOmitted(ctx, l); errors.Is(err, errOriginalGone) {
					p.Tally.addFailure(l, err)
					break
				} else if err != nil {
					lookupErr = err
					return false
				}
				target, err := p.targetFor(ctx, s, l)
				if err != nil {
					lookupErr = err
					return false
				}
				if err := target.checkSize(l); err != nil {
					p.Tally.addFailure(l, err)
					break
				}
				destination := s.redrive.destination(l, target, s.repartition.partitioner)
				target.add(l, destination)
				p.Tally.Replayed[destination]++
				if s.redrive.dryRun {
					s.printDeadLetter(l, destination)
				}
			}
			return s.redrive.MaxRecords == 0 || p.Tally.TotalReplayed() < s.redrive.MaxRecords
		})
		if err = cmp.Or(err, lookupErr); err != nil {
			return p, err
		}
	}
	if faults = append(faults, s.checkTargets(ctx, p.targets)...); len(faults) > 0 {
		return p, s.reportBlockedRedrive(faults)
	}
	return p, nil
}

// committedOffsets returns the redrive group's offsets. It returns a *cli.UsageError if the group
// has offsets for another topic, since it then probably belongs to a service.
func (s *session) committedOffsets(ctx context.Context) (kadm.OffsetResponses, error) {
	committed, err := s.adm.FetchOffsets(ctx, s.group)
	if errors.Is(err, kerr.GroupIDNotFound) {
		return nil, nil
	} else if err != nil {
		return nil, fmt.Errorf("fetching offsets of group %s: %w", s.group, err)
	}
	for topic := range committed {
		if topic != s.redrive.Topic {
			return nil, &usageError{fmt.Errorf("--group %q has offsets for topic %s, so another consumer uses it; omit --group or choose an unused group", s.group, topic)}
		}
	}
	return committed, nil
}
