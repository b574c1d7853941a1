package stage

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net"
	"net/http"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow"
)

// Serve starts an HTTP server on a free loopback port. It returns the server's mux, its base URL and
// a function that stops it.
func (s *Stage) Serve() (mux *http.ServeMux, address string, stop func()) {
	mux = http.NewServeMux()
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		panic(fmt.Errorf("listening on 127.0.0.1: %w", err))
	}
	server := &http.Server{Handler: mux}
	over := make(chan error, 1)
	go func() { over <- server.Serve(listener) }()
	return mux, "http://" + listener.Addr().String(), func() { server.Close(); <-over }
}

// GetJSON decodes the response to a GET request into result. It retries status 503, which members
// return during a rebalance or recovery.
func (s *Stage) Ask(ctx context.Context, url string, into any) error {
	client := &http.Client{Transport: new(http.Transport)}
	defer client.CloseIdleConnections()
	for {
		request, err := http.NewRequestWithContext(ctx, http.MethodGet, url, nil)
		if err != nil {
			return err
		}
		answer, err := client.Do(request)
		if err != nil {
			return err
		}
		if answer.StatusCode != http.StatusServiceUnavailable {
			err = json.NewDecoder(answer.Body).Decode(into)
			return errors.Join(err, answer.Body.Close())
		}
		answer.Body.Close()
		select {
		case <-time.After(50 * time.Millisecond):
		case <-ctx.Done():
			return fmt.Errorf("%s: %s: %w", url, answer.Status, context.Cause(ctx))
		}
	}
}

// WaitForUnique waits until a topic has at least n committed records whose "KEY VALUE" text ends in
// suffix, and returns their number. It fails if any of them is duplicated.
func (s *Stage) Once(ctx context.Context, topic string, n int, end string) (int, error) {
	for {
		records, err := s.Read(ctx, topic)
		if err != nil {
			return 0, err
		}
		found := make(map[string]bool)
		for _, r := range records {
			is := string(r.Key) + " " + string(r.Value)
			if found[is] {
				return 0, fmt.Errorf("topic %s has a duplicate of record %q", topic, is)
			}
			if strings.HasSuffix(is, end) {
				found[is] = true
			}
		}
		if len(found) >= n {
			return len(found), nil
		}
		select {
		case <-time.After(50 * time.Millisecond):
		case <-ctx.Done():
			return 0, fmt.Errorf("waiting for topic %s: got %d of %d records: %w", topic, len(found), n, context.Cause(ctx))
		}
	}
}

// CreateCompactedTopic creates a compacted topic and returns its unique name.
func (s *Stage) Table(ctx context.Context, name string) (string, error) {
	compact := "compact"
	name = s.Topic(name)
	return name, s.CreateTopic(ctx, name, s.Partitions, map[string]*string{"cleanup.policy": &compact})
}

// StartView produces the seed records, starts a view of the table and waits until it is ready. The
// caller must call stop.
func View[S any](ctx context.Context, s *Stage, of flow.Table[S], first ...*kgo.Record) (v *flow.View[S], stop func(), err error) {
	if err := s.Produce(ctx, first...); err != nil {
		return nil, nil, err
	}
	of.Logger = s.Log
	if v, err = flow.NewView(of); err != nil {
		return nil, nil, err
	}
	running, cancel := context.WithCancel(ctx)
	over := make(chan error, 1)
	go func() { over <- v.Run(running, kgo.SeedBrokers(s.Brokers...)) }()
	stop = func() { cancel(); <-over }
	if err := v.Ready(ctx); err != nil {
		stop()
		return nil, nil, err
	}
	return v, stop, nil
}
