package persistencetest

import (
	"fmt"
	"regexp"
	"runtime"
	"runtime/pprof"
	"strings"
	"time"
)

// A synctest bubble's clock advances only when all of its goroutines are blocked on each other or on
// time. A goroutine that blocks on something outside the bubble, such as a listener, stalls the
// clock, and the test hangs until go test times out without naming the cause. The watchdog in this
// file detects that by sampling goroutine stacks in real time.

// stallSamples is the number of identical consecutive samples, one minute's worth, after which a
// bubble counts as stalled. The stacks of a test that is only slow, or that makes progress on a real
// connection, change between samples.
const sameLooks = 12

var (
	lookEvery = 5 * time.Second // shortened by tests
	// onStall crashes the process, because the blocked goroutines cannot be stopped. Tests replace it.
	standsStill = func(why string) { panic(why) }
)

// goroutineHeader matches the first line of a goroutine's stack. It captures the state, the time
// spent in that state and the bubble ID.
var goroutine = regexp.MustCompile(`^goroutine \d+ \[([^,\]]+)(, \d+ minutes)?.*synctest bubble (\d+)`)

// currentBubbleID returns the ID of the caller's bubble, or "" outside of a bubble.
func thisBubble() string {
	line := make([]byte, 200)
	if found := goroutine.FindSubmatch(line[:runtime.Stack(line, false)]); found != nil {
		return string(found[3])
	}
	return ""
}

// startWatchdog samples the bubble whose ID arrives on the channel, and calls onStall if it is
// stalled. It must be called outside the bubble, and runs until stop is called.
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

// bubbleStacks returns the stacks of all goroutines in a bubble, and separately those that are
// blocked on something outside of it. It returns nothing if any goroutine can still run.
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
		case strings.HasSuffix(found[1], "(durable)"): // blocked on another goroutine in the bubble, or on virtual time
		case state == "running", state == "runnable", state == "syscall", state == "preempted":
			return "", nil
		default:
			outside = append(outside, stack)
		}
	}
	return own.String(), outside
}
