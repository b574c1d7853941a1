package redrive

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/cmd/fencectl/internal/cli"
	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/internal/format"
)

// This file finds who must not get a replayed record. Plan.add asks four questions, in this order:
//
//   - withhold: has an addressee in a job had the record, is the addressee gone, or could the record replace newer data there?
//   - withholdCopied: has an earlier run replayed the letter?
//   - checkDuplicates: would another service process the event twice?
//   - withholdRebuilt: has a rebuild or an offset reset retried the event already?

type delivery struct{ letterID, addressee string }

// wholeLetter is the addressee of a letter that no job has written.
const wholeLetter = ""

// withheldDeliveries has the deliveries to omit, each with the reason to report. That is nil for those that were made before.
type withheldDeliveries map[delivery]error

// filter removes from each letter the addressees that must not get it, and drops the letters that have none left. It also returns
// the distinct reasons.
func (w withheldDeliveries) filter(parts []DeadLetter) (kept []DeadLetter, reasons []error) {
	for _, l := range parts {
		isWithheld := func(addressee string) bool {
			reason, found := w[delivery{l.id(), addressee}]
			if reason != nil && !slices.Contains(reasons, reason) {
				reasons = append(reasons, reason)
			}
			return found
		}
		l.outputsAndLinks = slices.DeleteFunc(l.outputsAndLinks, isWithheld)
		l.stepGroups = slices.DeleteFunc(l.stepGroups, isWithheld)
		isReplayedWhole := !l.isFromJob() && !isWithheld(wholeLetter)
		if isReplayedWhole || l.hasAddressees() {
			kept = append(kept, l)
		}
	}
	return kept, reasons
}

func (w withheldDeliveries) add(letter string, reason error, addressees ...string) {
	for _, addressee := range addressees {
		if _, found := w[delivery{letter, addressee}]; !found {
			w[delivery{letter, addressee}] = reason
		}
	}
}

const overwriteAdvice = "to replay it anyway, pass --overwrite and an unused --group"

// withhold adds to p.withheld each addressee of a job's letter that has had it, no longer exists, or could lose newer data by it.
func (p *Plan) withhold(ctx context.Context, l DeadLetter) error {
	if !l.isFromJob() {
		return nil
	}
	if err := p.readReceipts(ctx, l.job); err != nil {
		return err
	}

	mayLackReceipt := p.receiptsFrom[l.job] > 0 && l.Timestamp.UnixMilli() <= p.receiptsFrom[l.job]
	if mayLackReceipt && !p.duplicates.hadProgress[l.Partition] && !p.cfg.AllowDuplicates {
		p.withheld.add(l.id(), p.duplicates.mayBeReplayed("the oldest records of topic %s are deleted", format.RedriveTopic(l.job)), l.addressees()...)
	}

	job, err := p.describeJob(ctx, l.job)
	if err != nil {
		return err
	}
	if gone := l.unreachableIn(job); len(gone) > 0 {
		p.withheld.add(l.id(), fmt.Errorf("job %s no longer passes it to %s; if a later version does, replay it with an unused --group",
			l.job, strings.Join(gone, ", ")), gone...)
	}
	if p.cfg.Overwrite {
		return nil
	}

	for _, addressee := range l.addressees() {
		if _, isWithheld := p.withheld[delivery{l.id(), addressee}]; isWithheld {
			continue
		}

		for _, r := range l.compactionRisks(job, addressee) {
			mayBeCompacted, err := p.topics.mayBeCompacted(ctx, r.topic)
			if err != nil {
				return err
			}
			if mayBeCompacted {
				p.requireKnownPolicy(r.topic)
				p.withheld.add(l.id(), r.reason, addressee)
			}
		}

		if reason := l.checkJoins(job, addressee); reason != nil {
			p.withheld.add(l.id(), reason, addressee)
		}

		if !p.cfg.UseCurrentTime {
			continue
		}
		if reason := l.checkCurrentTime(job, addressee); reason != nil {
			p.withheld.add(l.id(), reason, addressee)
		}
	}
	return nil
}

// readReceipts withholds all that a job's redrive topic shows as replayed. It reads each job's topic once.
func (p *Plan) readReceipts(ctx context.Context, job string) error {
	name := format.RedriveTopic(job)
	if _, known := p.redriveTopics[name]; known {
		return nil
	}
	t, err := p.client.Topic(ctx, name)
	p.redriveTopics[name] = err == nil
	if errors.Is(err, kerr.UnknownTopicOrPartition) {
		return nil
	} else if err != nil {
		return err
	}

	start, _, err := p.client.OffsetRange(ctx, name, 0)
	if err != nil {
		return err
	}
	if start > 0 {
		p.receiptsFrom[job] = math.MaxInt64
	}

	return p.client.ReadCommittedFrom(ctx, t, 0, 0, func(r *kgo.Record) bool {
		p.receiptsFrom[job] = min(p.receiptsFrom[job], r.Timestamp.UnixMilli())
		letter := string(format.LastHeader(r.Headers, format.StreamLetter))
		for _, addressee := range parseAddress(r).addressees() {
			p.withheld.add(letter, nil, addressee)
			p.replayedAt[delivery{letter, addressee}] = r.Timestamp.UnixMilli()
		}
		return true
	})
}

