// Production is a service with what people run beside one: TLS and a password that may change, metrics for
// Prometheus, traces for OpenTelemetry, endpoints for probes, and an end in order. It counts the orders of
// each customer, and gives a discount for every tenth. kubernetes.yaml runs it; to try it:
//
//	KAFKA_BROKERS=localhost:9092 go run .
//	curl localhost:8080/ready localhost:8080/customers/ann localhost:8080/metrics
//
// Its topics have to be there: orders, orders-count with as many partitions and cleanup.policy=compact,
// orders-discounts and orders-dead. Another NAME changes "orders" in all of them. With several members, ADDRESS is
// where the others reach this one, to ask for its customers; the default is port 8080 of POD_IP.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"os"
	"os/signal"
	"syscall"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/flow/answers"
)

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	slog.SetDefault(slog.New(slog.NewJSONHandler(os.Stderr, nil)))
	if err := run(ctx); err != nil {
		slog.Error("the service has ended", "error", err)
		os.Exit(1)
	}
}

// name is what the topics, the group and the transactional ids begin with.
func name() string {
	if name := os.Getenv("NAME"); name != "" {
		return name
	}
	return "orders"
}

// address is where other members reach this one. JoinHostPort adds the brackets that an IPv6 address needs.
func address() string {
	if ip := os.Getenv("POD_IP"); ip != "" && os.Getenv("ADDRESS") == "" {
		return net.JoinHostPort(ip, "8080")
	}
	return os.Getenv("ADDRESS")
}

type customer struct{ Orders int }

func counting() (*flow.Flow[customer], error) {
	return flow.New(flow.Spec[customer]{
		Codec: flow.JSON[customer](1),
		Fold: func(_ context.Context, k *flow.Key[customer], order *kgo.Record) error {
			if !json.Valid(order.Value) {
				return errors.New("the order is no JSON")
			}
			if k.State.Orders++; k.State.Orders%10 == 0 {
				k.Emit(&kgo.Record{Topic: name() + "-discounts", Key: order.Key, Value: fmt.Appendf(nil, `{"after":%d}`, k.State.Orders)})
			}
			return nil
		},
		Poison: flow.DeadLetters(name() + "-dead"),
	})
}

func run(ctx context.Context) (err error) {
	orders, err := counting()
	if err != nil {
		return err
	}
	watched, err := newWatched(ctx)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, watched.close()) }()
	module, err := persistence.New(
		persistence.Kafka(kgo.ConsumerGroup(name()), kgo.ConsumeTopics(name()), kgo.WithHooks(watched.hooks...),
			kgo.HeartbeatInterval(300*time.Millisecond), kgo.SessionTimeout(10*time.Second)),
		persistence.Kafka(connection()...),
		persistence.SnapshotTopic(name()+"-count"),
		persistence.TransactionalIDPrefix(name()),
		persistence.HandlerTimeout(5*time.Minute, persistence.EndRun),
		persistence.Address(address()),
	)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, module.Close(context.Background())) }()
	if err := watched.follow(module, orders); err != nil {
		return err
	}
	stop, err := serve(module, orders, watched.registry)
	if err != nil {
		return err
	}
	defer stop()
	return orders.Run(ctx, module)
}

// serve has the endpoints for Prometheus, for probes and for customers' states until stop is called.
func serve(module *persistence.Module, orders *flow.Flow[customer], registry *prometheus.Registry) (stop func() error, err error) {
	mux := http.NewServeMux()
	mux.Handle("/metrics", promhttp.HandlerFor(registry, promhttp.HandlerOpts{}))
	mux.Handle("GET /customers/{key}", &answers.Handler[customer]{Flow: orders, Module: module})
	probe := func(path string, of func(persistence.Health) error) {
		mux.HandleFunc(path, func(w http.ResponseWriter, _ *http.Request) {
			if err := of(module.Health()); err != nil {
				http.Error(w, err.Error(), http.StatusServiceUnavailable)
			}
		})
	}
	probe("/ready", persistence.Health.Ready)
	probe("/alive", persistence.Health.Alive)
	at := os.Getenv("LISTEN")
	if at == "" {
		at = ":8080"
	}
	listener, err := net.Listen("tcp", at)
	if err != nil {
		return nil, err
	}
	server := &http.Server{Handler: mux, ReadHeaderTimeout: 10 * time.Second}
	go server.Serve(listener)
	return server.Close, nil
}
