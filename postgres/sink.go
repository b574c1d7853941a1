package postgres

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/base/sealed"
	"github.com/kafkafence/persistence/internal/state/extension"
)

// Sink applies each event of a module's inputs to the database exactly once. Do not change the fields after
// calling Run.
//
// If the module has several inputs, they must have the same partition count, and are merged by timestamp.
// Merging does not guarantee that a parent row arrives before its child, so produce events that are related
// by a foreign key to the same topic with the same key.
type Sink struct {
	// Name identifies the sink's positions in the database. It is required, and must never change.
	Name string
	// Pool provides the database connections, and is required. Each partition uses one connection while it
	// writes. Run does not close the pool.
	//
	// ALTER TABLE can invalidate prepared statements, so the sink makes one more attempt before a failure
	// stops Run or rejects an event. For this attempt, it discards a connection's prepared statements and
	// calls the pool's AfterConnect on the connection again. If AfterConnect fails, the sink uses a new
	// connection.
	Pool   *pgxpool.Pool
	Schema Schema

	// Apply writes a batch of events to the database through tx. It is required. The events are in order, and
	// all come from the same partition number of the inputs. The watermark records of links are filtered out.
	// Apply is called concurrently for different partitions. It may reorder the slice, but must not modify
	// the events. ctx is canceled after Timeout, or half a second after the member starts to release the
	// partition.
	//
	// An event may be redelivered, in a batch of any size, but only one transaction that contains it commits.
	// Apply must therefore have no side effects outside tx.
	//
	// If a statement fails, Apply must return the error, either unchanged or wrapped with %w. What happens
	// next depends on the error:
	//
	//   - The sink retries after a lost connection, a timeout, a deadlock, a server-wide limit (such as the
	//     wraparound guard, a full NOTIFY queue or a table's maximum size) or [persistence.ErrTransient].
	//   - Run stops if a table or permission is missing, or if Apply executes COMMIT or a full ROLLBACK. It
	//     also stops if a row-level security policy refuses a row, if a sequence is exhausted, or if the
	//     sink does not recognize the server's error.
	//   - After a constraint violation, invalid data, an error of your own or a panic, the sink halves the
	//     batch repeatedly until it has isolated the bad event; see DeadLetters.
	//
	// To get a dead letter for an error that would stop Run, such as a missing table partition, roll back to a
	// savepoint and return an error that does not wrap the server's error.
	//
	// If different partitions write the same rows, sort the events by row key, using a stable sort. Otherwise
	// the transactions deadlock, and each deadlock costs the server's deadlock_timeout. After a deadlock, the
	// sink reduces its batch size to a sixteenth and then doubles it every 3 s. Deadlocks and serialization
	// failures are logged, and counted in [persistence.ExternalHealth].Conflicts.
	//
	// Apply runs at the connection's default isolation level. The sink's other writes and the relay use read
	// committed.
	Apply func(ctx context.Context, tx *Tx, events []*kgo.Record) error

	// DeadLetters is the topic that receives bad events. Dead letters are published through the outbox, so a
	// [Relay] must be running. By default, a bad event stops Run once all events before it have been applied.
	// An event that fails after a stop or a revocation has begun is left to the partition's next owner.
	//
	// If a dead letter is too large for Kafka, the relay omits its content, and a redrive reads the original
	// event from the input topic. With Relay.SetAside, the relay sets the whole row aside instead.
	//
	// Set [persistence.DeadLetterLimit] as well. When the limit is reached, the partition retries its current
	// event every second until it succeeds. If the event itself is bad, restart the member, which resets the
	// count. A successful tombstone does not end a series of failed events that have values, because a table
	// that rejects every row still allows deletes.
	DeadLetters string
	// MaxBatch limits the events of one transaction. The default is 500. The sink never waits to fill a batch.
	MaxBatch int
	// Timeout limits a transaction, and the wait for its connection. The default is 30 s. The server also
	// ends a transaction that is idle for this long.
	//
	// If a batch exceeds Timeout or the server's statement_timeout, the sink halves it. Batches then grow
	// only as far as their measured speed allows. This restriction lasts 100 times as long as the failed
	// attempt took. Lower MaxBatch to avoid the wasted attempts.
	//
	// The member reports that it is not ready if the smaller batch also fails, or if Apply has still not
	// returned a second after the timeout. [persistence.HandlerTimeout] applies to a call that does not
	// return.
	Timeout time.Duration
	// AllowCompacted permits inputs with cleanup.policy=compact. A sink that lags behind or replays a
	// compacted topic receives only the last event of each key. Set AllowCompacted if the last event is all
	// that Apply needs, and delete.retention.ms is longer than both the worst lag and the age of your oldest
	// backup.
	AllowCompacted bool
}

