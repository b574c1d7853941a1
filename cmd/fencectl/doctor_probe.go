package main

import (
	"context"
	"errors"
	"fmt"
	"slices"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"

	"github.com/kafkafence/persistence/cmd/fencectl/internal/probe"
	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/kafka/wire"
)

// This file has the checks of doctor --probe.

const (
	remedyUnsafeCluster = "Results can be lost or duplicated on these brokers: do not run the service on them"
	remedyNeedsService  = "Run the probe again while the service is running"
	remedyNoGeneration  = "The producer epoch and the commit metadata must then protect the state alone, and a stale owner can make " +
		"its successor exit. Restart members automatically, and ask the brokers' vendor for KIP-447"
)

// fenceCheck begins the name of each of the probe's checks.
const fenceCheck = "fence, "

var errNeedsService = errors.New("some checks need the running service")

// checkJobFence probes with the first step that has a state topic. One step is enough, because all steps use the same brokers.
func (e *checker) checkJobFence(ctx context.Context, job definition.Description, topics jobTopics) error {
	first := slices.IndexFunc(job.Steps, func(step definition.Step) bool { return topics.exists(step.StateTopic) })
	if first < 0 {
		return e.reportProbeError(errors.New("the job has no state topic yet; start the job, or create its topics"))
	}

	var err error
	checkEach(e, job.Steps[first:first+1], func(e *checker, step definition.Step) {
		e.session, e.step = e.forStep(step), step.Name
		err = e.checkFence(ctx)
	})
	return e.reportProbeError(err)
}

// reportProbeError keeps doctor from succeeding after an unfinished probe. It returns an error only if no check has failed,
// because a failed check determines the exit status.
func (e *checker) reportProbeError(err error) error {
	switch {
	case err == nil:
	case e.failed && errors.Is(err, errNeedsService): // the checks have reported it
	case errdefs.IsAny(err, kerr.TransactionalIDAuthorizationFailed, kerr.GroupAuthorizationFailed, kerr.TopicAuthorizationFailed):
		e.report("fence", statusFail, "Allow Write on the prefix of the transactional IDs, and Read on the group and the snapshot topic", "cannot probe: %v", err)
	case e.failed:
		e.report("fence", statusWarn, "Fix the failed checks, and run the probe again", "cannot probe: %v", err)
	default:
		return fmt.Errorf("the probe did not finish: %w", err)
	}
	return nil
}

// checkFence checks the four properties of the brokers on which the fence relies.
func (e *checker) checkFence(ctx context.Context) error {
	if slices.Contains(e.inputs(), e.snapshots) { // the probe's pending offset would delay takeovers
		return fmt.Errorf("%s is both an input and the snapshot topic; correct --input or --snapshots", e.snapshots)
	}
	snapshots, err := e.client.Topic(ctx, e.snapshots)
	if err != nil {
		return err
	}
	committed, err := e.client.Offsets(ctx, e.group)
	if err != nil {
		return err
	}

	commits := summarizeCommits(committed[e.input])
	e.checkCommitMetadata(commits)

	err = probe.Run(ctx, e.client.Kafka, e.group, e.prefix, wire.Topic{Name: e.snapshots, ID: snapshots.ID}, func(p *probe.Probe) error {
		if err := e.checkPendingOffset(ctx, p); err != nil {
			return err
		}
		if err := e.checkProducerEpoch(ctx, p); err != nil {
			return err
		}
		return e.checkGeneration(ctx, p, commits.generation)
	})
	if err == nil && e.needsService {
		return errNeedsService
	}
	return err
}

// reportNeedsService reports a check that could not be made. The probe continues, but does not succeed.
func (e *checker) reportNeedsService(check, format string, args ...any) {
	e.needsService = true
	e.report(check, statusWarn, remedyNeedsService, format, args...)
}

type commitSummary struct {
	total        int
	withMetadata int   // how many have the library's metadata
	generation   int32 // the highest in that metadata, and at least 1
}

