package redrive

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/cmd/fencectl/internal/cli"
	"github.com/kafkafence/persistence/cmd/fencectl/internal/cluster"
	"github.com/kafkafence/persistence/internal/definition"
)

// Plan says which of the pending dead letters a run replays, and where to. NewPlan makes all decisions in one goroutine. Replay then
// uses the plan in one goroutine for each partition. The parts that change meanwhile name their locks.
type Plan struct {
	// Tally predicts the outcome of Replay.
	Tally Tally
	// Problems are the reasons why nothing may be replayed.
	Problems []error

	cfg    Config
	client *cluster.Client
	topic  kadm.TopicDetail // the dead-letter topic
	topics *topicCache      // the configuration and the readers of the other topics

	lastOffsets map[int32]int64    // the last offset to process, for each partition with pending dead letters
	targets     *targetSet         // the limits of each target topic, and statistics about its planned records
	withheld    withheldDeliveries // the addressees that must not get a letter, each with the reason
	duplicates  *duplicateIndex    // the records of the pending letters, and their earlier copies
	planned     replaySet          // the planned replays of the records that have several letters
	replayedAt  map[delivery]int64 // the timestamp of each receipt in a job's redrive topic

	// jobs has the description of each job that has a selected letter, and follows its replayed records. The key is the job's name.
	// Replay adds the records under replayer.mu.
	jobs          map[string]*outcomeWatcher
	redriveTopics map[string]bool  // whether each job's redrive topic exists, by topic name; Replay creates the missing topics
	receiptsFrom  map[string]int64 // by job, the time before which receipts may have been deleted; 0 if none were

	// These are nil until the plan meets a job's late event. indexLateRecords then fills them from the whole topic.
	firstLateRecords firstLateRecords      // the late record that is replayed for each missed event
	lastMissedAt     map[missedEvent]int64 // the newest timestamp of the late records of each missed event

	// These keep a check or a note from being repeated for each letter.
	checkedTargets  map[[2]string]bool  // the pairs of job and target topic that checkJob has checked
	duplicateErrors map[[2]string]error // the results of copyReaders.check, by job and original topic
	printedNotes    map[string]bool     // the texts that noteOnce has printed
}

// NewPlan reads and validates the pending dead letters in the given partitions of t, the dead-letter
// topic. It writes nothing. Failed validations are returned in Plan.Problems, not as an error.
func NewPlan(ctx context.Context, client *cluster.Client, cfg Config, t kadm.TopicDetail, partitions []int32) (*Plan, error) {
	p := &Plan{
		Tally:           newTally(),
		cfg:             cfg,
		client:          client,
		topic:           t,
		topics:          newTopicCache(client),
		lastOffsets:     make(map[int32]int64),
		withheld:        make(withheldDeliveries),
		planned:         make(replaySet),
		replayedAt:      make(map[delivery]int64),
		jobs:            make(map[string]*outcomeWatcher),
		redriveTopics:   make(map[string]bool),
		receiptsFrom:    make(map[string]int64),
		checkedTargets:  make(map[[2]string]bool),
		duplicateErrors: make(map[[2]string]error),
		printedNotes:    make(map[string]bool),
	}
	p.targets = &targetSet{cfg: &p.cfg, client: client, topics: p.topics, byName: make(map[string]*target)}
	p.duplicates = newDuplicateIndex(&p.cfg, client, p.topics, p.targets)

	committed, err := p.committedOffsets(ctx)
	if err != nil {
		return nil, err
	}
	if err := p.duplicates.build(ctx, t, committed, partitions); err != nil {
		return nil, err
	}

	originals := newOriginalReader(client)
	for _, id := range partitions {
		if p.cfg.MaxRecords > 0 && p.Tally.TotalReplayed() >= p.cfg.MaxRecords {
			break
		}
		var lookupErr error // failure to read an original record or to describe a target
		err := p.client.ReadCommittedFrom(ctx, t, id, p.duplicates.progress[id], func(r *kgo.Record) (more bool) {
			if r.Offset >= p.duplicates.ends[id] { // it has arrived since the index was built
				return false
			}
			p.lastOffsets[id] = r.Offset
			l, err := parseDeadLetter(r)
			switch {
			case err != nil && p.cfg.SkipMalformed:
				p.Tally.Malformed++
			case err != nil:
				p.Problems = append(p.Problems, fmt.Errorf("record %d of partition %d of %s is not a valid dead letter: %s; --skip-malformed skips such records",
					r.Offset, id, r.Topic, strings.ReplaceAll(err.Error(), "\n", ", ")))
			case !p.cfg.selects(l):
				p.Tally.Skipped++
			default:
				if lookupErr = p.add(ctx, l, originals); lookupErr != nil {
					return false
				}
			}
			return p.cfg.MaxRecords == 0 || p.Tally.TotalReplayed() < p.cfg.MaxRecords
		})
		if err = cmp.Or(err, lookupErr); err != nil {
			return nil, err
		}
	}
	p.Problems = append(p.Problems, p.targets.checkTargets(ctx)...)
	return p, nil
}

