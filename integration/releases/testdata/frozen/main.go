// Command frozen has the programs that the tests build with a release. They need not compile with the current code, so a change
// of the API leaves them alone. This file is written against release 1b02e0b, and the others against 8b36b3f unless they say
// otherwise. A member prints its Health as lines of JSON, and stops gracefully when its standard input is closed.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"io"
	"log"
	"os"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
)

var (
	brokers  = flag.String("brokers", "", "comma-separated seed brokers")
	group    = flag.String("group", "", "consumer group and transactional ID prefix")
	input    = flag.String("input", "", "input topic; each event's value is the key that it counts for")
	state    = flag.String("state", "", "snapshot topic, if any")
	stuckKey = flag.String("stuck-key", "", "the key whose calls hang before their writes, if any")

	programs = map[string]func(context.Context) error{}
	// moduleOptions add the options that other files have flags for.
	moduleOptions []func() []persistence.Option
)

const outputTopic = "out"

func main() {
	flag.Parse()
	ctx, stop := context.WithCancel(context.Background())
	go func() {
		_, _ = io.Copy(io.Discard, os.Stdin)
		stop()
	}()
	if err := programs[flag.Arg(0)](ctx); err != nil {
		log.Fatal(err)
	}
}

func seeds() kgo.Opt { return kgo.SeedBrokers(strings.Split(*brokers, ",")...) }

func output(values ...any) *kgo.Record {
	return &kgo.Record{Topic: outputTopic, Value: []byte(strings.TrimSpace(fmt.Sprintln(values...)))}
}

// commonOptions returns the brokers, and short intervals.
func commonOptions() []persistence.Option {
	return []persistence.Option{
		persistence.Kafka(seeds(), kgo.SessionTimeout(6*time.Second), kgo.HeartbeatInterval(200*time.Millisecond), kgo.FetchMaxWait(100*time.Millisecond)),
		persistence.CommitInterval(50 * time.Millisecond),
	}
}

func printHealth(health func() any) {
	for range time.Tick(50 * time.Millisecond) {
		_ = json.NewEncoder(os.Stdout).Encode(health())
	}
}

// serve runs a member of the group.
func serve(ctx context.Context, run func(context.Context, *persistence.Module) error, inputs ...string) error {
	opts := append(commonOptions(), persistence.Kafka(kgo.ConsumerGroup(*group), kgo.ConsumeTopics(inputs...)), persistence.TransactionalIDPrefix(*group))
	if *state == "" {
		opts = append(opts, persistence.Stateless())
	} else {
		opts = append(opts, persistence.SnapshotTopic(*state))
	}
	for _, more := range moduleOptions {
		opts = append(opts, more()...)
	}
	module, err := persistence.New(opts...)
	if err != nil {
		return err
	}
	go printHealth(func() any { return module.Health() })
	return errors.Join(run(ctx, module), module.Close(context.Background()))
}

func hangIfKeyIs(key string, e *kgo.Record) {
	if string(e.Key) == key {
		select {} // until the process is killed
	}
}
