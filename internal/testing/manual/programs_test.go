package manual

import (
	"context"
	"encoding/json"
	"fmt"
	"go/format"
	"os"
	"os/exec"
	"path/filepath"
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
	"go.uber.org/goleak"

	"github.com/kafkafence/persistence"
	stored "github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/testing/fakekafka"
	"github.com/kafkafence/persistence/internal/testing/subprocess"
)

const gettingStarted = "docs/start/getting-started.md"

// The tutorials' programs and the example of Module.Run must run unchanged,
// except for their addresses. Each counts orders per customer, and keeps its
// counts through a restart, an offset reset and a rebuild. An order without a
// value deletes its customer.
func TestDocumentedProgramsRun(t *testing.T) {
	if testing.Short() {
		t.Skip("-short: runs the compiler")
	}
	exampleToMain := strings.NewReplacer("package persistence_test", "package main", "func ExampleModule_Run(", "func main(")
	for name, c := range map[string]struct {
		source    string
		discounts []string
	}{
		// Each customer earns three discounts, and the rebuild emits them again.
		"loop":    {strings.Replace(programFiles(t, gettingStarted)[0], `os.Getenv("PORT")`, `"0"`, 1), slices.Repeat([]string{"ann", "bob"}, 6)},
		"flow":    {programFiles(t, "docs/flows/first-flow.md")[0], slices.Repeat([]string{"ann", "bob"}, 6)},
		"handler": {exampleToMain.Replace(readText(t, root+"run_example_test.go")), nil},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			cluster := fakekafka.Must(kfake.NumBrokers(1), kfake.SeedTopics(1, "orders", "discounts"))
			defer cluster.Close()
			program := buildProgram(t, strings.Replace(c.source, "localhost:9092", cluster.ListenAddrs()[0], 1))

			var offset int64
			for _, step := range []struct {
				orders string
				before func(*testing.T, *kfake.Cluster)
				counts map[string]string
			}{
				{strings.Repeat("ann ", 10) + "bob carl", nil, map[string]string{"ann": "10", "bob": "1", "carl": "1"}},
				{strings.Repeat("bob ", 9) + "-carl", nil, map[string]string{"ann": "10", "bob": "10"}},
				{"carl -ann", resetOffset, map[string]string{"bob": "10", "carl": "1"}},
				{"dan", rebuild, map[string]string{"bob": "10", "carl": "1", "dan": "1"}},
			} {
				orders := strings.Fields(step.orders)
				produce(t, cluster, "orders", orders...)
				offset += int64(len(orders))
				if step.before != nil {
					step.before(t, cluster)
				}
				runUpTo(t, cluster, program, offset)
				require.Equal(t, step.counts, counts(t, cluster))
			}

			produce(t, cluster, "discounts", "no more")
			var got []string
			for _, discount := range consume(t, cluster, "discounts", len(c.discounts)+1) {
				got = append(got, string(discount.Key))
			}
			require.ElementsMatch(t, c.discounts, got[:len(c.discounts)], "outputs are ordered only per key")
			require.Equal(t, "no more", got[len(c.discounts)])
		})
	}
}

// The tests on a page must pass against the program on that page.
func TestDocumentedTestsPass(t *testing.T) {
	if testing.Short() {
		t.Skip("-short: runs the compiler")
	}
	t.Parallel()
	for page, recipes := range map[string][]string{
		gettingStarted:               {testingGuideLoop(t)},
		"docs/jobs/first-job.md":     nil,
		"docs/jobs/final-results.md": {testingGuideRecipes(t)}, // they test this page's job, and so need no program of their own
	} {
		dir := t.TempDir()
		names := []string{"main.go", "main_test.go", "recipes_test.go"}
		args := []string{"test", "-vet=off"}
		files := programFiles(t, page)
		require.Len(t, files, 2, page)
		for i, source := range append(files, recipes...) {
			file := filepath.Join(dir, names[i])
			require.NoError(t, os.WriteFile(file, []byte(source), 0o600))
			args = append(args, file)
		}

		out, err := exec.Command("go", args...).CombinedOutput()
		require.NoError(t, err, "%s: %s", page, out)
	}
}

