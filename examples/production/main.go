// Production is a deployable service with TLS, SASL, credential rotation, Prometheus metrics,
// OpenTelemetry traces, health probes and graceful shutdown. It counts each customer's orders and
// emits a discount for every tenth. Deploy it with kubernetes.yaml, or run it locally:
//
//	KAFKA_BROKERS=localhost:9092 go run .
//	curl localhost:8080/ready localhost:8080/metrics
//
// First create the topics orders, orders-discounts, orders-dead and orders-count. The last needs
// cleanup.policy=compact and as many partitions as orders.
//
// The service reads these environment variables, and those in connection.go:
//
//	NAME               replaces "orders" in topic, group and transactional ID names
//	LISTEN             HTTP listen address; the default is :8080
//	ADDRESS            where other members forward queries; the default is port 8080 of POD_IP
//	QUERY_TOKEN_FILE   enables GET /customers/KEY, for requests that have this file's text as their bearer token
//	MESH               set it if the network has mutual TLS; otherwise queries are forwarded only to an https:// ADDRESS
package main

import (
	"context"
	"crypto/subtle"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"os"
	"os/signal"
	"strings"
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
		slog.Error("service failed", "error", err)
		os.Exit(1)
	}
}

// serviceName returns the prefix of the topics, the group and the transactional IDs.
func serviceName() string {
	if name := os.Getenv("NAME"); name != "" {
		return name
	}
	return "orders"
}

// advertisedAddress returns the address at which other members reach this one. JoinHostPort adds the
// brackets that IPv6 needs.
func advertisedAddress() string {
	if ip := os.Getenv("POD_IP"); ip != "" && os.Getenv("ADDRESS") == "" {
		return net.JoinHostPort(ip, "8080")
	}
	return os.Getenv("ADDRESS")
}

type customer struct{ Orders int }

func newOrderCounter() (*flow.Flow[customer], error) {
	return flow.New(flow.Spec[customer]{
		Codec: flow.JSON[customer](1),
		Fold: func(_ context.Context, k *flow.Key[customer], order *kgo.Record) error {
			if !json.Valid(order.Value) {
				return errors.New("the order is not valid JSON")
			}
			k.State.Orders++
			if k.State.Orders%10 == 0 {
				k.Emit(&kgo.Record{Topic: serviceName() + "-discounts", Key: order.Key, Value: fmt.Appendf(nil, `{"after":%d}`, k.State.Orders)})
			}
			return nil
		},
		Poison: flow.DeadLetters(serviceName() + "-dead"),
	})
}

func run(ctx context.Context) (err error) {
	orders, err := newOrderCounter()
	if err != nil {
		return err
	}
	tel, err := newTelemetry(ctx)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, tel.close()) }()
	module, err := persistence.New(
		persistence.Kafka(kgo.ConsumerGroup(serviceName()), kgo.ConsumeTopics(serviceName()), kgo.WithHooks(tel.hooks...),
			kgo.HeartbeatInterval(300*time.Millisecond), kgo.SessionTimeout(10*time.Second)),
		persistence.Kafka(connectionOptions()...),
		persistence.SnapshotTopic(serviceName()+"-count"),
		persistence.TransactionalIDPrefix(serviceName()),
		persistence.HandlerTimeout(5*time.Minute, persistence.EndRun),
		persistence.DeadLetterLimit(100),
		persistence.Address(advertisedAddress()),
	)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, module.Close(context.Background())) }()
	if err := tel.instrument(module, orders); err != nil {
		return err
	}
	stop, err := serve(module, orders, tel.registry)
	if err != nil {
		return err
	}
	defer stop()
	return orders.Run(ctx, module)
}

// serve starts the HTTP server for metrics, probes and queries. It runs until stop is called.
func serve(module *persistence.Module, orders *flow.Flow[customer], registry *prometheus.Registry) (stop func() error, err error) {
	mux := http.NewServeMux()
	mux.Handle("/metrics", promhttp.HandlerFor(registry, promhttp.HandlerOpts{}))
	if file := os.Getenv("QUERY_TOKEN_FILE"); file != "" {
		queries := &answers.Handler[customer]{Flow: orders, Module: module, Forward: []string{"Authorization"}, TrustsNetwork: os.Getenv("MESH") != ""}
		mux.Handle("GET /customers/{key...}", requireToken(file, queries))
	}
	probe := func(path string, check func(persistence.Health) error) {
		mux.HandleFunc(path, func(w http.ResponseWriter, _ *http.Request) {
			if err := check(module.Health()); err != nil {
				http.Error(w, err.Error(), http.StatusServiceUnavailable)
			}
		})
	}
	probe("/ready", persistence.Health.Ready)
	probe("/alive", persistence.Health.Alive)
	listenAddr := os.Getenv("LISTEN")
	if listenAddr == "" {
		listenAddr = ":8080"
	}
	listener, err := net.Listen("tcp", listenAddr)
	if err != nil {
		return nil, err
	}
	server := &http.Server{Handler: mux, ReadHeaderTimeout: 10 * time.Second}
	go server.Serve(listener)
	return server.Close, nil
}

// requireToken passes on only the requests whose bearer token is the text of a file. It reads the file each time, so the token can
// be rotated without a restart.
func requireToken(file string, next http.Handler) http.Handler {
	return http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		text, err := os.ReadFile(file)
		token := strings.TrimSpace(string(text))
		if err != nil || token == "" {
			slog.Error("QUERY_TOKEN_FILE is empty or unreadable, so queries are refused", "error", err)
			http.Error(w, "the service has no token", http.StatusInternalServerError)
			return
		}

		if subtle.ConstantTimeCompare([]byte(r.Header.Get("Authorization")), []byte("Bearer "+token)) != 1 {
			w.Header().Set("WWW-Authenticate", "Bearer")
			http.Error(w, "the bearer token is missing or wrong", http.StatusUnauthorized)
			return
		}
		next.ServeHTTP(w, r)
	})
}
