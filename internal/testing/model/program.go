// Package model is a flow whose events carry instructions for their own folds, and a sequential model that
// checks the flow's results.
//
//	program.go   generates random services, events and steps
//	recurring.go generates programs whose states recur
//	downtime.go  generates programs that are down while timers become due
//	service.go   the flow
//	history.go   the model of one key
//	compare.go   compares the logs with the model
package model

import (
	"math/rand/v2"
	"time"
)

// Program is a service's configuration and the steps to apply to it.
type Program struct {
	Partitions       int32
	Inputs           int   // number of input topics; 0 means one
	Workers          []int // worker count of each member, in turn
	MaxInFlight      int
	Every            int  // persist interval in ms; 0 writes after each event
	Retries          int  // retries of a failed fold
	Backoff          int  // ms between retries
	DeadLetters      bool // a fold that still fails becomes a dead letter, instead of ending the flow
	Stream           bool // timers fire by stream time
	Timeless         bool // the effects of timers do not depend on the time
	Punctual         bool // wall-clock timers must fire in the order that their due times and the events' timestamps give
	TimerRetry       bool // a failed timer or tick is retried once
	TimerDeadLetters bool // a timer or tick that still fails becomes a dead letter
	TickEvery        int  // tick interval in ms; 0 disables ticks
	TickSlow         int  // duration of each tick in ms
	AbortedTicks     int  // number of initial ticks that modify the first key in place and then stop
	Timeout          int  // HandlerTimeout in ms; 0 disables it
	CodecAliases     bool // decoded states alias the codec's input
	Store            bool // each member has a local store
	CacheBytes       int  // the store's cache budget
	Steps            []Step
}

// Step is one action of a program. At most three members run at a time. "stop" and "crash" apply to the
// oldest.
type Step struct {
	Do    string // "event", "sleep", "start", "stop", "crash", "replay" or "round"
	For   int    // ms of sleep
	Event Event
}

// Event is an input event, with the instructions for its fold.
type Event struct {
	N       int
	Input   int // index of the input topic
	Key     string
	Do      string // "", "skip", "once" (skip if the key has a state), "read" (emit without changing the state), "delete", "toggle" or "if on"
	Add     int    // added to the state's sum
	Emit    int    // number of outputs
	Timers  []Timer
	Fail    int    // number of attempts that fail; -1 means all
	Panic   bool   // fail by panicking instead of returning an error
	Forward bool   // the fold modifies its input record, as if to forward it
	Slow    int    // duration of the first attempt in ms
	Skew    int    // ms by which the record's timestamp is ahead; only for a key without timers
	Fault   string // "unencodable", "large" or "large output"
}

// A round begins at a multiple of RoundTime, in ms. Timers are due either in its first seconds, while events
// arrive, or at Late, after all events are done.
const (
	RoundTime = 120_000
	SettleIn  = 90_000
	Late      = 100_000
	TooLarge  = 30_000 // bytes; twice the size limit
)

func RoundOf(ms int64) int64     { return ms - ms%RoundTime }
func millis(n int) time.Duration { return time.Duration(n) * time.Millisecond }

// RandomService returns a random program without steps.
func RandomService(r *rand.Rand) Program {
	oneIn := func(n int) bool { return r.IntN(n) == 0 }
	pick := func(all ...int) int { return all[r.IntN(len(all))] }
	p := Program{Workers: []int{1 + r.IntN(8), 1 + r.IntN(8)}, MaxInFlight: pick(1, 3, 10_000), CodecAliases: oneIn(2)}
	if oneIn(2) {
		p.Every = pick(1, 10, 1000, 7000)
	}
	if !oneIn(3) {
		p.Retries, p.Backoff = r.IntN(4), pick(1, 300, 1500)
	}
	p.DeadLetters, p.Stream, p.TimerRetry, p.TimerDeadLetters = !oneIn(3), oneIn(5), oneIn(2), oneIn(2)
	if oneIn(3) {
		p.Timeout = pick(100, 1000, 5000)
	}
	if oneIn(4) {
		p.TickEvery, p.TickSlow, p.AbortedTicks = pick(500, 3000), pick(0, 0, 200), r.IntN(3)
	}
	return p
}