// The guides' recipes must give the results that their pages describe.
func TestDocumentedRecipesWork(t *testing.T) {
	if testing.Short() {
		t.Skip("-short: runs the compiler")
	}
	t.Parallel()

	dir := t.TempDir()
	args := []string{"test", "-vet=off"}
	for _, name := range []string{"recipes_test.go", "ticks_test.go", "run_test.go"} {
		file := filepath.Join(dir, name)
		source := withIncludes(t, readText(t, "testdata/"+name+".tmpl"))
		require.NoError(t, os.WriteFile(file, []byte(source), 0o600))
		args = append(args, file)
	}

	out, err := exec.Command("go", args...).CombinedOutput()
	require.NoError(t, err, "%s", out)
}

// withIncludes replaces each include comment of a template with the code block of a page, or the function of a Go file, that it names.
func withIncludes(t *testing.T, source string) string {
	t.Helper()
	for _, include := range findAll(t, `(?m)// include (\S+): (.+)$`, source) {
		directive, page, text := include[0], include[1], include[2]
		if filepath.Ext(page) == ".go" {
			function := findAll(t, `(?ms)^`+regexp.QuoteMeta(text)+`.*?^}$`, readText(t, root+page))[0][0]
			source = strings.Replace(source, directive, function, 1)
			continue
		}

		blocks := fencedBlock.FindAllStringSubmatch(readText(t, root+page), -1)
		i := slices.IndexFunc(blocks, func(block []string) bool { return strings.Contains(block[2], text) })
		require.NotEqual(t, -1, i, "no code block of %s contains %q", page, text)

		code := blocks[i][2]
		if program := regexp.MustCompile(`(?s)^package main\n.*?\n\)\n(.*)\nfunc main\(`).FindStringSubmatch(code); program != nil {
			code = program[1]
		}
		source = strings.Replace(source, directive, code, 1)
	}
	return source
}

// recipesHead begins a test file for the code of the testing guide. Its placeholders are for the statement that defines the
// reminder flow, and for the call that the guide gives in its text.
const recipesHead = `package main

import (
	"context"
	"errors"
	"fmt"
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/flow"
	"github.com/kafkafence/persistence/persistencetest"
	"github.com/kafkafence/persistence/stream"
)

var reminders = func() flow.Spec[int] {
	%s
	return reminders
}()

func TestTheWholeJob(t *testing.T) { %s }
`

// loopTestHead begins a test file for the testing guide's test of the getting-started program.
const loopTestHead = `package main

import (
	"testing"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/persistencetest"
)

`

// testingGuideLoop returns a test file with the first code block of the testing guide.
func testingGuideLoop(t *testing.T) string {
	t.Helper()
	return loopTestHead + findAll(t, "(?ms)^```go\n(.*?)^```$", readText(t, root+"docs/guides/testing.md"))[0][1]
}

// testingGuideRecipes returns a test file that runs the other code blocks of the testing guide.
func testingGuideRecipes(t *testing.T) string {
	t.Helper()
	guide := readText(t, root+"docs/guides/testing.md")
	reminders := findAll(t, `(?ms)^reminders := .*?^}$`, readText(t, root+"docs/flows/timers.md"))[0][0]
	call := findAll(t, "call the following function as `(.+?)`", guide)[0][1]

	source := fmt.Sprintf(recipesHead, reminders, call)
	for _, block := range findAll(t, "(?ms)^```go\n(.*?)^```$", guide)[1:] {
		source += block[1]
	}
	return source
}

// The README's command must make the library importable, without git or a module proxy.
func TestTheReadmesInstallationWorks(t *testing.T) {
	if testing.Short() {
		t.Skip("-short: runs the go command")
	}
	t.Parallel()
	clone, err := filepath.Abs(root)
	require.NoError(t, err)
	install := strings.Fields(regexp.MustCompile(`(?m)^go mod edit .*`).FindString(readText(t, root+"README.md")))
	require.NotEmpty(t, install)
	for i, argument := range install {
		install[i] = strings.Replace(argument, "/path/to/persistence", clone, 1)
	}

	dir := t.TempDir()
	require.NoError(t, os.WriteFile(filepath.Join(dir, "main.go"), []byte(programFiles(t, gettingStarted)[0]), 0o600))

	// The last command stands for go mod tidy, which would also download what the tests of dependencies import.
	for _, command := range [][]string{{"go", "mod", "init", "example.com/orders"}, install, {"go", "list", "-mod=mod", "-deps"}} {
		cmd := exec.Command(command[0], command[1:]...)
		cmd.Dir = dir
		cmd.Env = append(os.Environ(), "GOPROXY=off", "GOSUMDB=off", "GOWORK=off")
		out, err := cmd.CombinedOutput()
		require.NoError(t, err, "%s: %s", command, out)
	}
}

