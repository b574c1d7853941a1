package member

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/twmb/franz-go/pkg/kerr"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/internal/engine/failure"
	"github.com/kafkafence/persistence/internal/engine/partitionapi"
	"github.com/kafkafence/persistence/internal/kafka/producer"
	"github.com/kafkafence/persistence/internal/state/reconcile"
	"github.com/kafkafence/persistence/stream/internal/deploy"
)

// This file fits the errors of a module to a job.

const noRebuild = "Rebuild is not available for a step with links, which keep only recent events; " + deploy.SeeRecovery

// withAdvice adds the step's name and the remedies to the result of its run.
func (j *Job) withAdvice(s definition.Step, err error) error {
	if err == nil {
		return nil
	}

	failed, ok := errors.AsType[*flow.FoldError](err)
	isRecord := ok && failed.Offset >= 0 // the failure of a timer or a tick has no offset
	unwritable, isUnwritable := errors.AsType[failure.UnwritableError](err)
	isTooLarge := isUnwritable && (errors.Is(err, persistence.ErrRecordTooLarge) || errors.Is(err, kerr.MessageTooLarge))
	if isTooLarge {
		err = withSizeAdvice(s, unwritable, err)
	}

	deletedLink := j.deletedLink(err)
	switch {
	case deletedLink != "": // creating it would not bring its events back
		err = rewordedError{err, fmt.Sprintf("link %s was deleted; restart the job, which says how to continue", deletedLink)}
	case errors.Is(err, errdefs.ErrClock): // no record is at fault, and the error has its own remedy
	case isUnwritable && unwritable.IsState(): // dead letters would take valid events out of the result
	case isRecord && s.ReadsRowsFrom(failed.Topic): // a table cannot skip a change, and its reader has its own advice
	case isRecord && !j.hasDeadLetters() && !failure.IsFatal(err):
		err = withDeadLetterAdvice(err)
	case errors.Is(err, kerr.OffsetOutOfRange) && s.SourceTopic() == "" && j.Description.LinkRetention > 0:
		err = fmt.Errorf("%w; unprocessed records may have expired after Config.LinkRetention (%v); %s", err, j.Description.LinkRetention, deploy.SeeRecovery)
	}
	return fmt.Errorf("step %q: %w", s.Name, j.explainMismatch(s, err))
}

// deletedLink returns the link to which a write has failed because the link no longer exists, or "".
func (j *Job) deletedLink(err error) string {
	refused, ok := errors.AsType[*producer.TopicError](err)
	if !ok || !errors.Is(refused, kerr.UnknownTopicOrPartition) {
		return ""
	}

	for _, t := range j.Description.Topics() {
		if t.Name == refused.Topic && t.Role == definition.RoleLink {
			return t.Name
		}
	}
	return ""
}

// withSizeAdvice adds the remedies that keep a state or output that is too large.
func withSizeAdvice(s definition.Step, record failure.UnwritableError, err error) error {
	if record.IsState() {
		return fmt.Errorf("%w; %s, or raise both max.message.bytes of topic %s and kgo.ProducerBatchMaxBytes", err, howToShrinkState(s), s.StateTopic)
	}
	return fmt.Errorf("%w; to write it, raise both max.message.bytes of that topic and kgo.ProducerBatchMaxBytes", err)
}

// howToShrinkState returns the remedy for a state that exceeds the size of a record.
func howToShrinkState(s definition.Step) string {
	switch s.Kind {
	case definition.KindTableJoin, definition.KindTableOuterJoin:
		return "a join stores both rows and their result in one record, so leave out large fields"
	default:
		return "a state or aggregate is one record, so keep a large set in the Collections of a Fold"
	}
}

// withDeadLetterAdvice adds a remedy to the error of a record that has stopped the job.
func withDeadLetterAdvice(err error) error {
	return fmt.Errorf("%w; to set the record aside and continue, set Config.DeadLetters", err)
}

// explainMismatch fits a module's advice to a step. It returns other errors unchanged.
func (j *Job) explainMismatch(s definition.Step, err error) error {
	mismatch, ok := errors.AsType[*persistence.MismatchError](err)
	if !ok {
		return err
	}

	if reconcile.Agreement(mismatch.Agreement).IsOnMirror() { // the error names the failover guide, and no other remedy can work
		return err
	}

	// A step's snapshot topic has a fixed name.
	err = rewordedError{err, strings.ReplaceAll(err.Error(), "; "+reconcile.CheckSnapshotTopicAdvice, "")}

	if s.Kind == definition.KindSource {
		err = withoutSnapshotCopy(s, err)
	}
	if s.Kind == definition.KindSource && s.EmitsRows && mismatch.Mismatch == persistence.InputRecreated {
		err = fmt.Errorf("%w\nRows that only the old topic had stay in the results; write tombstones for them, or %s", err, j.Description.NewJobRemedy())
	}

	err = fmt.Errorf("%w\nThe step's consumer group is %s", err, s.Group)
	if !s.HasLinks() {
		if slices.ContainsFunc(j.Description.Steps, definition.Step.HasLinks) { // see checkNoRebuild
			return fmt.Errorf("%w\nTo choose Rebuild in code, use Config.StepOptions, because the job's steps with links refuse it", err)
		}
		return err
	}

	// The module's error has one line for each choice that the operator has.
	advisesRebuild := func(line string) bool { return strings.Contains(line, ", Rebuild) ") }
	lines := slices.DeleteFunc(strings.Split(err.Error(), "\n"), advisesRebuild)
	inputHasChanged := mismatch.Mismatch == persistence.InputRecreated || mismatch.Mismatch == persistence.OffsetAboveInput
	switch {
	case mismatch.Mismatch == persistence.OffsetBelowInput && s.SourceTopic() == "":
		lines = append(lines, "If the link has a limited retention (see Config.LinkRetention), its records may have expired unprocessed, and Accept "+
			"would leave their events out of the results. Otherwise Accept loses nothing, because the job purges only processed records, "+
			"unless the state topic is an old copy or someone else has deleted records")
	case inputHasChanged && s.SourceTopic() == "":
		lines = append(lines, "A copy of the snapshots does not help, because its ledger describes the old link: replace the step")
	}
	return rewordedError{err, strings.Join(append(lines, noRebuild), "\n")}
}

// withoutSnapshotCopy replaces the repair that copies the snapshots. The state topic of a source's step only repeats its offsets.
func withoutSnapshotCopy(s definition.Step, err error) error {
	lines := strings.Split(err.Error(), "\n")
	for i, line := range lines {
		if before, _, found := strings.Cut(line, "run fencectl copy-state"); found {
			lines[i] = fmt.Sprintf("%sstop all members, delete topic %s, and set the offsets of group %s to the first events that were not processed.",
				before, s.StateTopic, s.Group)
		}
	}
	return rewordedError{err, strings.Join(lines, "\n")}
}

type rewordedError struct {
	cause   error
	message string
}

func (e rewordedError) Error() string { return e.message }

func (e rewordedError) Unwrap() error { return e.cause }

func checkNoRebuild(s definition.Step, opts []persistence.Option) error {
	overrides := partitionapi.Resolve(opts...).OnMismatch
	for _, o := range overrides {
		if reconcile.Choose(o.Mismatch, overrides) == reconcile.Rebuild && s.HasLinks() {
			return fmt.Errorf("OnMismatch(%s, Rebuild): %s", o.Mismatch, noRebuild)
		}
	}
	return nil
}
