package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log"
	"net"
	"os"
	"sync/atomic"

	"github.com/kafkafence/persistence/integration/kafkatest"
)

// runBroker starts one broker, creates the topics, and blocks until ctx is done.
// kafkatest picks a random port, so a proxy gives the broker the fixed address
// addr, which the broker advertises to its clients.
func runBroker(ctx context.Context, addr string, partitions int32, topics []string, out io.Writer) (err error) {
	listener, err := net.Listen("tcp", addr)
	if err != nil {
		return fmt.Errorf("start broker: %w; choose another port with -port, or make kafka KAFKA_PORT=N", err)
	}
	defer listener.Close()
	var p proxy
	go p.serve(listener)

	// With KAFKA_BROKERS set, kafkatest would not start a broker of its own.
	os.Unsetenv("KAFKA_BROKERS")
	cluster, err := kafkatest.New(ctx, kafkatest.Logf(log.Printf), kafkatest.Advertise(func(node string) (string, error) {
		p.target.Store(&node)
		return listener.Addr().String(), nil
	}))
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, cluster.Close()) }()

	if err := createTopics(ctx, listener.Addr().String(), partitions, topics); err != nil {
		return err
	}
	fmt.Fprintf(out, "Kafka %s is ready on %s. Ctrl-C stops it and deletes its data.\n", cluster.Version(), listener.Addr())
	<-ctx.Done()
	return nil
}

// proxy forwards TCP connections to the broker.
type proxy struct {
	target atomic.Pointer[string] // The broker's own address; nil until kafkatest has chosen it.
}

// serve accepts connections until the listener is closed.
func (p *proxy) serve(listener net.Listener) {
	for {
		client, err := listener.Accept()
		if err != nil {
			return
		}
		go p.forward(client)
	}
}

// forward copies in both directions until either side closes. If the broker is
// not up yet, it closes the connection, and the Kafka client retries.
func (p *proxy) forward(client net.Conn) {
	defer client.Close()
	target := p.target.Load()
	if target == nil {
		return
	}
	broker, err := net.Dial("tcp", *target)
	if err != nil {
		return
	}
	go func() {
		defer broker.Close()
		_, _ = io.Copy(broker, client)
	}()
	_, _ = io.Copy(client, broker)
}
