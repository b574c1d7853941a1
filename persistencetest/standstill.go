package persistencetest

import (
	"fmt"
	"regexp"
	"runtime"
	"runtime/pprof"
	"strings"
	"time"
)

// The clock of a bubble goes on when all its goroutines wait for each other. While one waits for something outside, as a
// listener does for connections, it stands still, and a test that waits for time would go on until go test ends it, and
// says nothing of the cause. So somebody looks at the goroutines from outside, in real time.

// A test that is slow, or talks to something real, looks different each time. One that stands still for good looks the
// same for a minute, and none of its goroutines can run.
const sameLooks = 12

var (
	lookEvery = 5 * time.Second // tests look more often
	// standsStill ends the process, since goroutines that stand still cannot be ended.
	standsStill = func(why string) { panic(why) }
)

// goroutine is the first line of one's stack: its state, for how long it has been in it, and its bubble.
var goroutine = regexp.MustCompile(`^goroutine \d+ \[([^,\]]+)(, \d+ minutes)?.*synctest bubble (\d+)`)

// thisBubble is the number of the caller's; empty: it is in none.
func thisBubble() string {
	line := make([]byte, 200)
	if found := goroutine.FindSubmatch(line[:runtime.Stack(line, false)]); found != nil {
		return string(found[3])
	}
	return ""
}

// watch looks at the bubble whose number comes, until stop is called.
func watch(test string, bubble <-chan string) (stop func()) {
	over, ended := make(chan struct{}), make(chan struct{})
	go func() {
		defer close(ended)
		look := time.NewTicker(lookEvery)
		defer look.Stop()
		var number, before string
		for same := 1; ; {
			select {
			case <-over:
				return
			case number = <-bubble:
				continue
			case <-look.C:
			}
			all, outside := stacks(number)
			if same++; all != before || len(outside) == 0 {
				before, same = all, 1
			}
			if same == sameLooks {
				standsStill(fmt.Sprintf("persistencetest: %s is stalled: virtual time cannot advance while these goroutines are blocked on something outside the synctest bubble:\n\n%s\n\n"+
					"Move listeners, HTTP clients and other connections from the function under test to main. Create channels inside the bubble, and do not hold a mutex while sleeping",
					test, strings.Join(outside, "\n\n")))
			}
		}
	}()
	return func() { close(over); <-ended }
}

// stacks are those of a bubble's goroutines, and of those that wait for something outside of it; none if any can run.
func stacks(bubble string) (all string, outside []string) {
	var dump, own strings.Builder
	_ = pprof.Lookup("goroutine").WriteTo(&dump, 2)
	for stack := range strings.SplitSeq(dump.String(), "\n\n") {
		found := goroutine.FindStringSubmatch(stack)
		if found == nil || found[3] != bubble {
			continue
		}
		own.WriteString(strings.Replace(stack, found[2], "", 1))
		switch state, _, _ := strings.Cut(found[1], " ("); {
		case strings.HasSuffix(found[1], "(durable)"): // for another goroutine of the bubble, or for time
		case state == "running", state == "runnable", state == "syscall", state == "preempted":
			return "", nil
		default:
			outside = append(outside, stack)
		}
	}
	return own.String(), outside
}
