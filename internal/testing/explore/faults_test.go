package explore

import (
	"encoding/json"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
)

var (
	faults = flag.String("faults", "", "look for the deliberate faults whose names have this in them; all: \".\"")
)

// fault is a flaw that the library does not have: some code, and what stands in its place when
// the explorer has to find it. Whatever somebody else finds first belongs here. What shared transactions
// could do wrong besides, their model and a story about late requests find, and what happens between services with
// different prefixes, other stories do.
type fault struct {
	name string
	file string // from the module's root
	is   string
	was  string
	seed int // within how many seeds it is found
}

var deliberate = []fault{
	{"the generation is read once, at the takeover", "producer.go",
		"		member: m.group.member,\n", "		member: func(at wire.Member) func() wire.Member { return func() wire.Member { return at } }(m.group.member()),\n", 1000},
	{"nobody looks who committed last", "transaction.go",
		"	if g.follows(last) {\n", "	if g.follows(last) || true {\n", 1000},
	{"a partition that was taken away is taken over anew", "assignments.go",
		"s != nil && s.stays && s.handle == p && !a.mu.ended", "s != nil && !a.mu.ended", 1000},
	{"a handle that is over is as good as any", "transaction.go",
		"	if err := g.broker.open(); err != nil {\n		a.verdict, a.err = unlanded, err\n", "	if err := g.broker.open(); err != nil && false {\n		a.verdict, a.err = unlanded, err\n", 1000},
	{"a revoke is not waited for", "ownership.go",
		"	m.giveUp(bound, m.takeAway(cl, revoked), ErrRevoked)\n", "	go m.giveUp(bound, m.takeAway(cl, revoked), ErrRevoked)\n", 1000},
	{"a lost end of a transaction is a success", "transaction.go",
		"	if err := by.end(bounded); err != nil {\n", "	if err := by.end(bounded); err != nil && !strings.Contains(err.Error(), \"EOF\") && !strings.Contains(err.Error(), \"reset\") {\n", 1000},
	{"recovery ends at the last stable offset", "recovery.go",
		"				target = b.end\n", "				target = b.stable\n", 1000},
	{"the offset is one event too far", "offsets.go",
		"position{r.Offset + 1, r.LeaderEpoch}", "position{r.Offset + 2, r.LeaderEpoch}", 1000},
	{"a snapshot says that one event more is persisted", "internal/format/format.go",
		"strconv.AppendInt(nil, committable, 10)", "strconv.AppendInt(nil, committable+1, 10)", 1000},
	{"a producer goes on after a failure", "transaction.go",
		"			g.needsRenew = a.err\n", "			_ = a.err\n", 1000},
	{"what may still arrive is not feared below transaction.version 2", "groupcommit.go",
		"	if g.broker.doubtful() {\n", "	if g.broker.doubtful() && false {\n", 1000},
	{"the offset of a refused write counts", "transaction.go",
		"	a.pos = g.offsets.with(batch)\n", "	a.pos = g.offsets.with(batch)\n	g.offsets[0].advance(a.pos[0])\n", 1000},
	{"a shared transaction is committed without a share that was taken back", "share.go",
		"func(sh *share) bool { return sh.next.left })", "func(sh *share) bool { return false })", 1000},
	{"a retry that was cut short does not stop the events after it", "flow/worker.go",
		"		w.left.lower(t.place)\n		w.stopped = true\n", "		w.left.lower(t.place)\n", 1000},
	{"an event that ended the flow is passed", "flow/worker.go",
		"	w.broken, w.left = err, place{}\n", "", 1000},
	{"a deleted key is forgotten at once", "flow/change.go",
		"	for ; n < len(w.tombstones) && w.tombstones[n].until < before; n++ {\n", "	for done = []int64{math.MaxInt64}; n < len(w.tombstones); n++ {\n", 1000},
	{"an expired key's events come again", "flow/worker.go",
		"		w.removeState(c)\n		w.change(c, nowhere, nil)\n", "		w.removeState(c)\n		e.source = -1\n		w.change(c, nowhere, nil)\n", 1000},
	{"a timer that another has cancelled is called", "flow/call.go",
		"			timers = with(timers, name, at)\n", "			timers = with(timers, name, max(at, 1))\n", 1000},
	{"a timer is called twice", "flow/worker.go",
		"		w.setTimers(a.key, e, with(e.timers(), t.name, 0))\n		w.apply(c)\n", "		if w.backlog.Add(1)%2 == 0 {\n			w.setTimers(a.key, e, with(e.timers(), t.name, 0))\n		}\n		w.apply(c)\n", 1000},
	{"an answer is not committed yet", "flow/ask.go",
		"	if ch := w.changes.of[e]; ch != nil {\n", "	if ch := w.changes.of[e]; ch != nil && false {\n", 1000},
	{"an answer may still be undone", "flow/ask.go",
		"	case w.unsettled || w.visited:\n", "	case w.visited:\n", 1000},
	{"a view reads uncommitted records", "internal/cursor/poll.go",
		"	r := first.fetchRequest(0)\n", "	r := first.fetchRequest(0)\n	r.IsolationLevel = 0\n", 1000},
	{"a view ignores expired tombstones", "internal/follow/checkpoint.go",
		"age >= 0 && age < c.Retention/2", "age >= 0", 1000},
	{"a view keeps rows that retention deleted", "internal/follow/checkpoint.go",
		"		return Trim, \"\"\n", "		return Keep, \"\"\n", 1000},
	{"an empty fetch response ends a recovery", "internal/cursor/cursor.go",
		"b.Next, err = c.skipEmpty(ctx, rp, end)", "b.Next = end", 1000},
	{"MergeWait expires while records are being fetched", "internal/interleave/decide.go",
		"	case t.expired:\n", "	case t.expired || now.After(t.deadline):\n", 1000},
	{"Get trusts the assumed partitioner", "flow/ask.go",
		"err = placement.Verify(ctx)", "err = nil", 1000},
	{"one missing offset rewinds all inputs", "reconcile.go",
		"other.rewind || other == c ||", "true ||", 1000},
	{"only a topic ID identifies the primary input", "first.go",
		"	return slices.DeleteFunc(slices.Clone(inputs), func", "	return inputs[:1]\n	return slices.DeleteFunc(slices.Clone(inputs), func", 1000},
	{"a write that times out in an outage ends Run", "producer.go",
		"p.loseIfOutage,", "func(time.Time) {},", 1000},
	{"a tick's sum goes out before its states", "flow/tick.go",
		"		t = d.collect(everything, last)\n		t.outputs, t.atomic = tick.outputs, true\n", "		t = d.collect(wanted{-1, 0}, last)\n		t.outputs, t.atomic = tick.outputs, true\n", 1000},
}

