// Command devkafka runs a disposable Apache Kafka broker on the loopback
// interface, and produces and consumes text records on it. It is for local
// development: "make kafka" builds and starts it, and docs/start/getting-started.md
// shows how to use it.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"log"
	"os"
	"os/signal"
	"syscall"
)

const usage = `Usage: devkafka [flags] COMMAND

  start [TOPIC...]   run a broker with these topics until interrupted, then delete its data
  create TOPIC...    create topics on the running broker
  produce TOPIC      produce each line of standard input: KEY:VALUE, or KEY for a tombstone
  consume TOPIC      print the committed records from the start of the topic until interrupted

To create a compacted topic, pass TOPIC:compact to start or create.

Flags:
`

var errUsage = errors.New("unknown command or wrong number of topics")

func main() {
	log.SetFlags(0)
	port := flag.Int("port", 9092, "the broker's port on 127.0.0.1")
	partitions := flag.Int("partitions", 4, "the partition count of new topics")
	flag.Usage = func() {
		fmt.Fprint(os.Stderr, usage)
		flag.PrintDefaults()
	}
	flag.Parse()

	addr := fmt.Sprintf("127.0.0.1:%d", *port)
	err := run(context.Background(), addr, int32(*partitions), flag.Args(), os.Stdin, os.Stdout)
	if errors.Is(err, errUsage) {
		flag.Usage()
		os.Exit(2)
	}
	if err != nil {
		log.Fatalf("devkafka: %v", err)
	}
}

// run executes the command in args against the broker at addr.
func run(ctx context.Context, addr string, partitions int32, args []string, in io.Reader, out io.Writer) error {
	if len(args) == 0 {
		return errUsage
	}
	switch command, topics := args[0], args[1:]; {
	case command == "start":
		// Only start has anything to clean up after a signal.
		ctx, stop := signal.NotifyContext(ctx, os.Interrupt, syscall.SIGTERM)
		defer stop()
		return runBroker(ctx, addr, partitions, topics, out)
	case command == "create" && len(topics) > 0:
		return createTopics(ctx, addr, partitions, topics)
	case command == "produce" && len(topics) == 1:
		return produce(ctx, addr, topics[0], in)
	case command == "consume" && len(topics) == 1:
		return consume(ctx, addr, topics[0], out)
	}
	return errUsage
}