func summarizeCommits(commits map[int32]kadm.OffsetResponse) commitSummary {
	summary := commitSummary{generation: 1}
	for _, commit := range commits {
		if commit.At < 0 {
			continue
		}

		summary.total++
		metadata, hasEnd := format.ParseMetadata(commit.Metadata)
		isByLibrary := hasEnd || metadata.Owner != "" || metadata.Primary != ""
		if isByLibrary {
			summary.withMetadata++
			summary.generation = max(summary.generation, metadata.Generation)
		}
	}
	return summary
}

// checkCommitMetadata relies on the service's commits, because the probe makes none.
func (e *checker) checkCommitMetadata(commits commitSummary) {
	const check = fenceCheck + "commit metadata"
	if commits.total == 0 {
		e.reportNeedsService(check, "cannot check: group %s has no committed offset in %s", e.group, e.input)
		return
	}

	const remedy = "If another program has set these offsets, run the probe again after the service has committed. " +
		"Otherwise the brokers drop the metadata, and results can be lost or duplicated: do not run the service on them"
	e.expect(check, commits.withMetadata == commits.total, statusFail, remedy,
		"%d of %d committed offsets in %s have the library's metadata", commits.withMetadata, commits.total, e.input)
}

func (e *checker) checkPendingOffset(ctx context.Context, p *probe.Probe) error {
	const check = fenceCheck + "stable offsets"
	isReported, err := p.ReportsPendingOffset(ctx)
	switch {
	case errors.Is(err, kerr.GroupIDNotFound):
		e.reportNeedsService(check, "cannot check: group %s does not exist", e.group)
	case err != nil:
		return err
	case isReported:
		e.report(check, statusOK, "", "the brokers report a pending offset as unstable")
	default:
		e.report(check, statusFail, remedyUnsafeCluster, "the brokers ignored a pending offset in an OffsetFetch with RequireStable")
	}
	return nil
}

func (e *checker) checkProducerEpoch(ctx context.Context, p *probe.Probe) error {
	const check = fenceCheck + "producer epoch"
	accepted, err := p.AcceptedFromOldEpoch(ctx)
	switch {
	case err != nil:
		return err
	case accepted == "":
		e.report(check, statusOK, "", "the brokers reject a producer that was replaced")
	default:
		e.report(check, statusFail, remedyUnsafeCluster, "the brokers accepted %s from a producer that was replaced", accepted)
	}
	return nil
}

// checkGeneration sends offsets as an unknown member in the latest known generation, and as a live member in generation 0.
func (e *checker) checkGeneration(ctx context.Context, p *probe.Probe, latest int32) error {
	const check = fenceCheck + "generation"
	rejection, err := p.RejectionOf(ctx, wire.Member{Group: e.group, ID: "fencectl-probe", Generation: latest})
	if err != nil {
		return err
	}
	if rejection == nil {
		e.report(check, statusFail, remedyNoGeneration, "the brokers accepted an offset from an unknown member")
		return nil
	}

	members, _, err := e.members(ctx)
	if err != nil {
		return err
	}
	// Generation 0 is current until the group's first assignment, so only an owner is known to be past it.
	owner := slices.IndexFunc(members, func(m member) bool { return len(m.partitions) > 0 })
	if owner < 0 {
		e.reportNeedsService(check, "the brokers reject an unknown member; cannot check an old generation: no member owns a partition")
		return nil
	}

	rejection, err = p.RejectionOf(ctx, wire.Member{Group: e.group, ID: members[owner].Member, Generation: 0})
	switch {
	case err != nil:
		return err
	case rejection == nil:
		e.report(check, statusFail, remedyNoGeneration, "the brokers accepted an offset from an old generation")
	case errdefs.IsAny(rejection, kerr.IllegalGeneration, kerr.StaleMemberEpoch):
		e.report(check, statusOK, "", "the brokers reject an unknown member and an old generation")
	default: // for example, the member has just left
		e.reportNeedsService(check, "the brokers reject an unknown member; cannot check an old generation: %v", rejection)
	}
	return nil
}
