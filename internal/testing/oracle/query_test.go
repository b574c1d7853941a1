package oracle

import (
	"cmp"
	"crypto/md5"
	"encoding/binary"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
)

// A row is an event of a source or a result of a step. All times and durations are in milliseconds.
type row struct {
	ID    string // unique in its topic
	Key   string // the record's key
	At    int64  // the event time
	Value string `json:",omitempty"` // what a step has computed
	Total int    `json:",omitempty"` // in a fold's result for an event, how many events the key has had
}

func hash(text string) int {
	sum := md5.Sum([]byte(text))
	return int(binary.BigEndian.Uint16(sum[:]))
}

// query returns the results of a step for the rows of one key, which are sorted by time and ID.
// SQL leaves the order of equal times open, so no query depends on it.
func query(s step, key string, left, right []row) []row {
	switch s.Kind {
	case count, aggregate:
		return queryWindows(s, key, sorted(slices.Concat(left, right)))
	case innerJoin, leftJoin, outerJoin:
		return queryJoin(s, key, left, right)
	case asOf:
		return queryAsOf(s, key, left, right)
	case gate:
		return queryGate(s, key, sorted(slices.Concat(left, right)))
	default:
		return queryFold(s, key, sorted(slices.Concat(left, right)))
	}
}

func sorted(rows []row) []row {
	return slices.SortedFunc(slices.Values(rows), func(a, b row) int {
		return cmp.Or(cmp.Compare(a.At, b.At), cmp.Compare(a.ID, b.ID))
	})
}

func where(rows []row, keep func(row) bool) []row {
	return slices.DeleteFunc(slices.Clone(rows), func(r row) bool { return !keep(r) })
}

// SELECT count(*), string_agg(id, ' ' ORDER BY at, id) GROUP BY window
func queryWindows(s step, key string, rows []row) (results []row) {
	byStart := hoppingWindows
	switch {
	case s.Gap > 0:
		byStart = sessions
	case s.Difference > 0:
		byStart = slidingWindows
	}
	windows := byStart(s, rows)

	for _, start := range slices.Sorted(maps.Keys(windows)) {
		members := windows[start]
		result := row{ID: windowID(s, key, start), Key: key, At: start + s.Size - 1, Value: ids(members)}
		switch {
		case s.Gap > 0:
			result.At = members[len(members)-1].At
		case s.Difference > 0:
			result.At = start + s.Difference
		}
		if s.Kind == count {
			result.Value = strconv.Itoa(len(members))
		}
		results = append(results, result)
	}
	return results
}

func hoppingWindows(s step, rows []row) map[int64][]row {
	windows := make(map[int64][]row)
	for _, r := range rows {
		for start := r.At - r.At%s.Advance; start+s.Size > r.At; start -= s.Advance {
			windows[start] = append(windows[start], r)
		}
	}
	return windows
}

// slidingWindows returns the window that ends at each row, and the window that starts directly after it, unless that is empty.
// A delayed row joins no window that it has missed, and makes the first window that it has not missed instead of its own.
func slidingWindows(s step, rows []row) map[int64][]row {
	windows := make(map[int64][]row)
	for _, r := range rows {
		firstEnd := max(r.At, s.missedUpTo[r.ID]+1)
		for _, start := range []int64{firstEnd - s.Difference, r.At + 1} {
			end := start + s.Difference
			members := where(rows, func(other row) bool { return start <= other.At && other.At <= end && end > s.missedUpTo[other.ID] })
			if len(members) > 0 {
				windows[start] = members
			}
		}
	}
	return windows
}

func sessions(s step, rows []row) map[int64][]row {
	windows := make(map[int64][]row)
	var start int64
	for i, r := range rows {
		if i == 0 || r.At-rows[i-1].At > s.Gap {
			start = r.At
		}
		windows[start] = append(windows[start], r)
	}
	return windows
}

