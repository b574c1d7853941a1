package persistence

import (
	"context"
	"fmt"
	"time"

	"github.com/kafkafence/persistence/internal/base/outage"
	"github.com/kafkafence/persistence/internal/base/wait"
	"github.com/kafkafence/persistence/internal/state/ownership"
	"github.com/kafkafence/persistence/internal/state/watchdog"
)

// This file detects a member that has stopped making progress without an error. It connects the module to
// internal/state/watchdog, which enforces the timeouts:
//
//	a handler is stuck, or a partition is stalled   HandlerTimeout, ProgressTimeout   initWatchdog
//	the cluster is unavailable                      OutageTimeout                     newStart, watchOutages
//	another cluster has replaced the cluster                                          watchCluster
//	an input topic was deleted                                                        watchInputs
//
// The deadline of a recovery is in deadline.go.

// StuckChoice selects what [HandlerTimeout] does about a stuck handler.
type StuckChoice int

const (
	// Report logs an error, calls Trace.HandlerStuck, and makes Health.Alive fail.
	Report StuckChoice = iota
	// EndRun does the same as Report, and also shuts Run down with a *HandlerStuckError. All partitions
	// are released, because a member cannot return a single partition to the group.
	EndRun
)

func (c StuckChoice) String() string {
	if c < 0 || int(c) >= len(stuckChoiceNames) {
		return fmt.Sprintf("StuckChoice(%d)", int(c))
	}
	return stuckChoiceNames[c]
}

var stuckChoiceNames = [...]string{"Report", "EndRun"}

// HandlerStuckError reports that a handler made no progress for [HandlerTimeout].
type HandlerStuckError struct {
	Topic     string
	Partition int32
	Records   int           // lower bound on the number of records waiting for the handler
	Stuck     time.Duration // time since the last progress, or since the work in Doing began
	Doing     string        // the stuck call of a fold or of a loop's function, or empty
}

func (e *HandlerStuckError) Error() string {
	stuck := e.Stuck.Round(time.Millisecond)
	detail := fmt.Sprintf("%d records are waiting, and it has not polled, advanced or written for %v", e.Records, stuck)
	if e.Doing != "" {
		detail = fmt.Sprintf("%s has taken %v so far", e.Doing, stuck)
	}
	return fmt.Sprintf("persistence: the handler of partition %d of %s is stuck: %s; "+
		"take a goroutine dump (SIGQUIT or net/http/pprof) to see where it is blocked", e.Partition, e.Topic, detail)
}

// initWatchdog gives the watchdog the module's timeouts and partitions, and tells it what to do about a stuck handler.
func (m *Module) initWatchdog() {
	cfg := &m.cfg
	m.watchdog = watchdog.Watchdog{
		HandlerTimeout:  cfg.handlerTimeout,
		ProgressTimeout: cfg.progressTimeout,
		RevokeTimeout:   cfg.revokeTimeout,
		CommitInterval:  cfg.commitInterval,
		FetchMaxWait:    cfg.user.InputFetchWait(cfg.mergeWait),
		StuckChoice:     cfg.stuckChoice,
		Logger:          cfg.logger,
		Loop:            &m.loop,
		Throttling:      cfg.user.Brokers().Throttling().Finding,
		Partitions: func() (all []*watchdog.Partition) {
			for _, p := range m.assigned.Handles() {
				all = append(all, p.watchdog)
			}
			return all
		},
		ReadHealth: func() { m.Health() },
		OnStuck:    func(s watchdog.Stuck) { cfg.trace.HandlerStuck(HandlerStuckError(s)) },
		AfterStuck: func(s *watchdog.Stuck) {
			if cfg.stuckChoice == EndRun {
				m.fail((*HandlerStuckError)(s))
			}
		},
	}
}

// initOutages gives the outage watch access to the member's group, brokers and ownerships.
func (m *Module) initOutages() {
	m.outages.Group = m.group
	m.outages.Brokers = m.cfg.user.Brokers()
	m.outages.Log = m.cfg.logger.With("group", m.cfg.user.Group)
	m.outages.Brokers.LogTo(m.cfg.logger)
	m.outages.Ownerships = func() (all []*ownership.Ownership) {
		for _, p := range m.assigned.Handles() {
			all = append(all, p.ownership)
		}
		return all
	}
}

// outageTimeout returns the limit on an outage, or 0 for none.
func (m *Module) outageTimeout() time.Duration {
	return outage.Timeout(m.cfg.outageLimit(), m.bounded != nil)
}

// newStart returns the retry loop for the checks before the member joins.
func (m *Module) newStart() *outage.Start {
	brokers := m.outages.Brokers
	start := &outage.Start{
		Tracker:        &m.outages.Member,
		Log:            m.outages.Log,
		Timeout:        m.outageTimeout(),
		SuspectTimeout: m.cfg.stallTimeout,
		Unreachable:    brokers.Unreachable,
	}

	// If no broker has ever responded, the address is probably wrong, so the start fails early. It waits only if
	// the user has asked for that, or if the address is known to work.
	waitsForFirstAnswer := m.cfg.outageTimeout != nil || m.cfg.extension.HasReachedCluster
	if !waitsForFirstAnswer {
		start.HasReachedCluster = func(ctx context.Context) bool { return brokers.HasReachedCluster(ctx, m.reader) }
	}
	return start
}

// watchOutages reviews the outages every second, until ctx ends or an outage has exceeded OutageTimeout. An
// outage does not fail a module that is already shutting down, because the shutdown has its own deadline.
func (m *Module) watchOutages(ctx context.Context) {
	for wait.Sleep(ctx, time.Second) {
		err := m.outages.Brokers.Explain(m.outages.Review(m.outageTimeout()))
		if err != nil && m.shutdownCtx.Err() == nil {
			m.fail(err)
			return
		}
	}
}

// watchCluster ends Run if another cluster replaces the member's before ctx ends. failStart interrupts the checks before the member joins.
func (m *Module) watchCluster(ctx context.Context, failStart context.CancelCauseFunc) {
	if m.cfg.extension.IsPartOfJob {
		return // the job's member watches for all its steps
	}

	if err := m.outages.Brokers.AwaitReplacement(ctx); err != nil && m.shutdownCtx.Err() == nil {
		err = fmt.Errorf("persistence: %w", err)
		m.fail(err)
		failStart(err)
	}
}

// watchInputs ends Run if an input is deleted before ctx ends. Fetch errors alone would not reveal the
// deletion, because the member may have no partition to fetch.
func (m *Module) watchInputs(ctx context.Context) {
	if err := m.topics.AwaitDeletion(ctx, m.poller.FetchesAllInputs); err != nil && m.shutdownCtx.Err() == nil {
		m.fail(err)
	}
}
