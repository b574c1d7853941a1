package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/integration/internal/soaktest"
	"github.com/kafkafence/persistence/integration/kafkatest"
	"github.com/kafkafence/persistence/integration/pgtest"
	"github.com/kafkafence/persistence/internal/testing/logcheck"
	"github.com/kafkafence/persistence/postgres"
)

const (
	memberCount = 3
	partitions  = 6
	keyCount    = 60
)

// spec is the configuration of a member. The name of a group is that of its input.
type spec struct {
	Brokers       []string
	URL           string
	Input, Output string
	Source, Sink  outbox // the writers' and the sink's
	Rate          int    // events per second of all members
	Control       bool
}

// outbox names a schema and the topics of its relay.
type outbox struct {
	Schema          postgres.Schema
	Input, Receipts string
}

func (o outbox) table() string { return pgx.Identifier{string(o.Schema), "outbox"}.Sanitize() }

// env is the parent's view of the servers.
type env struct {
	spec
	pool   *pgxpool.Pool
	adm    *kadm.Client
	reader *soaktest.Reader
}

func newEnv(ctx context.Context, cfg config, cluster *kafkatest.Cluster, server *pgtest.Server) (_ *env, err error) {
	topic := func(prefix string, partitions int, configs ...string) (name string) {
		if err == nil {
			name, err = cluster.CreateTopic(ctx, "pgsoak-"+prefix, partitions, configs...)
		}
		return name
	}
	newOutbox := func(schema string) outbox {
		return outbox{postgres.Schema(schema), topic(schema+"-relay", 1), topic(schema+"-receipts", 1, "cleanup.policy=compact")}
	}
	e := &env{
		Brokers: cluster.Brokers(), Input: topic("in", partitions), Output: topic("out", partitions),
		Source: newOutbox("source"), Sink: newOutbox("sink"), Rate: cfg.rate, Control: cfg.control,
	}
	if err != nil {
		return nil, err
	}
	defer func() {
		if err != nil {
			e.close()
		}
	}()
	if e.URL, err = server.NewDatabase(ctx); err != nil {
		return nil, err
	}
	if e.pool, err = pgxpool.New(ctx, e.URL); err != nil {
		return nil, err
	}
	if err := errors.Join(e.Source.Schema.Migrate(ctx, e.pool), e.Sink.Schema.Migrate(ctx, e.pool), createTables(ctx, e.pool)); err != nil {
		return nil, err
	}
	if e.adm, err = kadm.NewOptClient(soaktest.ClientOptions(e.Brokers)...); err != nil {
		return nil, err
	}
	e.reader, err = soaktest.Read(ctx, e.Brokers, partitions, e.Input, e.Output)
	return e, err
}

func (e *env) close() {
	if e.reader != nil {
		e.reader.Close()
	}
	if e.adm != nil {
		e.adm.Close()
	}
	if e.pool != nil {
		e.pool.Close()
	}
}

// awaitFunc blocks until a condition returns nil. The condition's error says what is missing.
type awaitFunc func(ctx context.Context, condition func(context.Context) error) error

// awaitProgress blocks until the writers have committed a new event, and the output has every key's events up to then.
func (e *env) awaitProgress(ctx context.Context, await awaitFunc) error {
	var before, written map[string]int
	err := await(ctx, func(ctx context.Context) (err error) {
		if written, err = e.column(ctx, `SELECT key, events FROM written`); err != nil {
			return err
		}
		if before == nil {
			before = written
		}
		if sum(written) == sum(before) {
			return errors.New("the writers commit nothing")
		}
		return nil
	})
	if err != nil {
		return err
	}

	read := 0
	return await(ctx, func(context.Context) error {
		for _, r := range e.reader.Records(e.Output)[read:] {
			read++
			if numberOf(string(r.Value)) >= written[string(r.Key)] {
				delete(written, string(r.Key))
			}
		}
		for key, number := range written {
			if number > 0 {
				return fmt.Errorf("event %d of key %s has no output", number, key)
			}
		}
		return nil
	})
}

