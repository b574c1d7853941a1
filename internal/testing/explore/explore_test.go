package explore

import (
	"flag"
	"fmt"
	"os"
	"regexp"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/kafkafence/persistence/internal/testing/tier"
)

var (
	first     = flag.Uint64("seed", 1, "the first seed")
	seeds     = flag.Uint64("seeds", 50, "the number of seeds; 0 runs until the -for duration has passed")
	during    = flag.Duration("for", 0, "the time limit; 0 runs all seeds")
	shrink    = flag.Duration("shrink", time.Minute, "how long to search for a shorter failing history")
	times     = flag.Int("times", 1, "how often to run each history, because goroutines interleave differently each time")
	match     = flag.String("match", "", "run only histories whose description matches this regular expression, such as \"a join\"")
	keepGoing = flag.Bool("continue", false, "continue after a history has failed")
	log       = flag.Bool("log", false, "print the trace and the members' logs")
)

// Runs the history of each seed, which must violate no guarantee.
func TestExplore(t *testing.T) {
	tier.Explore(t)
	exploreSeeds(t, New)
}

func TestExploreCombined(t *testing.T) {
	tier.Explore(t)
	exploreSeeds(t, NewCombined)
}

func TestExploreOutages(t *testing.T) {
	tier.Explore(t)
	exploreSeeds(t, NewOutages)
}

func TestExploreJobSteps(t *testing.T) {
	tier.Explore(t)
	reached := exploreSeeds(t, NewJobStep)
	ranEnough := *seeds >= 50 && *match == "" && *during == 0 && !t.Failed()
	for _, situation := range []string{crashInPack, copyInPack, expiryInPack, partlySpilled, rejectedInPack, rejectedInSpill} {
		fmt.Printf("%5d with %s\n", reached[situation], situation)
		if ranEnough && reached[situation] == 0 {
			t.Errorf("no history had %s", situation)
		}
	}
}

// exploreSeeds runs the histories that the flags select, and returns how many have reached each of Result.Situations.
func exploreSeeds(t *testing.T, generate func(seed uint64) History) map[string]int {
	if !virtual {
		t.Skip("without -tags synctests, kgo's locks block virtual time; use make explore")
	}
	if *faults != "" {
		t.Skip("-faults runs only the tests of deliberate faults")
	}
	selected, err := regexp.Compile("(?s)" + *match)
	if err != nil {
		t.Fatalf("-match: %v", err)
	}
	var next, finished, writes, inconclusive atomic.Uint64
	var mu sync.Mutex
	reached := make(map[string]int)
	count := func(situations []string) {
		mu.Lock()
		defer mu.Unlock()
		for _, situation := range situations {
			reached[situation]++
		}
	}

	next.Store(*first)
	began := time.Now()
	var all sync.WaitGroup
	for range runtime.GOMAXPROCS(0) {
		all.Go(func() {
			for (*keepGoing || !t.Failed()) && (*during == 0 || time.Since(began) < *during) {
				seed := next.Add(1) - 1
				if *seeds > 0 && seed >= *first+*seeds {
					return
				}
				if !selected.MatchString(generate(seed).String()) {
					continue
				}
				passed := t.Run(fmt.Sprint(seed), func(t *testing.T) {
					n, isInconclusive := explore(t, generate(seed), count)
					writes.Add(uint64(n))
					if isInconclusive {
						inconclusive.Add(1)
					}
				})
				n := finished.Add(1)
				if !passed {
					fmt.Printf("the first fault came after %d histories, at seed %d\n", n, seed)
				} else if n%500 == 0 {
					fmt.Printf("%6.0fs  %d histories, no fault\n", time.Since(began).Seconds(), n)
				}
			}
		})
	}
	all.Wait()
	if !t.Failed() {
		fmt.Printf("ok: %d histories from seed %d, with %d writes, in %v; %d were inconclusive because of bugs in the in-process cluster\n", finished.Load(), *first, writes.Load(), time.Since(began).Round(time.Second), inconclusive.Load())
	}
	return reached
}

// runTimeout limits one run of a history in real time. A run takes seconds, or much longer on a busy machine.
const runTimeout = 5 * time.Minute

func explore(t *testing.T, h History, count func(situations []string)) (writes int, inconclusive bool) {
	stuck := time.AfterFunc(runTimeout, func() {
		fmt.Fprintf(os.Stderr, "virtual time is blocked in %v\nby these goroutines:\n%s\n", h, blockingGoroutines())
		os.Exit(2)
	})
	if *log {
		fmt.Println(h)
	}
	var v Result
	n := 1
	for ; n <= *times && len(v.Faults) == 0; n++ {
		stuck.Reset(runTimeout)
		v = h.Run(t, *log)
		writes, inconclusive = writes+v.Writes, inconclusive || v.Inconclusive
	}
	stuck.Stop()
	count(v.Situations)
	if len(v.Faults) == 0 {
		return writes, inconclusive
	}
	short := h.Shrink(t, v.Faults[0], 3, *shrink)
	t.Errorf("%v\n\nin %v\nshortest failing history:\n%v\nit failed in run %d; to reproduce: make explore EXPLORE=\"-seed %d -seeds 1 -times 100 -match '%s'\"",
		v, h, short, n-1, h.Seed, h.Service)
	return writes, inconclusive
}

// blockingGoroutines returns the stacks of the goroutines that block virtual time, for example by waiting for
// a mutex.
func blockingGoroutines() string {
	stacks := make([]byte, 64<<20)
	var selected []string
	for stack := range strings.SplitSeq(string(stacks[:runtime.Stack(stacks, true)]), "\n\n") {
		if head, _, _ := strings.Cut(stack, "\n"); strings.Contains(head, "synctest bubble") && (os.Getenv("ALL") != "" || !strings.Contains(head, "durable")) {
			selected = append(selected, stack)
		}
	}
	return strings.Join(selected, "\n\n")
}