// Random returns the program of a seed.
func Random(seed uint64) Program {
	r := rand.New(rand.NewPCG(seed, 0))
	p := RandomService(r)
	p.Partitions = int32(1 + r.IntN(3))
	if seed%3 == 0 {
		p.Inputs = 2 + int(seed/3%2)
	}
	pick := func(all ...int) int { return all[r.IntN(len(all))] }
	g := &Events{p: p, r: r, Replayed: r.IntN(5) == 0}
	g.Keys = []string{"a", "b", "c", "d", "e"}[:1+r.IntN(5)]
	add := func(s Step) { p.Steps = append(p.Steps, s) }
	for range 1 + r.IntN(2) {
		for range 2 + r.IntN(14) {
			switch r.IntN(10) {
			case 0:
				add(Do("start"))
			case 1:
				add(Do("stop"))
			case 2:
				add(Do("crash"))
			case 3, 4:
				add(Pause(pick(1, 30, 400, 400, 3000, 3000, 20_000)))
			default:
				add(Send(g.Next()))
			}
		}
		if g.Replayed {
			add(Do("replay"))
		}
		add(Do("round"))
	}
	return p
}

// Events generates the events of a program.
type Events struct {
	Keys     []string
	N        int  // number of the last event
	Replayed bool // the events will be replayed
	slow     int  // number of slow events so far
	p        Program
	r        *rand.Rand
}

// Events returns a generator of events with the given keys.
func (p Program) Events(r *rand.Rand, keys ...string) *Events { return &Events{Keys: keys, p: p, r: r} }

// Next returns a new random event.
func (g *Events) Next() Event {
	p, r := g.p, g.r
	oneIn := func(n int) bool { return r.IntN(n) == 0 }
	pick := func(all ...int) int { return all[r.IntN(len(all))] }
	g.N++
	e := Event{N: g.N, Key: g.Keys[r.IntN(len(g.Keys))], Emit: max(0, r.IntN(5)-2), Add: r.IntN(10)}
	switch r.IntN(12) {
	case 0, 1:
		e.Do = "delete"
	case 2:
		e.Do, e.Add = "skip", 0
	case 3, 4:
		e.Do, e.Add = "once", 0
	}
	if e.Do != "delete" {
		for range max(0, r.IntN(5)-2) {
			names := []string{"emit", "emit", "delete", "cancel", "move", "", "x"}
			if p.TimerRetry {
				names = append(names, "fails once")
			}
			if p.TimerDeadLetters {
				names = append(names, "fails", "large")
			}
			t := Timer{Name: names[r.IntN(len(names))], Due: Late + int64(r.IntN(3))}
			if oneIn(2) && !(p.TickEvery > 0 && (t.Name == "" || t.Name == "delete")) {
				t.Due = int64(r.IntN(20_000)) // maybe before the next event
			}
			if oneIn(6) {
				t.Due = 0
			}
			e.Timers = append(e.Timers, t)
		}
	}
	switch r.IntN(10) {
	case 0, 1:
		e.Fail = r.IntN(p.Retries + 1)
	case 2:
		if p.DeadLetters {
			e.Fail = -1
		}
	case 3:
		if p.DeadLetters {
			e.Do, e.Add = "", 0
			e.Fault = []string{"unencodable", "large", "large output"}[r.IntN(3)]
		}
	case 4:
		if p.DeadLetters && !g.Replayed {
			e = Event{N: g.N}
		}
	}
	if e.Do == "" && e.Emit > 0 && len(e.Timers) == 0 && e.Fault != "unencodable" && e.Fault != "large" && !g.Replayed && e.N%2 == 0 {
		e.Do, e.Add = "read", 0
	}
	e.Panic, e.Forward = e.Fail != 0 && oneIn(3), oneIn(6)
	if p.Inputs > 1 {
		e.Input = r.IntN(p.Inputs)
	}
	if g.slow < 2 && oneIn(10) {
		e.Slow, g.slow = pick(50, 2000, 12_000), g.slow+1
	}
	return e
}

// Do, Send and Pause construct steps.
func Do(what string) Step { return Step{Do: what} }
func Send(e Event) Step   { return Step{Do: "event", Event: e} }
func Pause(ms int) Step   { return Step{Do: "sleep", For: ms} }
