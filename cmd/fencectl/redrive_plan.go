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
	last    map[int32]int64 // each partition's last letter; none: there is nothing to do
	targets map[string]*target
	tally   tally // what there is to replay and to pass over
}

// NewPlan reads and validates the pending dead letters in the given partitions of t, the dead-letter
// topic. It writes nothing. Failed validations are returned in Plan.Problems, not as an error.
func (s *session) plan(ctx context.Context, t kadm.TopicDetail, partitions []int32) (redrivePlan, error) {
	p := redrivePlan{last: make(map[int32]int64), targets: make(map[string]*target), tally: newTally()}
	committed, err := s.progress(ctx)
	if err != nil {
		return p, err
	}
	if len(committed[s.redrive.topic]) == 0 {
		s.note("group %s has no offsets for topic %s, so it starts at the earliest dead letter; if it has run before, its offsets have expired (offsets.retention.minutes) and dead letters would be replayed again",
			s.group, s.redrive.topic)
	}
	var faults []error
	originals := s.originals()
	for _, id := range partitions {
		if s.redrive.max > 0 && p.tally.total() == s.redrive.max {
			break
		}
		from := int64(0)
		if o, ok := committed.Lookup(s.redrive.topic, id); ok {
			from = max(o.At, 0)
		}
		var unread error // failure to read an original record or to describe a target
		err := s.readCommittedFrom(ctx, t, id, from, func(r *kgo.Record) (more bool) {
			p.last[id] = r.Offset
			l, err := parseLetter(r)
			switch {
			case err != nil && s.redrive.skipMalformed:
				p.tally.malformed++
			case err != nil:
				faults = append(faults, fmt.Errorf("record %d of partition %d of %s is not a valid dead letter: %s; --skip-malformed skips such records",
					r.Offset, id, r.Topic, strings.ReplaceAll(err.Error(), "\n", ", ")))
			case !s.redrive.wants(l):
				p.tally.passed++
			default:
				if l, err = originals.complete(ctx, l); errors.Is(err, errGone) {
					p.tally.fail(l, err)
					break
				} else if err != nil {
					unread = err
					return false
				}
				to, err := p.target(ctx, s, l)
				if err != nil {
					unread = err
					return false
				}
				if err := to.refuses(l); err != nil {
					p.tally.fail(l, err)
					break
				}
				at := s.redrive.place(l, to, s.repartition.partitioner)
				to.goes(l, at)
				p.tally.replayed[at]++
				if s.redrive.dryRun {
					s.show(l, at)
				}
			}
			return s.redrive.max == 0 || p.tally.total() < s.redrive.max
		})
		if err = cmp.Or(err, unread); err != nil {
			return p, err
		}
	}
	if faults = append(faults, s.checkTargets(ctx, p.targets)...); len(faults) > 0 {
		return p, s.unfit(faults)
	}
	return p, nil
}

// committedOffsets returns the redrive group's offsets. It returns a *cli.UsageError if the group
// has offsets for another topic, since it then probably belongs to a service.
func (s *session) progress(ctx context.Context) (kadm.OffsetResponses, error) {
	committed, err := s.adm.FetchOffsets(ctx, s.group)
	if errors.Is(err, kerr.GroupIDNotFound) {
		return nil, nil
	} else if err != nil {
		return nil, fmt.Errorf("fetching offsets of group %s: %w", s.group, err)
	}
	for topic := range committed {
		if topic != s.redrive.topic {
			return nil, &usageError{fmt.Errorf("--group %q has offsets for topic %s, so another consumer uses it; omit --group or choose an unused group", s.group, topic)}
		}
	}
	return committed, nil
}