// committedOffsets returns the redrive group's offsets. It returns a *cli.UsageError if the group
// has offsets for another topic, since it then probably belongs to a service.
func (p *Plan) committedOffsets(ctx context.Context) (kadm.OffsetResponses, error) {
	committed, err := p.client.Offsets(ctx, p.cfg.Group)
	if err != nil {
		return nil, err
	}
	for topic := range committed {
		if topic != p.cfg.Topic {
			return nil, &cli.UsageError{Err: fmt.Errorf("--group %q has offsets for topic %s, so another consumer uses it; omit --group or choose an unused group", p.cfg.Group, topic)}
		}
	}
	return committed, nil
}

// add plans a selected dead letter.
func (p *Plan) add(ctx context.Context, l DeadLetter, originals *originalReader) error {
	if err := p.withhold(ctx, l); err != nil {
		return err
	}
	if err := p.indexLateRecords(ctx, l); err != nil {
		return err
	}
	if err := p.withholdCopied(ctx, l, originals); err != nil {
		return err
	}
	if err := p.checkDuplicates(ctx, l); err != nil {
		return err
	}
	if err := p.withholdRebuilt(ctx, l); err != nil {
		return err
	}
	parts, err := p.lettersToWrite(ctx, l, originals, &p.Tally)
	if err != nil {
		return err
	}
	for _, l := range parts {
		if err := p.checkJob(ctx, l); err != nil {
			return err
		}
		target, err := p.targets.targetFor(ctx, l)
		if err != nil {
			return err
		}
		if err := p.targets.readKeysIfCompacted(ctx, l, target); err != nil {
			return err
		}

		l, reason, err := p.duplicates.withoutReplayed(ctx, l, p.planned, p.client.ReadCommittedFrom)
		if err != nil {
			return err
		}
		if reason != nil {
			p.Tally.addLeftOut(l, reason)
			continue
		}

		destination := p.cfg.destination(l, target)
		if reason := target.checkCopy(l); reason != nil {
			p.requireKnownPolicy(destination.Topic)
			p.Tally.addFailure(l, reason)
			continue
		}
		if err := target.checkSize(p.cfg.recordFor(l, destination)); err != nil {
			p.Tally.addFailure(l, err)
			continue
		}
		target.add(l, destination)
		p.duplicates.note(l, p.planned)
		if l.isFromJob() {
			p.jobs[l.job].watchStepsOf(l, destination.Topic)
			p.noteOutOfOrder(l)
		}
		p.Tally.Replayed[destination]++
		if p.cfg.OnPlanned != nil {
			p.cfg.OnPlanned(l, destination)
		}
	}
	return nil
}

// lettersToWrite returns a letter for each record that the replay of l writes, with the parts that an oversized letter omits and without
// the withheld addressees. It counts in tally what cannot be replayed, or is skipped.
func (p *Plan) lettersToWrite(ctx context.Context, l DeadLetter, originals *originalReader, tally *Tally) (parts []DeadLetter, err error) {
	if l, err = originals.restoreOmitted(ctx, l); err == nil {
		parts, err = l.split(p.firstLateRecords)
	} else if !errors.Is(err, errOriginalGone) {
		return nil, err
	}
	parts, reasons := p.withheld.filter(parts)
	if err != nil {
		reasons = append(reasons, err)
	}
	for _, reason := range reasons {
		tally.addLeftOut(l, reason)
	}
	if len(parts)+len(reasons) == 0 {
		tally.Skipped++
	}
	return parts, nil
}

// indexLateRecords fills p.firstLateRecords when the plan meets its first late event. It reads the whole topic, including what was replayed.
func (p *Plan) indexLateRecords(ctx context.Context, l DeadLetter) error {
	if !l.isLateEvent() || p.firstLateRecords != nil {
		return nil
	}
	p.firstLateRecords = make(firstLateRecords)
	p.lastMissedAt = make(map[missedEvent]int64)

	// If a rebuild has undone a replay, the first late record after that replay takes the place of the earlier late records.
	undoneAt := make(map[missedEvent]int64)
	add := func(r *kgo.Record) bool {
		late, err := parseDeadLetter(r)
		if err != nil {
			return true
		}
		p.updateLastMissedAt(late)

		isSettled := func(addressee string) bool {
			replayedAt := p.replayedAt[delivery{late.id(), addressee}]
			if replayedAt > 0 && p.topics.isLostInRebuild(late, addressee, replayedAt, math.MaxInt64) {
				undoneAt[late.missedBy(addressee)] = replayedAt
			}
			return late.Timestamp.UnixMilli() <= undoneAt[late.missedBy(addressee)]
		}
		late.outputsAndLinks = slices.DeleteFunc(late.outputsAndLinks, isSettled)
		late.stepGroups = slices.DeleteFunc(late.stepGroups, isSettled)
		p.firstLateRecords.add(late)
		return true
	}

	for id := range int32(len(p.topic.Partitions)) {
		if err := p.client.ReadCommittedFrom(ctx, p.topic, id, 0, add); err != nil {
			return err
		}
	}
	return nil
}

