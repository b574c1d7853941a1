// Postgres takes orders from PostgreSQL through Kafka and back, exactly once. An outbox and a relay
// publish the orders, a flow bills them, and a sink stores the invoices. One member of each of the
// three is killed on the way.
//
// The service is in shop.go. "make postgres-example" runs it on a disposable database.
package main

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"fmt"
	"os"
	"time"

	"github.com/jackc/pgx/v5/pgxpool"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/examples/internal/cluster"
	"github.com/kafkafence/persistence/examples/internal/demo"
)

const (
	orders    = 1_200
	customers = 30
)

func main() {
	var url string
	demo.Example{Name: "postgres", About: `Runs orders through an outbox, a flow and a sink, kills a member of each, and checks
the invoices against the orders. It is a module of its own: run it with "go run ."
in its directory, or with "make postgres-example".
Takes a few seconds in-process and up to 30 s on a real cluster.
Creates a database, and deletes it and its topics afterwards.`,
		Flags: func(fs *flag.FlagSet) {
			fs.StringVar(&url, "postgres", "", "`URL` of a user who may create databases (default: $POSTGRES_URL)")
		},
		Check: func() error {
			if url = cmp.Or(url, os.Getenv("POSTGRES_URL")); url == "" {
				return errors.New("no database: pass -postgres, set POSTGRES_URL, or run make postgres-example")
			}
			return nil
		},
		Scenario: func(ctx context.Context, env *demo.Env) (string, error) { return runInNewDatabase(ctx, env, url) },
	}.Main()
}

func runInNewDatabase(ctx context.Context, env *demo.Env, url string) (summary string, err error) {
	admin, err := pgxpool.New(ctx, url)
	if err != nil {
		return "", err
	}
	defer admin.Close()
	name := fmt.Sprint("shop_", time.Now().UnixNano())
	if _, err := admin.Exec(ctx, "CREATE DATABASE "+name); err != nil {
		return "", err
	}
	defer func() {
		_, dropErr := admin.Exec(context.WithoutCancel(ctx), "DROP DATABASE "+name+" WITH (FORCE)")
		err = errors.Join(err, dropErr)
	}()
	config := admin.Config()
	config.ConnConfig.Database = name
	pool, err := pgxpool.NewWithConfig(ctx, config)
	if err != nil {
		return "", err
	}
	defer pool.Close()
	return runScenario(ctx, env, pool)
}

// stage is the relay, the flow or the sink.
type stage struct {
	name, input string
	run         func(shop, context.Context, ...persistence.Option) error

	group            string
	victim, survivor member
}

func runScenario(ctx context.Context, env *demo.Env, pool *pgxpool.Pool) (string, error) {
	topics, err := env.CreateTopics(ctx, "orders", "invoices")
	if err != nil {
		return "", err
	}
	s := shop{pool: pool, orders: topics[0], invoices: topics[1], receipts: env.TopicName("receipts"), loyaltyState: env.TopicName("loyalty")}
	relay := &stage{name: "relay", input: env.TopicName("relay"), run: shop.runRelay}
	billing := &stage{name: "flow", input: s.orders, run: shop.runFlow}
	sink := &stage{name: "sink", input: s.invoices, run: shop.runSink}
	if err := errors.Join(env.CreateTopic(ctx, relay.input, 1, nil), s.createTables(ctx)); err != nil {
		return "", err
	}
	stages := []*stage{sink, billing, relay} // killed in this order, so that each still gets work until then
	for _, st := range stages {
		st.group = env.GroupName(st.name)
		st.victim = st.start(ctx, env, s, "A")
		defer st.victim.StopDisconnected()
	}

	env.Logf("placing %d orders", orders)
	placed := 0
	placeOrders := func(until int) (err error) {
		for ; placed < until && err == nil; placed++ {
			err = s.placeOrder(ctx, fmt.Sprint("customer-", placed%customers), 1+placed*7%100)
		}
		return err
	}
	// Wait for the first invoices, so that the victims are at work when they are killed.
	if err := placeOrders(orders / 5); err != nil {
		return "", err
	}
	if err := waitUntil(ctx, pool, `SELECT EXISTS (SELECT FROM invoices)`, sink.victim, billing.victim, relay.victim); err != nil {
		return "", err
	}
	for _, st := range stages {
		if err := placeOrders(placed + orders/5); err != nil {
			return "", err
		}
		st.victim.kill()
		st.survivor = st.start(ctx, env, s, "B")
		defer st.survivor.StopDisconnected()
	}
	if err := placeOrders(orders); err != nil {
		return "", err
	}

	if err := waitUntil(ctx, pool, `SELECT NOT EXISTS (SELECT FROM persistence.outbox)`, relay.survivor); err != nil {
		return "", err
	}
	for _, st := range []*stage{billing, sink} {
		if err := env.WaitUntilProcessed(ctx, st.group, st.input, st.survivor.Member); err != nil {
			return "", err
		}
	}
	env.Logf("all orders are processed")
	if err := errors.Join(relay.survivor.Stop(), billing.survivor.Stop(), sink.survivor.Stop()); err != nil {
		return "", err
	}
	return audit(ctx, pool)
}

// member is a member with its own connections to the database.
type member struct {
	*demo.Member
	database *cluster.Network
}

func (st *stage) start(ctx context.Context, env *demo.Env, s shop, suffix string) member {
	database, config := cluster.NewNetwork(), s.pool.Config()
	config.ConnConfig.DialFunc = database.Dial
	return member{env.Start(ctx, st.name+"-"+suffix, st.group, st.input, func(ctx context.Context, opts ...persistence.Option) (err error) {
		if s.pool, err = pgxpool.NewWithConfig(ctx, config); err != nil {
			return err
		}
		defer s.pool.Close()
		return st.run(s, ctx, opts...)
	}), database}
}

// kill simulates a crash by cutting the member off from both Kafka and the database.
func (m member) kill() {
	m.Disconnect()
	m.database.Disconnect()
}

// waitUntil waits until a query returns true. It fails if one of the members exits.
func waitUntil(ctx context.Context, pool *pgxpool.Pool, query string, members ...member) error {
	for ; ; time.Sleep(20 * time.Millisecond) {
		var done bool
		if err := pool.QueryRow(ctx, query).Scan(&done); err != nil || done {
			return err
		}
		for _, m := range members {
			select {
			case <-m.Done():
				return cmp.Or(m.Stop(), fmt.Errorf("member %s exited", m.Name))
			default:
			}
		}
	}
}