// SELECT greatest(l.at, r.at) FROM l [LEFT | FULL] JOIN r ON r.at BETWEEN l.at - before AND l.at + after
func queryJoin(s step, key string, left, right []row) (results []row) {
	matched := make(map[row]bool)
	for _, l := range left {
		for _, r := range right {
			if l.At-s.Before <= r.At && r.At <= l.At+s.After {
				results = append(results, row{ID: pairID(s, &l, &r), Key: key, At: max(l.At, r.At)})
				matched[l] = true
				matched[r] = true
			}
		}
	}

	for _, l := range left {
		if !matched[l] && s.Kind != innerJoin {
			results = append(results, row{ID: pairID(s, &l, nil), Key: key, At: l.At})
		}
	}
	for _, r := range right {
		if !matched[r] && s.Kind == outerJoin {
			results = append(results, row{ID: pairID(s, nil, &r), Key: key, At: r.At})
		}
	}
	return results
}

// SELECT (SELECT version FROM table t WHERE t.at <= e.at ORDER BY t.at DESC LIMIT 1) FROM events e
func queryAsOf(s step, key string, events, table []row) (results []row) {
	for _, e := range events {
		result := row{ID: resultID(s, e), Key: key, At: e.At}
		for _, r := range table {
			if r.At <= e.At {
				result.Value = version(r)
			}
		}
		results = append(results, result)
	}
	return results
}

// version describes a table's row, and is empty for a deletion. Rows of the same key and time are alike.
func version(r row) string {
	text := fmt.Sprint(r.At - epoch)
	if hash(text)%5 == 0 {
		return ""
	}
	return text
}

func isDeletion(r row) bool { return version(r) == "" }

// SELECT sum(hash(id)) OVER (ORDER BY at RANGE BETWEEN UNBOUNDED PRECEDING AND 1 PRECEDING)
// UNION ALL SELECT at + timeout WHERE coalesce(lead(at) OVER (ORDER BY at) >= at + timeout, true)
func queryFold(s step, key string, rows []row) (results []row) {
	for i, r := range rows {
		result := row{ID: resultID(s, r), Key: key, At: r.At}
		if s.Kind != total {
			sum := 0
			for _, earlier := range rows[:i] {
				if earlier.At < r.At {
					sum += hash(earlier.ID)
				}
			}
			result.Value = strconv.Itoa(sum)
		}
		results = append(results, result)

		due := r.At + s.Timeout
		quiet := i == len(rows)-1 || rows[i+1].At >= due
		if s.Timeout > 0 && quiet {
			results = append(results, row{ID: timerID(s, key, i+1), Key: key, At: due})
		}
	}
	return results
}

// opensGate reports whether the events of a time open a gate, instead of trying to pass it.
func opensGate(at int64) bool { return hash(fmt.Sprint("gate", at-epoch))%2 == 0 }

// WITH RECURSIVE openings AS (the first opener, and the first at or after each opening + timeout)
// SELECT e.at FROM events e JOIN openings o ON e.at > o.at AND e.at < o.at + timeout WHERE NOT opens(e.at)
func queryGate(s step, key string, rows []row) (results []row) {
	var openUntil int64
	for _, r := range rows {
		isOpen := r.At < openUntil
		switch {
		case opensGate(r.At) && !isOpen:
			openUntil = r.At + s.Timeout
		case !opensGate(r.At) && isOpen:
			results = append(results, row{ID: resultID(s, r), Key: key, At: r.At})
		}
	}
	return results
}

func ids(rows []row) string {
	var all []string
	for _, r := range rows {
		all = append(all, r.ID)
	}
	return strings.Join(all, " ")
}

func resultID(s step, event row) string { return s.Name + ":" + event.ID }

func windowID(s step, key string, start int64) string {
	return fmt.Sprintf("%s:%s@%d", s.Name, key, start-epoch)
}

func timerID(s step, key string, events int) string {
	return fmt.Sprintf("%s:timer-%s-%d", s.Name, key, events)
}

func isTimer(s step, result row) bool { return strings.HasPrefix(result.ID, s.Name+":timer-") }

func pairID(s step, left, right *row) string {
	return fmt.Sprintf("%s:(%s,%s)", s.Name, cmp.Or(left, &row{}).ID, cmp.Or(right, &row{}).ID)
}
