package member

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/internal/base/wait"
	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/internal/engine"
	"github.com/kafkafence/persistence/internal/engine/partitionapi"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/state/ownerctx"
	"github.com/kafkafence/persistence/stream/internal/deploy/admin"
)

// This file runs the flow that replays what fencectl redrive writes to the topic JOB.redrive.

// redriveCheckInterval is how often a member looks for the topic that fencectl redrive creates.
const redriveCheckInterval = 5 * time.Second

// redriveStep describes the replaying flow. No step of the user can have these names.
func (j *Job) redriveStep() definition.Step {
	const name = format.RedriveReader
	job := j.Description.Job
	return definition.Step{
		Name:       name,
		Group:      job + "." + name,
		StateTopic: definition.RedriveStateTopic(job),
		// With a sender in From, the topic is read like a link: from its start, whatever the user's options say.
		Inputs: []definition.Input{{Topic: format.RedriveTopic(job), From: "fencectl"}},
	}
}

// runRedrives waits until the topic JOB.redrive exists, and then processes it until ctx ends.
func (m *Member) runRedrives(ctx context.Context) error {
	s := m.job.redriveStep()
	for !m.deployment.PrepareRedrives(ctx, s) {
		if !wait.Sleep(ctx, redriveCheckInterval) {
			return nil
		}
	}

	f, err := engine.New(m.job.RedriveSpec(m.log))
	if err != nil {
		return err
	}
	module, err := persistence.New(append(m.job.optionsOf(s, m.options), partitionapi.Option(m.settingsOf(s)))...)
	if err == nil {
		runErr := module.Run(ownerctx.Managed(ctx), f.Handle)
		closeErr := module.Close(context.Background())
		err = errors.Join(runErr, closeErr)
	}

	if _, isRecord := errors.AsType[*flow.FoldError](err); isRecord && !m.job.hasDeadLetters() {
		err = withDeadLetterAdvice(err)
	}
	if err != nil {
		return fmt.Errorf("replaying topic %s: %w", s.Inputs[0].Topic, err)
	}
	return nil
}

// redriveTimeout is how long a starting member waits for replayed records. It outlasts the session of a crashed member.
const redriveTimeout = time.Minute

// awaitRedrives waits until the replayed records are passed on, so that a backlog does not close their windows first.
func (m *Member) awaitRedrives(ctx context.Context) {
	s := m.job.redriveStep()
	limited, cancel := context.WithTimeout(ctx, redriveTimeout)
	defer cancel()
	defer m.updateHealth(func(h *Health) { h.Starting = "" })

	for {
		pending, err := admin.HasPending(limited, m.deployment.Client(), s.Group, s.Inputs[0].Topic, HasConsumers)
		isDone := err == nil && !pending
		cannotTell := err != nil && admin.IsFinal(err)
		if isDone || cannotTell {
			return
		}

		m.updateHealth(func(h *Health) { h.Starting = "passing on the records of fencectl redrive" })
		if !wait.Sleep(limited, 200*time.Millisecond) {
			break
		}
	}

	if ctx.Err() == nil {
		m.log.Warn("starting the steps before all replayed records are passed on, so some may be late again",
			"topic", s.Inputs[0].Topic, "waited", redriveTimeout)
	}
}

// HasConsumers reports whether a record of JOB.redrive is to be replayed. The others are receipts for replays to other topics.
func HasConsumers(record *kgo.Record) bool {
	return format.LastHeader(record.Headers, format.StreamConsumers) != nil
}