const defaultSinkBatch = 500

// Run applies the events of m, which must be [persistence.Stateless]. It blocks and shuts down like
// [persistence.Module.Run], and the caller must close m.
//
// Each partition resumes from the position stored in the database, regardless of the group's offset. A new
// sink or input starts at kgo.ConsumeStartOffset, and a partition that is added later starts at offset 0.
//
// If a restore or failover takes the database back to an earlier state, the sink applies the missing events
// again. If Kafka no longer has these events, or the position is missing from the database, Run returns an
// error that matches [ErrMismatch].
//
// While the database is unavailable, Run waits and [persistence.Module.Health] reports the outage.
func (s *Sink) Run(ctx context.Context, m *persistence.Module) error {
	if err := s.validate(); err != nil {
		return err
	}

	run := &sinkRun{Sink: s, module: m, runCtx: ctx}
	err := sealed.Open(m).RunFrom(ctx, run.load)
	if e, ok := errors.AsType[*persistence.MismatchError](err); ok {
		return fmt.Errorf("postgres: %w: %w\nUse a database that matches the input. Or %s", ErrMismatch, err, s.advice(e))
	}
	return err
}

// sinkRun holds what the takeovers of one call of Sink.Run share. It is safe for concurrent use.
type sinkRun struct {
	*Sink
	module   *persistence.Module
	runCtx   context.Context // the argument of Run
	warnings warnings

	// Once a takeover has completed one of these checks of the topics, later ones skip it.
	inputsChecked      atomic.Bool
	deadLettersChecked atomic.Bool
}

// load is the argument of RunFrom. It waits for the database, and returns the stored positions and a new writer's handler.
func (s *sinkRun) load(
	ctx context.Context, p *persistence.Partition, group []extension.Position,
) ([]extension.Position, persistence.Handler, error) {
	db := newDatabase(s.Pool, s.Schema, s.Timeout, p, &s.warnings)
	size := cmp.Or(s.MaxBatch, defaultSinkBatch)
	w := &writer{
		Sink:      s.Sink,
		runCtx:    s.runCtx,
		p:         p,
		db:        db,
		fence:     &fence{db: db, sink: s.Name, group: groupOf(s.module)},
		batchSize: batchSize{size: size, maxSize: size},
	}

	if s.DeadLetters != "" && !s.deadLettersChecked.Load() {
		answered := s.checkDeadLetters(ctx, s.module, p)
		s.deadLettersChecked.Store(answered)
	}

	err := db.retry(func() error {
		if !s.AllowCompacted && !s.inputsChecked.Load() {
			if err := checkNotCompacted(ctx, s.module, p, group); err != nil {
				return err
			}
			s.inputsChecked.Store(true)
		}

		partitions, err := partitionCount(ctx, s.module, p)
		if err != nil {
			return err
		}
		return w.fence.load(ctx, group, partitions)
	})
	return slices.Clone(w.fence.positions), w.serve, err
}

// partitionCount returns the number of partitions of the inputs, which all have the same.
func partitionCount(ctx context.Context, m *persistence.Module, p *persistence.Partition) (int32, error) {
	topics, err := kadm.NewClient(sealed.Open(m).Client()).ListTopics(ctx, p.Topic())
	err = cmp.Or(err, topics.Error())
	if err != nil {
		return 0, fmt.Errorf("reading the partition count of %s from Kafka: %w", p.Topic(), err)
	}

	listed := int32(len(topics[p.Topic()].Partitions))
	return max(p.ID()+1, listed), nil // the metadata may be older than p
}

