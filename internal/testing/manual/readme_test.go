package manual

import (
	"context"
	"fmt"
	"io"
	"maps"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/testing/fakekafka"
	"github.com/kafkafence/persistence/internal/testing/subprocess"
)

// foldAndJobMain makes a program of the README's fold and job. Its placeholder is for the README's call that runs
// the job. It runs the fold as docs/flows/first-flow.md does.
const foldAndJobMain = `package main

import (
	"context"
	"errors"
	"fmt"
	"log"
	"os/signal"
	"syscall"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/stream"
)

func runFold(ctx context.Context) error {
	customers, err := flow.New(flow.Spec[int]{Codec: flow.JSON[int](1), Fold: countOrder})
	if err != nil {
		return err
	}
	module, err := persistence.New(
		persistence.Kafka(kgo.SeedBrokers("localhost:9092"), kgo.ConsumerGroup("orders"), kgo.ConsumeTopics("orders")),
		persistence.SnapshotTopic("orders-count"), persistence.CreateSnapshotTopic(-1, nil), persistence.TransactionalIDPrefix("orders-count"))
	if err != nil {
		return err
	}
	return errors.Join(customers.Run(ctx, module), module.Close(context.Background()))
}

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()

	results := make(chan error)
	go func() { results <- runFold(ctx) }()
	go func() { results <- %s }()
	for range 2 {
		if err := <-results; err != nil {
			log.Fatal(err)
		}
	}
}
`

// The README's programs must turn the records that it sends into the results that it shows, and log no warning.
func TestTheReadmesProgramsRunOnItsTopics(t *testing.T) {
	if testing.Short() {
		t.Skip("-short: runs the compiler")
	}
	t.Parallel()

	readme := readText(t, root+"README.md")
	cluster := fakekafka.Must(kfake.NumBrokers(1))
	defer cluster.Close()
	createReadmeTopics(t, cluster, readme)
	produceReadmeRecords(t, cluster, readme)

	blocks := findAll(t, "(?ms)^```go\n(.*?)^```$", readme)
	counter := blocks[0][1]
	foldAndJob := fmt.Sprintf(foldAndJobMain, findAll(t, "Run it with `(.+?)`", readme)[0][1])
	for _, block := range findAll(t, "(?ms)^<!-- compiled in .*?^```go\n(.*?)^```$", readme) {
		foldAndJob += block[1]
	}

	for _, c := range []struct {
		source  string
		results map[string]string
	}{
		{counter, map[string]string{"counter-snapshots": "ann:3"}},
		{foldAndJob, map[string]string{"discounts": "ann:free cake", "balances": "savings:70"}},
	} {
		for _, result := range c.results {
			require.Contains(t, readme, result)
		}

		program := buildProgram(t, strings.ReplaceAll(c.source, "localhost:9092", cluster.ListenAddrs()[0]))

		// Process.Stderr keeps only the end of the log, and would miss a warning at the start.
		var log strings.Builder
		cmd := exec.Command(program)
		cmd.Stderr = io.MultiWriter(&log, t.Output())
		p := subprocess.StartInTest(t, cmd)
		awaitRows(t, cluster, p, c.results)

		require.NoError(t, p.Signal(syscall.SIGTERM))
		require.NoError(t, p.Wait())
		require.Empty(t, regexp.MustCompile(`\b(WARN|ERROR) .*`).FindAllString(log.String(), -1))
	}
}

func TestTheCounterExampleRunsTheReadmesService(t *testing.T) {
	service := findAll(t, `(?ms)^func countOrders\(.*?^}$`, readText(t, root+"README.md"))[0][0]
	require.Contains(t, readText(t, root+"examples/counter/main.go"), service)
}

// findAll returns the matches of pattern with their groups, and fails if there is no match.
func findAll(t *testing.T, pattern, text string) [][]string {
	t.Helper()
	matches := regexp.MustCompile(pattern).FindAllStringSubmatch(text, -1)
	require.NotEmpty(t, matches, pattern)
	return matches
}

// createReadmeTopics creates the same topics as the README's "make kafka" command.
func createReadmeTopics(t *testing.T, cluster *kfake.Cluster, readme string) {
	t.Helper()
	client := connect(t, cluster)
	defer client.Close()

	for topic := range strings.FieldsSeq(findAll(t, `make kafka TOPICS="(.+)"`, readme)[0][1]) {
		name, isCompacted := strings.CutSuffix(topic, ":compact")
		policy := "delete"
		if isCompacted {
			policy = "compact"
		}

		_, err := kadm.NewClient(client).CreateTopic(t.Context(), 4, 1, map[string]*string{"cleanup.policy": &policy}, name)
		require.NoError(t, err)
	}
}

// produceReadmeRecords produces the same records as the README's "devkafka produce" commands.
func produceReadmeRecords(t *testing.T, cluster *kfake.Cluster, readme string) {
	t.Helper()
	client := connect(t, cluster)
	defer client.Close()

	for _, command := range findAll(t, `printf '(.+)\\n' \| bin/devkafka produce (\S+)`, readme) {
		lines, topic := command[1], command[2]
		for line := range strings.SplitSeq(lines, `\n`) {
			key, value, _ := strings.Cut(line, ":")
			record := &kgo.Record{Topic: topic, Key: []byte(key), Value: []byte(value)}
			require.NoError(t, client.ProduceSync(t.Context(), record).FirstErr())
		}
	}
}

// awaitRows waits until each topic has a committed record with the given key and value. It fails if the program ends first.
func awaitRows(t *testing.T, cluster *kfake.Cluster, p *subprocess.Process, missing map[string]string) {
	t.Helper()
	consumer := connect(t, cluster, kgo.ConsumeTopics(slices.Collect(maps.Keys(missing))...), kgo.FetchIsolationLevel(kgo.ReadCommitted()),
		kgo.FetchMaxWait(50*time.Millisecond), kgo.MetadataMinAge(50*time.Millisecond), kgo.MetadataMaxAge(100*time.Millisecond))
	defer consumer.Close()

	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()
	go func() {
		select {
		case <-p.Ended():
			cancel()
		case <-ctx.Done():
		}
	}()

	for len(missing) > 0 {
		require.NoError(t, ctx.Err(), "still missing: %v", missing)
		for _, r := range consumer.PollFetches(ctx).Records() {
			if missing[r.Topic] == fmt.Sprintf("%s:%s", r.Key, r.Value) {
				delete(missing, r.Topic)
			}
		}
	}
}
