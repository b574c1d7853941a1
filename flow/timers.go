package flow

import (
	"cmp"
	"container/heap"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"unique"
)

// timer is one of a key's timers. The one without a name is the key's expiry.
type timer struct {
	name string
	at   int64 // due, in milliseconds
}

const (
	expiryTimer  = ""
	timersHeader = "flow.timers"
)

// stored names: a user's timer without a name is not the expiry.
const escapePrefix = "\x00"

func storedTimerName(name string) string {
	if name == "" || name[:1] == escapePrefix {
		return escapePrefix + name
	}
	return name
}

func userTimerName(stored string) string {
	if stored != "" && stored[:1] == escapePrefix {
		return stored[1:]
	}
	return stored
}

// withTimer returns the timers with one set, or, at 0, removed: the earliest first. The old ones
// stay as they are, for a step that is undone.
func withTimer(timers []timer, name string, at int64) []timer {
	all := make([]timer, 0, len(timers)+1)
	for _, t := range timers {
		if t.name != name {
			all = append(all, t)
		}
	}
	if at != 0 {
		t := timer{name, at}
		i, _ := slices.BinarySearchFunc(all, t, compareTimers)
		all = slices.Insert(all, i, t)
	}
	return all
}

func compareTimers(a, b timer) int {
	return cmp.Or(cmp.Compare(a.at, b.at), cmp.Compare(a.name, b.name))
}

// formatTimers writes "name=milliseconds&..." with names escaped as in a URL.
func formatTimers(timers []timer) string {
	v := make(url.Values, len(timers))
	for _, t := range timers {
		v.Set(t.name, strconv.FormatInt(t.at, 10))
	}
	return v.Encode()
}

// sizeOfTimers is that of what formatTimers writes.
func sizeOfTimers(timers []timer) (size int) {
	var number [20]byte
	for _, t := range timers {
		size += len(url.QueryEscape(t.name)) + len("=&") + len(strconv.AppendInt(number[:0], t.at, 10))
	}
	return max(size-1, 0)
}

func parseTimers(text string) ([]timer, error) {
	values, err := parseNumbers(text)
	if err != nil {
		return nil, err
	}
	timers := make([]timer, 0, len(values))
	for name, at := range values {
		timers = append(timers, timer{unique.Make(name).Value(), at}) // not a slice of the text, which would stay
	}
	slices.SortFunc(timers, compareTimers)
	return timers, nil
}

// parseNumbers reads "name=number&...", as headers have it.
func parseNumbers(text string) (map[string]int64, error) {
	numbers := make(map[string]int64)
	for pair := range strings.SplitSeq(text, "&") { // url.ParseQuery takes 10,000 at most
		if pair == "" {
			continue
		}
		name, number, _ := strings.Cut(pair, "=")
		name, err := url.QueryUnescape(name)
		if err == nil {
			numbers[name], err = strconv.ParseInt(number, 10, 64)
		}
		if err != nil {
			return nil, err
		}
	}
	return numbers, nil
}

// keyTimers is a key's place among those with timers: one for each, however often they are set.
type keyTimers struct {
	key        string
	timers     []timer // never empty
	index      int32   // in the heap; -1: it is out, while its key is busy
	cachedSize int32   // see size; 0: not known yet
}

// size is that of what formatTimers writes. It is kept, since there may be many timers.
func (a *keyTimers) size() int {
	if a == nil {
		return 0
	}
	if a.cachedSize == 0 {
		a.cachedSize = int32(sizeOfTimers(a.timers))
	}
	return int(a.cachedSize)
}

// timerHeap is a heap, the earliest first.
type timerHeap []*keyTimers

func (h timerHeap) Len() int           { return len(h) }
func (h timerHeap) Less(i, j int) bool { return h[i].timers[0].at < h[j].timers[0].at }
func (h timerHeap) Swap(i, j int) {
	h[i], h[j] = h[j], h[i]
	h[i].index, h[j].index = int32(i), int32(j)
}
func (h *timerHeap) Push(x any) {
	a := x.(*keyTimers)
	a.index = int32(len(*h))
	*h = append(*h, a)
}
func (h *timerHeap) Pop() any {
	old := *h
	last := old[len(old)-1]
	old[len(old)-1] = nil
	*h = old[:len(old)-1]
	last.index = -1
	return last
}

// countDue counts the alarms from one on down whose time has come.
func (h timerHeap) countDue(from int, now int64) int {
	if from >= len(h) || h[from].timers[0].at > now {
		return 0
	}
	return 1 + h.countDue(2*from+1, now) + h.countDue(2*from+2, now)
}

// setTimers makes these the key's.
func (w *worker[S]) setTimers(key string, e *entry[S], timers []timer) {
	a := e.scheduled
	switch {
	case len(timers) > 0 && a == nil:
		e.scheduled = &keyTimers{key: key, timers: timers}
		heap.Push(&w.alarms, e.scheduled)
	case len(timers) > 0 && a.index < 0:
		a.timers, a.cachedSize = timers, 0
		heap.Push(&w.alarms, a)
	case len(timers) > 0:
		a.timers, a.cachedSize = timers, 0
		heap.Fix(&w.alarms, int(a.index))
	case a != nil:
		if a.index >= 0 {
			heap.Remove(&w.alarms, int(a.index))
		}
		e.scheduled = nil
	}
}

func (e *entry[S]) timers() []timer {
	if e.scheduled == nil {
		return nil
	}
	return e.scheduled.timers
}
