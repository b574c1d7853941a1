package redrive

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/cmd/fencectl/internal/cluster"
	"github.com/kafkafence/persistence/internal/base/wait"
	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/internal/engine/link/ledger"
	"github.com/kafkafence/persistence/internal/format"
)

// This file reads a job's topics after a replay, until the outcomes are known.

const (
	confirmTimeout  = 20 * time.Second // twice the time that members can need to find a new redrive topic
	confirmInterval = 500 * time.Millisecond
)

// MemberCheck reports whether a group has members.
type MemberCheck func(ctx context.Context, group string) (bool, error)

// Confirm waits for jobs to process what Replay has written, and corrects its tally. A record that is late or fails again becomes
// a failure, unless it has counted in some windows. If an outcome stays unknown, Confirm counts it as unconfirmed, and prints why.
func (p *Plan) Confirm(ctx context.Context, tally *Tally, hasMembers MemberCheck) {
	ctx, cancel := context.WithTimeout(ctx, confirmTimeout)
	defer cancel()

	for name, w := range p.jobs {
		err := w.await(ctx, hasMembers)
		for _, r := range w.replays {
			if r.failure.Err != nil {
				tally.Replayed[r.to]--
				tally.Failures = append(tally.Failures, r.failure)
			}
		}
		for _, note := range w.partlyCounted {
			p.client.Note("%s", note)
		}

		unread, stored := w.countUnconfirmed(w.committed)
		tally.Unconfirmed += unread + stored
		if ctx.Err() != nil {
			err = fmt.Errorf("%d were not seen to be processed in time, and %d wait for their event time", unread, stored)
		}
		if unread+stored > 0 {
			p.client.Note("cannot tell whether job %s takes %d of the records: %v; any that it refuses will be new late records or dead letters, which --dry-run lists",
				name, unread+stored, err)
		}
		if w.missedResults > 0 {
			p.client.Note("meanwhile, %d results or timers of job %s were late or have failed; they may stem from the replayed records", w.missedResults, name)
		}
	}
}

// outcomeWatcher reads the topics of one job, to learn the outcomes of its replayed records.
type outcomeWatcher struct {
	outcomes
	client *cluster.Client

	inputs      map[string]bool   // the sources and links that get replayed records
	stateTopics map[string]string // the state topic of each group that is to process them

	startErr    error // it does not prevent the replay, which needs fewer ACLs
	nextOffsets map[TopicPartition]int64
	committed   map[string]kadm.OffsetResponses // by group, from before the last complete read
}

func newOutcomeWatcher(client *cluster.Client, job definition.Description) *outcomeWatcher {
	return &outcomeWatcher{
		job:           job,
		unlocated:     make(map[digest][]*replay),
		byPosition:    make(map[position]*replay),
		waitingEvents: make(map[stateEntry]*replay),
		ledgers:       make(map[TopicPartition]ledger.Link),
		client:        client,
		inputs:        make(map[string]bool),
		stateTopics:   make(map[string]string),
		nextOffsets:   make(map[TopicPartition]int64),
	}
}

// watchStepsOf adds the steps that l reaches when it is written to target.
func (w *outcomeWatcher) watchStepsOf(l DeadLetter, target string) {
	for _, step := range w.job.Steps {
		for _, in := range step.Inputs {
			isReader := in.Topic == target && slices.Contains(l.stepGroups, step.Group)
			isReceiver := in.From != "" && slices.Contains(l.outputsAndLinks, in.Topic)
			if isReader || isReceiver {
				w.inputs[in.Topic] = true
				w.stateTopics[step.Group] = step.StateTopic
			}
		}
	}
}

type watchedTopic struct {
	name    string
	observe func(*kgo.Record)
}

// topics returns what to read, in the order in which a record passes through it.
func (w *outcomeWatcher) topics() []watchedTopic {
	all := []watchedTopic{{format.RedriveTopic(w.job.Job), w.observeInput}}
	for name := range w.inputs {
		all = append(all, watchedTopic{name, w.observeInput})
	}
	for _, name := range w.stateTopics {
		all = append(all, watchedTopic{name, w.observeState})
	}
	all = append(all, watchedTopic{w.job.LateTopic, w.observeLetter})
	if w.job.DeadLetterTopic != "" {
		all = append(all, watchedTopic{w.job.DeadLetterTopic, w.observeLetter})
	}
	return all
}

// noteEndOffsets notes where the topics end before the replay.
func (w *outcomeWatcher) noteEndOffsets(ctx context.Context) error {
	var names []string
	for _, t := range w.topics() {
		names = append(names, t.name)
	}
	ends, err := w.client.Admin.ListEndOffsets(kadm.WithAuthorizedOps(ctx), names...) // the cache may lack the redrive topic
	ends.Each(func(end kadm.ListedOffset) { w.nextOffsets[TopicPartition{end.Topic, end.Partition}] = end.Offset })
	return cmp.Or(err, ends.Error())
}

// await returns nil once all outcomes are known, or else why they are not.
func (w *outcomeWatcher) await(ctx context.Context, hasMembers MemberCheck) error {
	if w.startErr != nil {
		return fmt.Errorf("listing the ends of its topics: %w", w.startErr)
	}
	group := w.job.Steps[0].Group // each member runs all steps
	running, err := hasMembers(ctx, group)
	if err != nil {
		return err
	}
	if !running {
		return fmt.Errorf("group %s has no members, so they wait until the job starts", group)
	}

	for wait.Sleep(ctx, confirmInterval) {
		if err := w.poll(ctx); err != nil {
			return err
		}
		if unread, stored := w.countUnconfirmed(w.committed); unread+stored == 0 {
			return nil
		}
	}
	return ctx.Err()
}

// poll fetches the groups' offsets, and then reads all that was committed with them.
func (w *outcomeWatcher) poll(ctx context.Context) (err error) {
	committed := make(map[string]kadm.OffsetResponses)
	for _, group := range append(slices.Collect(maps.Keys(w.stateTopics)), w.redriveReaderGroup()) {
		committed[group], err = w.client.Offsets(ctx, group)
		if err != nil {
			return err
		}
	}

	// While the job is still passing records on, the later topics could name events that were not seen in their links yet.
	topics := w.topics()
	if err := w.read(ctx, topics[0]); err != nil || !w.areForwarded(committed[w.redriveReaderGroup()]) {
		return err
	}

	w.committed = nil // after a partial read, an event can have left the state without its late record being seen
	for _, t := range topics[1:] {
		if err := w.read(ctx, t); err != nil {
			return err
		}
	}
	w.committed = committed
	return nil
}

func (w *outcomeWatcher) read(ctx context.Context, topic watchedTopic) error {
	t, err := w.client.Topic(ctx, topic.name)
	if err != nil {
		return err
	}

	for id := range t.Partitions {
		partition := TopicPartition{t.Topic, id}
		start, _, err := w.client.OffsetRange(ctx, t.Topic, id)
		if err != nil {
			return err
		}
		if start > w.nextOffsets[partition] {
			return fmt.Errorf("records of topic %s were deleted before they could be examined", t.Topic)
		}

		err = w.client.ReadStable(ctx, t, id, w.nextOffsets[partition], func(r *kgo.Record) bool {
			topic.observe(r)
			w.nextOffsets[partition] = r.Offset + 1
			return true
		})
		if err != nil {
			return err
		}
	}
	return nil
}
