// Package model is a flow whose events say what to do with their keys, and what must come of
// them, worked out one after another.
//
//	program.go   services, events and histories that chance makes
//	service.go   the flow
//	history.go   what happens to one key
//	compare.go   whether the logs can come of the events
package model

import (
	"math/rand/v2"
	"time"
)

// Program is a service, and a history of it.
type Program struct {
	Partitions  int32
	Inputs      int   // topics; 0: one
	Workers     []int // of each member in turn
	MaxInFlight int
	EveryN      int  // 0: as Every says
	Every       int  // ms; 0 with EveryN 0: EveryEvent
	Retries     int  // of a fold that fails
	Backoff     int  // ms
	Letters     bool // and then dead letters, instead of an end
	Stream      bool // timers are called by the events' time
	Timeless    bool // what timers do does not depend on the time
	CallAgain   bool // a timer or tick that fails, once
	CallLetters bool // and then a dead letter
	TickEvery   int  // ms; 0: none
	TickSlow    int  // ms that each takes
	TicksGiveUp int  // the first ones end at the first key, after they have changed it in place
	Timeout     int  // ms after which a fold stands still; 0: never
	Keeps       bool // the codec keeps slices of what it decodes
	Store       bool // each member has a local store
	CacheBytes  int  // the store's cache budget
	Steps       []Step
}

// Step is one thing that happens. Members are started, at most three, stopped and
// crashed, the oldest first.
type Step struct {
	Do    string // "event", "sleep", "start", "stop", "crash", "replay" or "round"
	For   int    // ms of sleep
	Event Event
}

// Event is an event, and what its fold does.
type Event struct {
	N       int
	Input   int // by number
	Key     string
	Do      string // "", "skip", "once" (skip if there is a state), "look" (emit, and leave the state) or "delete"
	Add     int    // to the sum
	Emit    int    // outputs
	Timers  []Timer
	Fail    int    // times; -1: always
	Panic   bool   // instead of an error
	Forward bool   // the fold changes the event that it was given, as if to forward it
	Slow    int    // ms, the first time
	Fault   string // "unencodable", "large" or "large output"
}

// A round begins at a multiple of its length. Timers are due either in its first seconds,
// while there are events, or when those are done.
const (
	RoundTime = 120_000
	SettleIn  = 90_000
	Late      = 100_000
	TooLarge  = 30_000 // bytes; the limit is a half of it
)

func RoundOf(ms int64) int64     { return ms - ms%RoundTime }
func millis(n int) time.Duration { return time.Duration(n) * time.Millisecond }

// Services makes a program without steps.
func Services(r *rand.Rand) Program {
	chance := func(n int) bool { return r.IntN(n) == 0 }
	pick := func(all ...int) int { return all[r.IntN(len(all))] }
	p := Program{Workers: []int{1 + r.IntN(8), 1 + r.IntN(8)}, MaxInFlight: pick(1, 3, 10_000), Keeps: chance(2)}
	switch r.IntN(4) {
	case 0:
		p.EveryN = 1 + r.IntN(4)
	case 1:
		p.Every = pick(10, 1000, 7000)
	}
	if !chance(3) {
		p.Retries, p.Backoff = r.IntN(4), pick(1, 300, 1500)
	}
	p.Letters, p.Stream, p.CallAgain, p.CallLetters = !chance(3), chance(5), chance(2), chance(2)
	if chance(3) {
		p.Timeout = pick(100, 1000, 5000)
	}
	if chance(4) {
		p.TickEvery, p.TickSlow, p.TicksGiveUp = pick(500, 3000), pick(0, 0, 200), r.IntN(3)
	}
	return p
}

// Random makes a program.
func Random(seed uint64) Program {
	r := rand.New(rand.NewPCG(seed, 0))
	p := Services(r)
	p.Partitions = int32(1 + r.IntN(3))
	if seed%3 == 0 {
		p.Inputs = 2 + int(seed/3%2)
	}
	pick := func(all ...int) int { return all[r.IntN(len(all))] }
	g := &Events{p: p, r: r, Replayed: r.IntN(5) == 0}
	g.Keys = []string{"a", "b", "c", "d", "e"}[:1+r.IntN(5)]
	then := func(s Step) { p.Steps = append(p.Steps, s) }
	for range 1 + r.IntN(2) {
		for range 2 + r.IntN(14) {
			switch r.IntN(10) {
			case 0:
				then(Do("start"))
			case 1:
				then(Do("stop"))
			case 2:
				then(Do("crash"))
			case 3, 4:
				then(Pause(pick(1, 30, 400, 400, 3000, 3000, 20_000)))
			default:
				then(Has(g.Next()))
			}
		}
		if g.Replayed {
			then(Do("replay"))
		}
		then(Do("round"))
	}
	return p
}

// Events makes the events of a program.
type Events struct {
	Keys     []string
	N        int  // of the last one
	Replayed bool // they come again
	slow     int  // of those that are
	p        Program
	r        *rand.Rand
}

// Events makes some.
func (p Program) Events(r *rand.Rand, keys ...string) *Events { return &Events{Keys: keys, p: p, r: r} }

// Next makes one.
func (g *Events) Next() Event {
	p, r := g.p, g.r
	chance := func(n int) bool { return r.IntN(n) == 0 }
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
			if p.CallAgain {
				names = append(names, "fails once")
			}
			if p.CallLetters {
				names = append(names, "fails", "large")
			}
			t := Timer{Name: names[r.IntN(len(names))], Due: Late + int64(r.IntN(3))}
			if chance(2) && !(p.TickEvery > 0 && (t.Name == "" || t.Name == "delete")) {
				t.Due = int64(r.IntN(20_000)) // maybe before the next event
			}
			if chance(6) {
				t.Due = 0
			}
			e.Timers = append(e.Timers, t)
		}
	}
	switch r.IntN(10) {
	case 0, 1:
		e.Fail = r.IntN(p.Retries + 1)
	case 2:
		if p.Letters {
			e.Fail = -1
		}
	case 3:
		if p.Letters {
			e.Do, e.Add = "", 0
			e.Fault = []string{"unencodable", "large", "large output"}[r.IntN(3)]
		}
	case 4:
		if p.Letters && !g.Replayed {
			e = Event{N: g.N}
		}
	}
	if e.Do == "" && e.Emit > 0 && len(e.Timers) == 0 && e.Fault != "unencodable" && e.Fault != "large" && !g.Replayed && e.N%2 == 0 {
		e.Do, e.Add = "look", 0
	}
	e.Panic, e.Forward = e.Fail != 0 && chance(3), chance(6)
	if p.Inputs > 1 {
		e.Input = r.IntN(p.Inputs)
	}
	if g.slow < 2 && chance(10) {
		e.Slow, g.slow = pick(50, 2000, 12_000), g.slow+1
	}
	return e
}

// Steps, for those who write them.
func Do(what string) Step { return Step{Do: what} }
func Has(e Event) Step    { return Step{Do: "event", Event: e} }
func Pause(ms int) Step   { return Step{Do: "sleep", For: ms} }