// withholdCopied withholds the only letter of a record if the target has its copy. Replay need not check again, because a
// later run of the group moves the progress past the letter. For a job, readReceipts does this.
func (p *Plan) withholdCopied(ctx context.Context, l DeadLetter, originals *originalReader) error {
	if l.isFromJob() || p.duplicates.isRepeated(l) {
		return nil
	}
	l, err := originals.restoreOmitted(ctx, l)
	if errors.Is(err, errOriginalGone) { // lettersToWrite reports that
		return nil
	} else if err != nil {
		return err
	}
	if _, err := p.targets.targetFor(ctx, l); err != nil {
		return err
	}

	reason, err := p.duplicates.checkEarlierCopies(ctx, l, p.client.ReadCommittedFrom)
	if reason != nil {
		p.withheld.add(l.id(), reason, wholeLetter)
	}
	return err
}

// checkDuplicates withholds l, or blocks the replay, if a service that has processed the original would also process the copy.
//
// Only this library's services stop a replay, because they rely on getting each event once. Other consumers are named in a note.
// In a compacted topic, the compactionGuard lets a copy only repeat the current value of its key, so the readers there also get just a note.
func (p *Plan) checkDuplicates(ctx context.Context, l DeadLetter) error {
	topic := l.Original.Topic
	returnsToInput := cmp.Or(p.cfg.TargetTopic, topic) == topic
	if l.isFromJob() {
		returnsToInput = l.returnsToSource()
	}
	if !returnsToInput || p.cfg.AllowDuplicates {
		return nil
	}

	route := [2]string{l.job, topic}
	if _, isKnown := p.duplicateErrors[route]; !isKnown {
		found, err := p.copyReadersOf(ctx, l)
		if err != nil {
			return err
		}
		p.duplicateErrors[route] = found.check(l)
		p.noteCopyReaders(l, found)
	}

	switch reason := p.duplicateErrors[route]; {
	case reason == nil:
	case l.isFromJob():
		p.withheld.add(l.id(), reason, l.stepGroups...)
	default: // a flow's replay has no receipts, so the progress must not pass a record that a later run is to replay
		p.addProblemOnce(reason)
	}
	return nil
}

// copyReaders has the groups that would process a copy of a dead letter in its original topic, apart from the steps of the letter's own job.
type copyReaders struct {
	groups   []string
	services []string // the groups that use this library, unless the topic is compacted
	missedBy int      // how many of the groups have missed the original
}

// retiredAdvice applies to a group without members. Such a group still counts, because its service may only be stopped.
const retiredAdvice = "if a service is retired, delete its group with kafka-consumer-groups.sh --delete"

// check returns the reason not to replay the dead letters with the job and the original topic of l, or nil.
func (t copyReaders) check(l DeadLetter) error {
	if len(t.services) <= t.missedBy {
		return nil
	}

	names := strings.Join(t.services, ", ")
	if l.isFromJob() {
		return fmt.Errorf("source %s is also read by the groups %s, which would process the event twice; "+
			"%s and pass an unused --group; if they ignore duplicates, or you will correct their results, pass --allow-duplicates and an unused --group",
			l.Original.Topic, names, retiredAdvice)
	}
	return fmt.Errorf("topic %s is read by the groups %s, so a service that has not failed would process the events twice: "+
		"%s; otherwise create a topic with the same partition count, add it to the inputs of the failed service, and name it with --to; "+
		"or pass --allow-duplicates if the other services ignore duplicates", l.Original.Topic, names, retiredAdvice)
}

// noteCopyReaders prints the effects of a replay that do not prevent it.
func (p *Plan) noteCopyReaders(l DeadLetter, t copyReaders) {
	topic := l.Original.Topic
	if len(t.groups) > t.missedBy && t.check(l) == nil {
		p.noteOnce("the groups %s get every record that returns to topic %s, even if they have processed the original", strings.Join(t.groups, ", "), topic)
	}
	if !l.isFromJob() && len(t.services) > 0 {
		p.noteOnce("the readers of topic %s get the replayed events after newer events; %s", topic, compareAdvice)
	}
}

