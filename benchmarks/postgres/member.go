package postgres

import (
	"context"
	"errors"
	"fmt"

	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/benchmarks/internal/child"
	"github.com/kafkafence/persistence/postgres"
)

// memberSpec describes a contestant's process.
type memberSpec struct {
	Program      string // a key of programs
	Brokers      []string
	URL          string
	Group, Input string
	Events       int    // in a sink's input
	Profile      string // the file for a CPU profile, if any

	executable string // empty for this executable
}

// member is a contestant inside its process.
type member struct {
	memberSpec
	pool *pgxpool.Pool
}

const (
	ourSink, plainSink   = "sink", "unfenced pgx loop"
	ourRelay, plainRelay = "relay", "publish-then-delete loop"
	migration            = "migration"
)

var programs = map[string]func(member, context.Context) error{
	ourSink: member.consumeWithSink, plainSink: member.consumeUnfenced,
	ourRelay: member.publishWithRelay, plainRelay: member.publishThenDelete,
	migration: member.migrate,
}

// Child runs a contestant until SIGTERM.
var Child = child.New("postgres", func(ctx context.Context, s memberSpec) (struct{}, error) {
	return struct{}{}, child.UntilStopped(ctx, s.Profile, func(ctx context.Context) error {
		config, err := pgxpool.ParseConfig(s.URL)
		if err != nil {
			return err
		}
		config.MaxConns = partitions + 1
		pool, err := pgxpool.NewWithConfig(ctx, config)
		if err != nil {
			return err
		}
		defer pool.Close()
		return programs[s.Program](member{s, pool}, ctx)
	})
})

// migrate creates the library's tables, and prints a line.
func (m member) migrate(ctx context.Context) error {
	if err := postgres.Migrate(ctx, m.pool); err != nil {
		return err
	}
	fmt.Println("migrated")
	return nil
}

// serve calls run with a module that has default settings, and closes it.
func (m member) serve(ctx context.Context, run func(context.Context, *persistence.Module) error, opts ...persistence.Option) error {
	module, err := persistence.New(append(opts, persistence.Kafka(kgo.SeedBrokers(m.Brokers...), kgo.ConsumerGroup(m.Group), kgo.ConsumeTopics(m.Input)),
		persistence.TransactionalIDPrefix(m.Group), persistence.Logger(child.Logger()))...)
	if err != nil {
		return err
	}
	return errors.Join(run(ctx, module), module.Close(context.Background()))
}

// unlessStopped returns nil for the error of a peer whose context has ended.
func unlessStopped(ctx context.Context, err error) error {
	if ctx.Err() != nil {
		return nil
	}
	return err
}