// drain stops the writers, and blocks until each stage in turn has nothing left to do.
func (e *env) drain(ctx context.Context, await awaitFunc) error {
	isEmpty := func(o outbox) func(context.Context) error {
		return func(ctx context.Context) error {
			rows, err := e.countRows(ctx, o)
			if err == nil && rows > 0 {
				err = fmt.Errorf("%s has %d rows", o.table(), rows)
			}
			return err
		}
	}
	for _, condition := range []func(context.Context) error{e.stopWriters, isEmpty(e.Source), e.checkConsumed, isEmpty(e.Sink)} {
		if err := await(ctx, condition); err != nil {
			return err
		}
	}
	return nil
}

func (e *env) stopWriters(ctx context.Context) error {
	_, err := e.pool.Exec(ctx, `UPDATE written SET closed = true`)
	return err
}

// checkConsumed fails unless the sink's group has committed all records of the input.
func (e *env) checkConsumed(ctx context.Context) error {
	records, err := e.committed(ctx, e.Input)
	if err != nil {
		return err
	}
	offsets, err := e.adm.FetchOffsets(ctx, e.Input)
	if err = cmp.Or(err, offsets.Error()); err != nil {
		return err
	}
	for _, r := range records {
		if o, _ := offsets.Lookup(e.Input, r.Partition); o.At <= r.Offset {
			return fmt.Errorf("the sink has not committed offset %d of partition %d", r.Offset, r.Partition)
		}
	}
	return nil
}

// committed returns all committed records of a topic. It fails while a transaction is open, which could hide some.
func (e *env) committed(ctx context.Context, topic string) ([]*kgo.Record, error) {
	ends, err := e.adm.ListEndOffsets(ctx, topic)
	if err = cmp.Or(err, ends.Error()); err != nil {
		return nil, err
	}
	stable, err := soaktest.StableOffsets(ctx, e.adm, topic)
	if err != nil {
		return nil, err
	}
	for id, end := range ends[topic] {
		if stable[id] < end.Offset {
			return nil, fmt.Errorf("a transaction is open at offset %d of partition %d of %s", stable[id], id, topic)
		}
	}
	err = e.reader.CatchUp(ctx)
	return e.reader.Records(topic), err
}

// observe reads the final tables and topics. No member may be running.
func (e *env) observe(ctx context.Context) (o observed, err error) {
	var errs [7]error
	var inputs, outputs []*kgo.Record
	var sourceRows, sinkRows int
	inputs, errs[0] = e.committed(ctx, e.Input)
	outputs, errs[1] = e.committed(ctx, e.Output)
	o.written, errs[2] = e.column(ctx, `SELECT key, events FROM written`)
	o.applied, errs[3] = e.column(ctx, `SELECT key, events FROM applied`)
	o.balances, errs[4] = e.column(ctx, `SELECT key, balance FROM balances`)
	sourceRows, errs[5] = e.countRows(ctx, e.Source)
	sinkRows, errs[6] = e.countRows(ctx, e.Sink)
	o.inputs, o.outputs, o.outboxRows = logcheck.ValuesByKey(inputs), logcheck.ValuesByKey(outputs), sourceRows+sinkRows
	return o, errors.Join(errs[:]...)
}

// column runs a query for keys and numbers.
func (e *env) column(ctx context.Context, query string) (map[string]int, error) {
	all := make(map[string]int)
	var key string
	var n int
	rows, _ := e.pool.Query(ctx, query)
	_, err := pgx.ForEachRow(rows, []any{&key, &n}, func() error {
		all[key] = n
		return nil
	})
	return all, err
}

func (e *env) countRows(ctx context.Context, o outbox) (n int, err error) {
	err = e.pool.QueryRow(ctx, `SELECT count(*) FROM `+o.table()).Scan(&n)
	return n, err
}