func (p *Plan) updateLastMissedAt(l DeadLetter) {
	if !l.isLateEvent() {
		return
	}
	for _, addressee := range l.stepGroups {
		p.lastMissedAt[l.missedBy(addressee)] = max(p.lastMissedAt[l.missedBy(addressee)], l.Timestamp.UnixMilli())
	}
}

// describeJob returns a job's stored description, which it reads once.
func (p *Plan) describeJob(ctx context.Context, name string) (definition.Description, error) {
	if w, known := p.jobs[name]; known {
		return w.job, nil
	}
	stored, err := p.client.Definition(ctx, name)
	if err != nil {
		return stored.Description, err
	}
	p.jobs[name] = newOutcomeWatcher(p.client, stored.Description)
	return stored.Description, p.topics.readStepsOf(ctx, stored.Description)
}

// checkJob adds a problem if l's job cannot take it. It checks each job and target once.
func (p *Plan) checkJob(ctx context.Context, l DeadLetter) error {
	route := [2]string{l.job, p.cfg.topicFor(l)}
	if !l.isFromJob() || p.checkedTargets[route] {
		return nil
	}
	p.checkedTargets[route] = true
	job, err := p.describeJob(ctx, l.job)
	switch {
	case err != nil:
		return err
	case p.cfg.TargetTopic != "":
		p.Problems = append(p.Problems, fmt.Errorf("the records of job %s go only to the steps and outputs that have missed them: omit --to", l.job))
	case job.Bounded:
		p.Problems = append(p.Problems, fmt.Errorf("job %s has run with Config.Bounded, and takes no records after its end: fix the cause, and run it under a new name", l.job))
	case l.returnsToSource():
		settings, err := p.topics.settingsOf(ctx, l.Original.Topic)
		if err != nil {
			return err
		}
		if settings["message.timestamp.type"] == "LogAppendTime" && !p.cfg.UseCurrentTime {
			p.Problems = append(p.Problems, fmt.Errorf("source %s has message.timestamp.type=LogAppendTime, so replayed events get the current time, "+
				"and without Source.Time count in the current windows: pass --now to accept that", l.Original.Topic))
		}
	}
	return nil
}

// noteOutOfOrder names the steps that take l although they cannot tell whether they have had a newer event.
func (p *Plan) noteOutOfOrder(l DeadLetter) {
	for _, addressee := range l.addressees() {
		for _, r := range l.recipientsOf(p.jobs[l.job].job, addressee) {
			switch {
			case r.Kind == "fold":
				p.noteOnce("fold %s of job %s gets the replayed events after newer events; %s", r.Name, l.job, compareAdvice)
			case r.isJoined && r.keepsNewest():
				p.noteOnce("step %s of job %s gets the replayed events through a join, and cannot always tell that their pairs are old; "+
					"if a source has ArrivalTime, or several events can have one timestamp, or the step has another key than the join, "+
					"check the rows of the replayed keys until the join's range has passed", r.Name, l.job)
			}
		}
	}
}

const compareAdvice = "code that keeps only a key's last value must compare times or versions, or the replay brings an old value back"

// requireKnownPolicy blocks the replay if a record would be withheld only because the ACLs hide a topic's configuration.
func (p *Plan) requireKnownPolicy(topic string) {
	if problem := p.topics.checkPolicyKnown(topic); problem != nil {
		p.addProblemOnce(problem)
	}
}

func (p *Plan) addProblemOnce(problem error) {
	isReported := slices.ContainsFunc(p.Problems, func(other error) bool { return other.Error() == problem.Error() })
	if !isReported {
		p.Problems = append(p.Problems, problem)
	}
}

func (p *Plan) noteOnce(format string, args ...any) {
	text := fmt.Sprintf(format, args...)
	if !p.printedNotes[text] {
		p.printedNotes[text] = true
		p.client.Note("%s", text)
	}
}

func (p *Plan) HasJob() bool { return len(p.jobs) > 0 }