func (p *Plan) copyReadersOf(ctx context.Context, l DeadLetter) (t copyReaders, _ error) {
	readers, err := p.topics.readersOf(ctx, l.Original.Topic)
	if err != nil {
		return t, err
	}
	settings, err := p.topics.settingsOf(ctx, l.Original.Topic)
	if err != nil {
		return t, err
	}
	isCompacted := strings.Contains(settings["cleanup.policy"], "compact")

	if !l.isFromJob() {
		t.missedBy = 1 // the dead letter does not say which of the groups has written it
	}
	for _, r := range readers {
		if l.isFromJob() {
			isOwnStep := slices.ContainsFunc(p.jobs[l.job].job.Steps, func(s definition.Step) bool { return s.Group == r.group })
			if r.isStep || isOwnStep {
				continue
			}
		}

		t.groups = append(t.groups, r.group)
		if r.isService && !isCompacted {
			t.services = append(t.services, r.group)
		}
	}
	return t, nil
}

// withholdRebuilt withholds l from the services that have begun a rebuild since they missed its event. A rebuild retries each event
// that it reads, and writes a new dead letter or late record if the event fails again. An offset reset counts as a rebuild if the
// service says so; see format.Backlog.
func (p *Plan) withholdRebuilt(ctx context.Context, l DeadLetter) error {
	if (l.isFromJob() && !l.returnsToSource()) || p.cfg.AllowDuplicates {
		return nil
	}
	readers, err := p.topics.readersOf(ctx, cmp.Or(p.cfg.TargetTopic, l.Original.Topic))
	if err != nil {
		return err
	}

	if !l.isFromJob() {
		if reason := checkAllRebuilt(l, readers, p.duplicates.lastFailure(l)); reason != nil {
			p.withheld.add(l.id(), reason, wholeLetter)
		}
		return nil
	}

	for _, r := range readers {
		// An event's first late record is replayed on behalf of its later late records.
		missedAt := max(l.Timestamp.UnixMilli(), p.lastMissedAt[l.missedBy(r.group)])
		if reason := r.checkRebuilt(l, missedAt); reason != nil {
			p.withheld.add(l.id(), reason, r.group)
		}
	}
	return nil
}

// checkAllRebuilt returns the reason not to replay a letter that does not name its service, or nil if any service may still need it.
// missedAt is the record's last failure. If the record has failed in the rebuild too, the duplicateIndex replays one of its letters.
func checkAllRebuilt(l DeadLetter, readers []reader, missedAt int64) (reason error) {
	for _, r := range readers {
		if !r.isService {
			continue
		}
		reason = r.checkRebuilt(l, missedAt)
		if reason == nil {
			return nil
		}
	}
	return reason
}

// skippedAdvice applies to a loop's dead letter whose event may have been skipped after an offset reset.
const skippedAdvice = "print the state that the event changes with fencectl get KEY --snapshots TOPIC; " +
	"if it lacks the event, run this command again with --allow-duplicates, an unused --group, and --match with a part of the event's error; " +
	"add --dry-run first, because a new group also revisits the other withheld records; " +
	"if the dry run lists a record that must not be replayed, produce the event to its topic yourself instead"

// checkRebuilt returns the reason not to replay l to a reader that last missed the event at the given time, or nil.
func (r reader) checkRebuilt(l DeadLetter, missedAt int64) error {
	backlog := r.backlogAt(l.Original)
	isRebuiltSince := backlog.IsRebuild() && backlog.RebuiltAt > missedAt
	if !isRebuiltSince || !backlog.MayContain(l.OriginalOffset) {
		return nil
	}

	rebuiltAt := cli.FormatTime(time.UnixMilli(backlog.RebuiltAt))
	override := "pass --allow-duplicates and an unused --group"
	if !l.isFromJob() {
		override += ", and select the record with --match"
	}

	if l.Attempts == 0 && !l.isFromJob() { // a letter with only the standard headers can have the timestamp of its original
		return fmt.Errorf("group %s was rebuilt or reset at %s, and has retried the event; if the event has failed since then, %s", r.group, rebuiltAt, override)
	}
	if l.OriginalOffset == format.Unknown && backlog.From > 0 {
		return fmt.Errorf("group %s was rebuilt or reset at %s from offset %d, and may have retried the event; if the event is older than that offset, %s",
			r.group, rebuiltAt, backlog.From, override)
	}
	// Which states the event would have changed is known only to the program, and a skipped event leaves no trace.
	if mayBeSkipped := max(l.OriginalOffset, backlog.From) < backlog.MaySkipBelow; mayBeSkipped {
		return fmt.Errorf("group %s was reset at %s, and has either retried the event, or skipped it because a state already contained a later event; %s",
			r.group, rebuiltAt, skippedAdvice)
	}
	return fmt.Errorf("group %s was rebuilt or reset at %s, after it had missed the event, so a replay would count the event twice, "+
		"and nothing needs to be done; to replay the event anyway, %s", r.group, rebuiltAt, override)
}