// The faults are put into the code as an overlay, so the library has nothing of them.
func (f fault) replaced(t *testing.T) string {
	code, err := os.ReadFile(filepath.Join("..", "..", "..", f.file))
	require.NoError(t, err)
	require.Equal(t, 1, strings.Count(string(code), f.is), "%s: the code of %s has changed: change the fault, too", f.name, f.file)
	return strings.Replace(string(code), f.is, f.was, 1)
}

func TestDeliberateFaultsAreOfThisCode(t *testing.T) {
	for _, f := range deliberate {
		f.replaced(t)
	}
}

// Each deliberate fault is found. It takes a minute for each, so only -faults asks for it.
func TestDeliberateFaultsAreFound(t *testing.T) {
	if *faults == "" {
		t.Skip("only with -faults: make explore EXPLORE=\"-faults .\"")
	}
	for _, f := range deliberate {
		if *faults != "." && !strings.Contains(f.name, *faults) {
			continue
		}
		dir := t.TempDir()
		file, err := filepath.Abs(filepath.Join("..", "..", "..", f.file))
		require.NoError(t, err)
		flawed := filepath.Join(dir, "flawed.go")
		code := f.replaced(t)
		if strings.Contains(f.was, "strings.") && !strings.Contains(code, "\"strings\"") {
			code = strings.Replace(code, "import (\n", "import (\n	\"strings\"\n", 1)
		}
		require.NoError(t, os.WriteFile(flawed, []byte(code), 0o600))
		overlay, err := json.Marshal(map[string]map[string]string{"Replace": {file: flawed}})
		require.NoError(t, err)
		require.NoError(t, os.WriteFile(filepath.Join(dir, "overlay.json"), overlay, 0o600))
		built, err := exec.Command("go", "test", "-vet=off", "-tags", "synctests", "-overlay", filepath.Join(dir, "overlay.json"), "-c", "-o", filepath.Join(dir, "flawed.test"), ".").CombinedOutput()
		require.NoError(t, err, "%s: %s", f.name, built)
		began := time.Now()
		said, err := exec.Command(filepath.Join(dir, "flawed.test"), "-test.run", "TestExplore", "-shrink", "0", "-match", *match, "-seeds", fmt.Sprint(f.seed)).CombinedOutput()
		if err == nil {
			t.Errorf("%s: not found within %d seeds", f.name, f.seed)
			continue
		}
		_, found, ok := strings.Cut(string(said), foundAfter)
		found, _, _ = strings.Cut(found, "\n")
		if strings.Contains(string(said), "blocked goroutines remain") { // which ends the process
			found, ok = " some histories, since goroutines are left", true
		}
		if !ok {
			t.Errorf("%s: it ended without a verdict: %s", f.name, said[:min(len(said), 5000)])
			continue
		}
		fmt.Printf("found after%s, in %.0fs: %s\n", found, time.Since(began).Seconds(), f.name)
	}
}

// foundAfter begins a line that says how many histories it took.
const foundAfter = "the first fault came after"