// advice says how to move a position that the input does not have. Running its statement again has no effect.
func (s *Sink) advice(e *persistence.MismatchError) string {
	var what, offset string
	rows := fmt.Sprintf("partition = %d AND next_offset = %d", e.Partition, e.Committed)
	switch e.Mismatch {
	case persistence.OffsetAboveInput:
		what = "keep the effects of the events that Kafka has lost, and apply those that replace them"
		offset = fmt.Sprint(e.InputEnd)
	case persistence.InputRecreated:
		what = "apply all partitions of the new topic from their start (on a mirror, that applies events twice)"
		offset = fmt.Sprintf("CASE partition WHEN %d THEN %d ELSE 0 END", e.Partition, e.InputStart)
		rows = fmt.Sprintf("topic_id NOT IN ('', %s)", quoteLiteral(e.InputID))
	default: // OffsetBelowInput
		what = "give up the deleted events"
		offset = fmt.Sprint(e.InputStart)
	}

	return fmt.Sprintf("%s: UPDATE %s SET next_offset = %s, leader_epoch = -1, topic_id = %s WHERE sink = %s AND topic = %s AND %s",
		what, s.Schema.sql(`"persistence".positions`), offset, quoteLiteral(e.InputID), quoteLiteral(s.Name), quoteLiteral(e.Topic), rows)
}

func (s *Sink) validate() error {
	errs := []error{validateDatabase("Sink", s.Pool, s.Schema, s.Timeout)}
	if s.Name == "" || len(s.Name) > 255 || !isValidText(s.Name) {
		errs = append(errs, fmt.Errorf("postgres: Sink.Name is %.64q; use 1 to 255 bytes of UTF-8 without NUL", s.Name))
	}
	if s.Apply == nil {
		errs = append(errs, errors.New("postgres: Sink.Apply is required"))
	}
	if s.MaxBatch < 0 {
		errs = append(errs, fmt.Errorf("postgres: Sink.MaxBatch is %d; use a positive number, or 0 for %d", s.MaxBatch, defaultSinkBatch))
	}
	if err := checkTopic(s.DeadLetters); s.DeadLetters != "" && err != nil {
		errs = append(errs, fmt.Errorf("postgres: Sink.DeadLetters: %w", err))
	}
	return errors.Join(errs...)
}

// checkDeadLetters warns of a missing dead-letter topic, and reports whether the brokers have answered. A missing topic is
// no error, because the relay may publish to another cluster, or create topics.
func (s *Sink) checkDeadLetters(ctx context.Context, m *persistence.Module, p *persistence.Partition) bool {
	topics, err := kadm.NewClient(sealed.Open(m).Client()).ListTopics(ctx, s.DeadLetters)
	if errors.Is(topics[s.DeadLetters].Err, kerr.UnknownTopicOrPartition) {
		p.Logger().Warn("the topic in Sink.DeadLetters does not exist, so the first bad event would stop the relay; "+
			"create it, or correct the name", "dead_letters", s.DeadLetters)
	}
	return err == nil
}

// checkNotCompacted refuses inputs from which compaction would remove events unnoticed.
func checkNotCompacted(ctx context.Context, m *persistence.Module, p *persistence.Partition, inputs []extension.Position) error {
	var topics []string
	for _, in := range inputs {
		topics = append(topics, in.Topic)
	}

	described, err := kadm.NewClient(sealed.Open(m).Client()).DescribeTopicConfigs(ctx, topics...)
	for _, topic := range described {
		err = cmp.Or(err, topic.Err)
		for _, c := range topic.Configs {
			if c.Key == "cleanup.policy" && strings.Contains(c.MaybeValue(), "compact") {
				return permanentError("the input %s has cleanup.policy=%s, so a sink that lags or replays would miss events; "+
					"set Sink.AllowCompacted if each key's last event is enough", topic.Name, c.MaybeValue())
			}
		}
	}

	if errors.Is(err, kerr.TopicAuthorizationFailed) {
		p.Logger().Warn("cannot check whether the sink's inputs are compacted; grant DescribeConfigs on them", "error", err)
	} else if err != nil {
		return fmt.Errorf("reading the cleanup.policy of %v from Kafka: %w", topics, err)
	}
	return nil
}