// programFiles returns main.go of a page, and main_test.go if the page has one.
func programFiles(t *testing.T, page string) (sources []string) {
	t.Helper()
	for _, block := range fencedBlock.FindAllStringSubmatch(readText(t, root+page), -1) {
		if strings.HasPrefix(block[2], "package ") {
			formatted, err := format.Source([]byte(block[2]))
			require.NoError(t, err)
			require.Equal(t, string(formatted), block[2])
			sources = append(sources, block[2])
		}
	}
	require.NotEmpty(t, sources)
	return sources
}

// buildProgram compiles a program within this module. flags are for go build.
func buildProgram(t *testing.T, text string, flags ...string) (program string) {
	t.Helper()
	program = filepath.Join(t.TempDir(), "program")
	require.NoError(t, os.WriteFile(program+".go", []byte(text), 0o600))
	out, err := exec.Command("go", slices.Concat([]string{"build"}, flags, []string{"-o", program, program + ".go"})...).CombinedOutput()
	require.NoError(t, err, "%s", out)
	return program
}

// runUpTo runs a program until it has committed offset, and then sends it SIGTERM.
// The program must leave the group, or its partitions would stay unserved for the
// session timeout.
func runUpTo(t *testing.T, cluster *kfake.Cluster, program string, offset int64) {
	t.Helper()
	p := subprocess.StartInTest(t, exec.Command(program))
	for committed(t, cluster) < offset {
		select {
		case <-p.Ended():
			require.FailNow(t, "the program ended by itself", "%v\n%s", p.Wait(), p.Stderr())
		case <-time.After(10 * time.Millisecond):
		}
	}
	began := time.Now()
	require.NoError(t, p.Signal(syscall.SIGTERM))
	require.NoError(t, p.Wait(), p.Stderr())
	t.Logf("it ended %v after SIGTERM", time.Since(began))
	cl := connect(t, cluster)
	defer cl.Close()
	groups, err := kadm.NewClient(cl).DescribeGroups(t.Context(), "orders")
	require.NoError(t, err)
	require.Equal(t, "Empty", groups["orders"].State)
}

// resetOffset resets the group's offset to 0, as an operator would.
func resetOffset(t *testing.T, cluster *kfake.Cluster) {
	t.Helper()
	cl := connect(t, cluster)
	defer cl.Close()
	require.NoError(t, kadm.NewClient(cl).CommitAllOffsets(t.Context(), "orders", kadm.OffsetsList{{Topic: "orders", At: 0, LeaderEpoch: -1}}.Offsets()))
}

// rebuild deletes the group's offset, and then the snapshots by a takeover with Rebuild.
func rebuild(t *testing.T, cluster *kfake.Cluster) {
	t.Helper()
	cl := connect(t, cluster)
	defer cl.Close()
	_, err := kadm.NewClient(cl).DeleteOffsets(t.Context(), "orders", kadm.TopicsSet{"orders": {0: {}}})
	require.NoError(t, err)
	own(t, cluster, func(_ context.Context, p *persistence.Partition) error {
		require.Zero(t, p.Resume())
		return nil
	}, persistence.OnMismatch(persistence.OffsetMissing, persistence.Rebuild))
}

// counts returns the committed counts in the snapshot topic. A state is a number, or an object with the field Orders.
func counts(t *testing.T, cluster *kfake.Cluster) map[string]string {
	const topic = "orders-count"
	cl := connect(t, cluster, kgo.ConsumeTopics(topic), kgo.FetchIsolationLevel(kgo.ReadCommitted()), kgo.KeepControlRecords())
	defer cl.Close()

	counts := make(map[string]string)
	for next, end := int64(0), cluster.PartitionInfo(topic, 0).HighWatermark; next < end; {
		for _, r := range cl.PollFetches(t.Context()).Records() {
			next = r.Offset + 1
			key := string(stored.OwnerOf(r.Key))
			var customer struct{ Orders json.Number }
			switch {
			case r.Attrs.IsControl():
			case r.Value == nil:
				delete(counts, key)
			case json.Unmarshal(r.Value, &customer) == nil:
				counts[key] = customer.Orders.String()
			default:
				counts[key] = string(r.Value)
			}
		}
	}
	return counts
}

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }
