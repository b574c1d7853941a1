// Package matrix tests every way in which partitions change owner, under each group protocol and
// transaction.version, on in-process and real clusters. A cell is one such combination. The package has only
// tests; with -page, they run all cells and write docs/internals/protocol-matrix.md.
//
//	matrix_test.go     selects and runs the cells
//	cell_test.go       one cell, and its result
//	protocol_test.go   the group protocols
//	scenarios_test.go  the scenarios
//	service_test.go    the service that every cell runs, and the final checks
//	member_test.go     one member of the service
//	process_test.go    a member as a separate process
//	clusters_test.go   real clusters
//	fake_test.go       the in-process cluster, in virtual time
//	inprocess_test.go  a quick run on that cluster
//	handover_test.go   measures handover times
//	page_test.go       generates the page
package matrix

import (
	"flag"
	"fmt"
	"os"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kafkafence/persistence/integration/kafkatest"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

// maxParallel is how many cells run concurrently on one broker. With more, or with three brokers, a machine
// with two processors takes seconds for requests that should take milliseconds.
const maxParallel = 12

var (
	page      = flag.String("page", "", "run all cells, and write the results to this Markdown file")
	began     = time.Now()
	results   resultSet
	handovers []handover
)

func TestMain(m *testing.M) {
	memberMain()
	flag.Parse()
	code := m.Run()
	if *page != "" {
		if err := writePage(); err != nil {
			fmt.Println(err)
			code = max(code, 1)
		}
	}
	os.Exit(code)
}

// writePage updates the page and prints a summary.
func writePage() error {
	all := results.All()
	text, err := os.ReadFile(*page)
	if err == nil {
		err = os.WriteFile(*page, []byte(renderPage(string(text), all, handovers)), 0o644)
	}
	for _, r := range all {
		if r.Failed {
			fmt.Printf("failed: %s, %s, on %s with transaction.version %d\n", r.Scenario, r.Protocol, r.Cluster, r.TransactionVersion)
		}
	}
	fmt.Printf("%v\n%d passed, %d failed\n", time.Since(began).Round(time.Second), len(all)-failures(all), failures(all))
	return err
}

func failures(selected []cellResult) (n int) {
	for _, r := range selected {
		if r.Failed {
			n++
		}
	}
	return n
}

// runCells runs the cells, at most limit at a time, and returns when all have finished.
func runCells(t *testing.T, limit int, cells []cell, run func(t *testing.T, c cell)) {
	slots := make(chan struct{}, limit)
	began := time.Now()
	var finished, failed atomic.Int32
	progress := func() {
		fmt.Printf("%5.0fs  %s: %d of %d cells finished, %d failed\n", time.Since(began).Seconds(), t.Name(), finished.Load(), len(cells), failed.Load())
	}
	if *page != "" {
		done := make(chan struct{})
		go func() {
			for {
				select {
				case <-time.After(30 * time.Second):
					progress()
				case <-done:
					return
				}
			}
		}()
		defer progress()
		defer close(done)
	}
	t.Run("cells", func(t *testing.T) {
		for _, c := range cells {
			t.Run(c.String(), func(t *testing.T) {
				t.Parallel()
				slots <- struct{}{}
				t.Cleanup(func() {
					<-slots
					if finished.Add(1); t.Failed() {
						failed.Add(1)
						fmt.Println("failed:", t.Name())
					}
				})
				run(t, c)
			})
		}
	})
}

func runOn(cluster *testCluster) func(t *testing.T, c cell) {
	return func(t *testing.T, c cell) { c.run(t, cluster, &results) }
}

// scenariosNamed returns the scenarios with the given names.
func scenariosNamed(names ...string) []scenario {
	return slices.DeleteFunc(allScenarios(), func(s scenario) bool { return !slices.Contains(names, s.Name) })
}

func TestMatrix(t *testing.T) {
	tier.Nightly(t)
	if *page == "" {
		t.Run("OneNode", quick)
		return
	}
	t.Run("InProcess", inProcess)
	t.Run("OneNode", oneNode)
	t.Run("ThreeNodes", threeNodes)
	t.Run("OlderBrokers", olderBrokers)
	t.Run("HandoverTimes", handoverTimes)
}

// quick runs one scenario on each transaction.version, with two protocols each.
func quick(t *testing.T) {
	for version := range 3 {
		t.Run(fmt.Sprint(version), func(t *testing.T) {
			_, c := startCluster(t, version)
			runCells(t, maxParallel, cellsFor(c, scenariosNamed("SIGKILL"), allProtocols()[2*version:][:2]), runOn(c))
		})
	}
}

func inProcess(t *testing.T) {
	for version := range 3 {
		t.Run(fmt.Sprint(version), func(t *testing.T) {
			runCells(t, maxParallel, cellsFor(fakeCluster, allScenarios(), allProtocols()), func(t *testing.T, c cell) { c.runInProcess(t, version, &results) })
		})
	}
}

func oneNode(t *testing.T) {
	for version := range 3 {
		t.Run(fmt.Sprint(version), func(t *testing.T) {
			_, c := startCluster(t, version)
			runCells(t, maxParallel, cellsFor(c, allScenarios(), allProtocols()), runOn(c))
		})
	}
}

// threeNodes runs the scenarios on three brokers. All cells wait while a broker is down, so those that kill
// one run last.
func threeNodes(t *testing.T) {
	killing := scenariosNamed("a broker is killed")
	others := slices.DeleteFunc(allScenarios(), func(s scenario) bool { return s.Name == killing[0].Name })
	for version := range 3 {
		t.Run(fmt.Sprint(version), func(t *testing.T) {
			c := startThreeNodes(t, version)
			runCells(t, maxParallel/3, cellsFor(c, others, allProtocols()), runOn(c))
			runCells(t, maxParallel/3, cellsFor(c, killing, allProtocols()), runOn(c))
		})
	}
}

// olderBrokers runs the main scenarios on older Kafka versions, with the protocols that each supports.
func olderBrokers(t *testing.T) {
	for _, older := range []struct {
		kafka              string
		transactionVersion int
		protocols          []groupProtocol
	}{
		{"2.5.1", 0, allProtocols()[:4]}, // the oldest supported version, with ZooKeeper
		{"3.3.2", 0, allProtocols()[:4]},
		{"3.9.1", 0, allProtocols()[:4]},
		{"4.0.0", 2, allProtocols()},
	} {
		t.Run(older.kafka, func(t *testing.T) {
			_, c := startCluster(t, older.transactionVersion, kafkatest.Version(older.kafka))
			runCells(t, maxParallel, cellsFor(c, scenariosNamed("a member joins", "a member leaves", "SIGKILL", "SIGSTOP and SIGCONT", "rolling restart", "static crash"), older.protocols), runOn(c))
		})
	}
}

// handoverTimes runs its measurements one at a time, so that they do not affect each other.
func handoverTimes(t *testing.T) {
	_, c := startCluster(t, 2)
	for _, p := range allProtocols() {
		if p.Static {
			continue
		}
		for _, partitions := range []int32{1, 16, 200} {
			for _, killed := range []bool{false, true} {
				t.Run(fmt.Sprintf("%s/%d/%v", p.Name, partitions, killed), func(t *testing.T) {
					h := measureHandover(t, c, p, partitions, killed, 3)
					handovers = append(handovers, h)
					fmt.Printf("%5.0fs  %v\n", time.Since(began).Seconds(), h)
				})
			}
		}
	}
}
