package manual

import (
	"bufio"
	"io"
	"os"
	"os/exec"
	"path"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/testing/fakekafka"
)

const library = "github.com/kafkafence/persistence"

// coveredMain runs one of three versions of the README's service. Its arguments are the version, the broker and a folder. It
// clears its coverage counters at the first line of its input, and writes them to the folder at the second line.
const coveredMain = `package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"runtime/coverage"
	"strconv"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence"
)

func main() {
	services := map[string]func(context.Context, kgo.Opt) error{"readme": countOrders, "concurrent": concurrently, "handler": underRun}
	go func() { log.Fatal(services[os.Args[1]](context.Background(), kgo.SeedBrokers(os.Args[2]))) }()

	for _, step := range []func() error{coverage.ClearCounters, writeCounters} {
		fmt.Scanln()
		if err := step(); err != nil {
			log.Fatal(err)
		}
		fmt.Println("done")
	}
}

func writeCounters() error {
	if err := coverage.WriteMetaDir(os.Args[3]); err != nil {
		return err
	}
	return coverage.WriteCountersDir(os.Args[3])
}

func handleEach(ctx context.Context, module *persistence.Module, fn func(*kgo.Record) error) error {
	return module.Run(ctx, func(ctx context.Context, p *persistence.Partition) error {
		for {
			records, err := p.Poll(ctx)
			if err != nil {
				return err
			}
			for _, record := range records {
				if err := fn(record); err != nil {
					return err
				}
				if err := p.Done(record); err != nil {
					return err
				}
			}
		}
	})
}

`

// The outlines in groupcommit.go and in the design must name only functions that a record really runs.
func TestARecordRunsTheFunctionsOfTheOutlines(t *testing.T) {
	if testing.Short() {
		t.Skip("-short: runs the compiler")
	}
	t.Parallel()

	groupCommit := readText(t, root+"groupcommit.go")
	design := readText(t, root+"docs/internals/design.md")
	readmePath := functionsIn(t, findAll(t, `(?s)README's program takes this path.*?\n//\n(.*?)\n//\n`, groupCommit)[0][1])
	blockingPath := functionsIn(t, findAll(t, `(?s)Write blocks, and takes this path:\n//\n(.*?)\n//\n`, groupCommit)[0][1])
	designPath := functionsIn(t, findAll(t, `(?s)## Reading the code.*?\n\n(\|.*?)\n\n`, design)[0][1])
	concurrentPath := functionsIn(t, findAll(t, `(?s)### Concurrent calls.*?\n\n(\|.*?)\n\n`, design)[0][1])

	program := buildCoveredServices(t)
	readme := functionsOfOrders(t, program, "readme")
	for _, name := range append(readmePath, designPath...) {
		assert.NotEmpty(t, readme[name], "the README's record does not run %s", name)
	}

	fileOfOtherLoop := regexp.MustCompile(`pollloop/(concurrent_|handler)`)
	for name, file := range readme {
		assert.NotRegexp(t, fileOfOtherLoop, file, "the README's record runs %s", name)
	}

	for service, outline := range map[string][]string{"concurrent": concurrentPath, "handler": blockingPath} {
		functions := functionsOfOrders(t, program, service)
		for _, name := range outline {
			assert.NotEmpty(t, functions[name], "the %s service's record does not run %s", service, name)
		}
	}
}

// functionsIn returns the methods that an outline names, such as Module.Write and commit.Queue.take.
func functionsIn(t *testing.T, outline string) (names []string) {
	t.Helper()
	for _, match := range findAll(t, `\w+(\.\w+)+`, outline) {
		if isFile := match[1] == ".go"; !isFile {
			names = append(names, match[0])
		}
	}
	return names
}

// buildCoveredServices compiles coveredMain with the README's service, and with copies of it under ProcessAtomically and Run.
func buildCoveredServices(t *testing.T) (program string) {
	t.Helper()
	service := findAll(t, `(?ms)^func countOrders\(.*?^}$`, readText(t, root+"README.md"))[0][0] + "\n\n"
	concurrently := strings.NewReplacer("countOrders", "concurrently", "ProcessSequentially", "ProcessAtomically").Replace(service)
	underRun := strings.NewReplacer(
		"countOrders", "underRun",
		"module.ProcessSequentially(ctx,", "handleEach(ctx, module,",
		"n, _ :=", "if state.Contains(order) { return nil }; n, _ :=",
	).Replace(service)

	// A program writes no counters unless its main package has them too.
	packages := []string{"command-line-arguments", library, library + "/internal/state/..."}
	return buildProgram(t, coveredMain+service+concurrently+underRun, "-covermode=atomic", "-coverpkg="+strings.Join(packages, ","))
}

// functionsOfOrders returns the functions that run while a service counts two orders, each with its file. An earlier order
// has completed the start and the recovery, so these do not count. The broker shows a commit before the service has finished
// with it, so the counters are sure to cover the whole path only for the first of the two orders.
func functionsOfOrders(t *testing.T, program, service string) map[string]string {
	t.Helper()
	cluster := fakekafka.Must(kfake.NumBrokers(1), kfake.SeedTopics(1, "orders"))
	defer cluster.Close()
	client := connect(t, cluster)
	defer client.Close()

	counters := t.TempDir()
	cmd := exec.CommandContext(t.Context(), program, service, cluster.ListenAddrs()[0], counters)
	cmd.Env = append(os.Environ(), "GOCOVERDIR="+t.TempDir()) // for the counters at its exit, which include the start
	cmd.Stderr = t.Output()
	input, err := cmd.StdinPipe()
	require.NoError(t, err)
	output, err := cmd.StdoutPipe()
	require.NoError(t, err)
	require.NoError(t, cmd.Start())

	answers := bufio.NewScanner(output)
	var offset int64
	for _, orders := range []int{1, 2} {
		for range orders {
			require.NoError(t, client.ProduceSync(t.Context(), &kgo.Record{Topic: "orders", Key: []byte("ann")}).FirstErr())
			offset++
			awaitCounterOffset(t, client, offset)
		}

		_, err := io.WriteString(input, "\n")
		require.NoError(t, err)
		require.True(t, answers.Scan(), "the program has ended")
	}
	require.NoError(t, cmd.Wait())
	return coveredFunctions(t, counters)
}

// awaitCounterOffset waits until the README's service has committed an offset.
func awaitCounterOffset(t *testing.T, client *kgo.Client, offset int64) {
	t.Helper()
	require.Eventually(t, func() bool {
		offsets, _ := kadm.NewClient(client).FetchOffsets(t.Context(), "counter") // the group may not exist yet
		committed, _ := offsets.Lookup("orders", 0)
		return committed.At == offset
	}, time.Minute, 10*time.Millisecond)
}

// coveredFunctions reads a folder of coverage counters, and returns the functions that have run, each with its file.
func coveredFunctions(t *testing.T, counters string) map[string]string {
	t.Helper()
	report, err := exec.Command("go", "tool", "covdata", "func", "-i", counters).CombinedOutput()
	require.NoError(t, err, "%s", report)

	files := make(map[string]string)
	for _, line := range findAll(t, `(?m)^(\S+):\d+:\s+\*?(\S+)\s+(\S+)%$`, string(report)) {
		file, name, percent := line[1], line[2], line[3]
		if folder := path.Dir(file); folder != library {
			name = path.Base(folder) + "." + name
		}
		if percent != "0.0" {
			files[name] = file
		}
	}
	return files
}
