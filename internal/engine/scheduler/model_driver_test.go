package scheduler_test

import (
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/stall"
	"github.com/kafkafence/persistence/internal/engine/call"
	"github.com/kafkafence/persistence/internal/engine/keystate"
	"github.com/kafkafence/persistence/internal/engine/limits"
	"github.com/kafkafence/persistence/internal/engine/scheduler"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/state/consumer"
	"github.com/kafkafence/persistence/internal/values/codecs"
)

// simDriver is one ownership. It follows the driver of package engine.
type simDriver struct {
	agenda
	simRunner
	spec      *call.Spec
	store     *keystate.Store
	scheduler *scheduler.Scheduler
	feed      *simFeed

	polled  int // the offset of the next record
	review  *agendaItem
	queries []*scheduler.Query // the unanswered ones

	hasRolledBack     bool
	replayedPastTimer bool // see brokers.reportLostOrder

	woken, busy               bool
	tickDue, ticking          bool
	releasing, drained, ended bool
}

// newSimDriver takes over from what is committed.
func newSimDriver(w *world) *simDriver {
	d := &simDriver{world: w, spec: w.newSpec(), feed: newSimFeed(w), polled: w.brokers.offset}
	w.log("take over at %d", d.polled)
	inputs := &keystate.Inputs{All: []consumer.Input{{Topic: "in", Resume: int64(d.polled)}}, HasLedger: w.hasLedger}
	d.store = keystate.NewStore(inputs, keystate.NewCodec(d.spec.Codec, d.spec.Time.StoredDelay()))
	d.store.Codec.ShallowCopySafe = w.oneIn(2) // otherwise the state is treated like a map, which only the codec can copy
	restorer := keystate.NewRecoverer(d.store)
	for _, s := range w.brokers.snapshots {
		mustSucceed(restorer.Apply(s))
	}
	mustSucceed(restorer.Finish(0, d.spec.CheckEntryTag))
	env := &call.Env{
		Spec: d.spec, Inputs: inputs, Codec: &d.store.Codec, Clock: &call.MachineClock{Simulated: &w.now},
		Waits: new(stall.Waits), End: new(call.EndOfTime), RollbackEnabled: w.failures, IsEnding: func() bool { return d.releasing },
	}
	mustSucceed(env.Complete(nil))
	config := scheduler.Config{Env: env, Store: d.store, Recycle: func([]call.Task) {}, OnFlush: d.wake}
	if w.oneIn(3) { // other partitions change the share of the memory budget at any time
		config.Charge = func(int) int { return oneOf(w, 1, 600, 2000, 10_000) }
	}
	if w.cache {
		d.store.HasLocalStore = true
		config.Cache = &simCache{store: d.store}
	}
	d.scheduler = scheduler.New(config)
	d.switchWriteThrough()
	d.scheduler.Offer(nil, d.timerClock(), keystate.Position{Offset: -1})
	if w.holdsTimers {
		stop := w.now.UnixMilli() - 20
		gap := format.TimerGap{From: stop, Until: stop + 1000*int64(d.polled%2)}
		takeover := scheduler.Takeover{Previous: format.TimerClock{At: stop, Lag: 10, StoppedAt: stop}, Gap: gap}
		takeover.MaxSnapshotBytes = []int{4, 40, 1 << 20}[d.polled%3] // with a low limit, timers fire because their states grow
		if d.polled%4 < 2 {
			takeover.LagEnds = slices.Repeat([]int64{int64(d.polled + 5)}, len(inputs.All))
		}
		d.scheduler.HoldTimers(takeover)
		d.endBacklogIfOffered()
	}
	return d
}

func (d *simDriver) endBacklogIfOffered() {
	if d.polled > len(d.input) {
		d.scheduler.EndBacklog()
	}
}

func (d *simDriver) timerClock() int64 { return d.spec.Time.TimerClock(d.streamTimeAt(d.polled - 1)) }

// run returns when the ownership has ended, or all of the input is committed.
func (d *simDriver) run() {
	d.eventually(0, d.poll)
	d.eventually(d.persist.Interval(), d.flush)
	d.unlock()
	for n := 0; !d.ended; n++ {
		if n > 200_000 {
			violated("the ownership does not end; the offset is %d", d.brokers.offset)
		}
		d.advance()
		if d.ended || !d.isIdle() {
			continue
		}
		d.checkProgress()
		if len(d.calling) > 0 && d.oneIn(2) {
			d.calling[0].endCall()
		} else if len(d.calling) == 0 && d.brokers.offset > len(d.input) && d.scheduler.Status().IsSettled() {
			d.checkNothingIsCounted()
			return
		}
	}
	d.scheduler.Queries.Close()
}

func (d *simDriver) checkNothingIsCounted() {
	events, bytes := d.scheduler.Status().Unfinished()
	inFlight, _, _ := d.scheduler.Status().Counts(0)
	if events != 0 || bytes != 0 || inFlight != 0 {
		violated("at the end, %d events of %d bytes are unfinished, and %d in flight", events, bytes, inFlight)
	}
}

// checkProgress fails if an idle partition has work left that neither a stuck call nor Spec.Persist explains.
func (d *simDriver) checkProgress() {
	stuck := func(key string) bool {
		return slices.ContainsFunc(d.calling, func(w *simWorker) bool { return w.current.Key == key })
	}
	if d.releasing {
		violated("idle during a release")
	}
	if d.tickDue && len(d.calling) == 0 {
		violated("idle although a tick is due")
	}
	for _, q := range d.queries {
		if !stuck(q.Key) {
			violated("idle although a query of %s waits", q.Key)
		}
	}
	awaitsStuckPage := d.rows != "" && len(d.calling) > 0 && d.scheduler.EarliestUncollectedTimer() <= call.NoTime
	if awaitsStuckPage { // no event begins before the last page is collected
		return
	}
	for _, e := range d.input[:min(d.polled, len(d.input))] {
		waits := d.spec.Time.InOrder() && e.time > d.timerClock()
		silent := !e.does.hasEffect() || e.does == lacksKey || d.persist != call.EveryEvent() && (e.does == updates || e.does == largeState)
		if !d.brokers.done[e.offset] && !waits && !silent && !stuck(e.key) {
			violated("idle although event %d of %s is not committed", e.offset, e.key)
		}
	}
	if d.persist == call.EveryEvent() && len(d.calling) == 0 && d.brokers.offset < d.polled {
		violated("idle at offset %d of %d", d.brokers.offset, d.polled)
	}
}

func (d *simDriver) poll() {
	if d.releasing || d.polled > len(d.input) {
		return
	}
	from := d.polled
	d.polled = min(from+oneOf(d.world, 1, 2, 5, 30), len(d.input)+1)
	var tasks []call.Task
	for _, e := range d.input[from:min(d.polled, len(d.input))] {
		r := &kgo.Record{Topic: "in", Key: []byte(e.key), Offset: int64(e.offset), Timestamp: time.UnixMilli(e.time)}
		if e.does == largeEvent {
			r.Value = []byte(padding)
		}
		tasks = append(tasks, call.Task{
			Event: r, Key: r.Key, Bytes: limits.SizeOf(r), Position: keystate.Position{Offset: d.positionOf(e.offset)}, Source: keystate.InputOffset{Offset: r.Offset},
			OrderTime: e.time, InputTime: e.streamTime, StreamTime: d.spec.Time.TimerClock(e.streamTime),
			AnyOrder: d.rows != "",
		})
	}
	tasks = d.batchByKey(d.feed.offer(tasks))
	d.spec.LookAhead(tasks, d.timerClock())
	d.log("offer through %d", d.polled-1)
	d.scheduler.Offer(tasks, d.timerClock(), keystate.Position{Offset: d.positionOf(d.polled - 1)})
	d.endBacklogIfOffered()
	d.unlock()
	d.wake()
	d.eventually(d.upTo(oneOf(d.world, time.Millisecond, 20*time.Millisecond, 300*time.Millisecond)), d.poll)
	d.eventually(d.upTo(50*time.Millisecond), d.query)
	if d.ticks {
		d.eventually(d.upTo(50*time.Millisecond), func() {
			d.log("tick is due")
			d.tickDue = true
			d.wake()
		})
	}
}

func (d *simDriver) flush() {
	d.scheduler.Flush()
	d.unlock()
	d.wake()
	d.eventually(d.persist.Interval(), d.flush)
}

func (d *simDriver) crash() {
	d.log("crash")
	d.ended = true
}

func (d *simDriver) release() {
	d.log("release")
	d.releasing = true
	d.scheduler.Release(d.now)
	d.unlock()
	d.wake()
}

func (d *simDriver) query() {
	defer d.unlock()
	q := &scheduler.Query{Key: oneOf(d.world, d.input...).key}
	d.log("query %s", q.Key)
	q.Reply = func(r scheduler.QueryResult) {
		d.queries = slices.DeleteFunc(d.queries, func(other *scheduler.Query) bool { return other == q })
		if d.ended || r.Stored {
			return
		}
		want := d.brokers.key(q.Key).state
		d.after(d.upTo(20*time.Millisecond), func() { d.checkAnswer(q.Key, r, want) }) // the key may have changed by then
	}
	d.queries = append(d.queries, q)
	d.scheduler.Queries.Submit(q)
}

func (d *simDriver) checkAnswer(key string, r scheduler.QueryResult, want int) {
	if r.NeedsEncoding() {
		r = r.Encode()
		d.scheduler.Queries.Release(r)
	}
	mustSucceed(r.Err)

	var state codecs.Pointer
	if r.Exists {
		state, _ = r.State(d.spec.Codec)
	}
	if got := effectIn(codecs.Value[string](state)); got != want {
		violated("a query of %s sees state %d, but %d was committed", key, got, want)
	}
}

func (d *simDriver) wake() {
	if !d.woken {
		d.woken = true
		d.after(d.upTo(300*time.Microsecond), d.plan)
	}
}

// plan is one round of the driver's loop.
func (d *simDriver) plan() {
	defer d.unlock()
	d.woken = false
	d.switchWriteThrough()
	d.planTick()
	again, lost := d.scheduler.Review(d.now)
	if again > 0 {
		d.cancel(d.review)
		d.review = d.after(again, d.wake)
	} else if d.scheduler.Status().HoldsOutputs() {
		violated("outputs wait, and no review will end that")
	}
	if lost != "" {
		d.brokers.reportLostOrder(lost, d.replayedPastTimer)
	}
	d.replayedPastTimer = false
	if d.busy {
		return
	}
	if d.drained {
		d.ended = true
		return
	}
	t, err := d.scheduler.Collect(d.now)
	mustSucceed(err)
	d.drained = t.Final
	d.busy = !t.Empty()
	d.commit(t, d.scheduler.EarliestUncollectedTimer(), func() {
		if d.busy || d.drained {
			d.wake()
		}
		d.busy = false
	})
}

// commit sends a transaction until it is accepted. It announces no time after firedUntil.
func (d *simDriver) commit(t *scheduler.Transaction, firedUntil int64, then func()) {
	if len(t.Encodings()) > 0 { // calls continue while the codec runs
		d.after(d.upTo(oneOf(d.world, time.Millisecond, d.commitTime)), func() {
			d.encode(t)
			d.unlock()
			d.commit(t, firedUntil, then)
		})
		return
	}
	done := []int64{max(t.Through.Offset-d.positionOf(0), d.store.Inputs.All[0].Resume-1)}
	batch := t.Batch(done)
	send := func() {
		defer d.unlock()
		if refused := d.brokers.refusal(batch); refused != nil {
			err := d.scheduler.Rejected(t, refused)
			if err != nil && d.rows != "" {
				d.repairRejected()
				return
			}
			mustSucceed(err)
			d.hasRolledBack = true
			d.commit(t, min(firedUntil, d.scheduler.EarliestUncollectedTimer()), then)
			return
		}
		if !t.Empty() || t.Advances {
			d.brokers.commit(batch, int(done[0])+1)
		}
		d.feed.commit(t, batch)
		d.writtenThrough += t.WrittenThrough()
		if d.links {
			d.brokers.announced = max(d.brokers.announced, min(firedUntil, d.spec.Time.TimerClock(d.streamTimeAt(int(done[0])))))
		}
		d.scheduler.Committed(t, done)
		t.Release()
		then()
	}
	if t.Empty() {
		send()
		return
	}
	d.log("send %d snapshots and %d outputs through %d", len(batch.Snapshots), len(batch.Outputs), done[0])
	d.after(d.upTo(oneOf(d.world, time.Millisecond, d.commitTime)), send)
}

func (d *simDriver) encode(t *scheduler.Transaction) {
	for _, encoding := range t.Encodings() {
		encoding.Run()
	}
	mustSucceed(d.scheduler.Encoded(t))
}

func (d *simDriver) planTick() {
	pause := d.scheduler.PauseForTick()
	switch {
	case !d.tickDue || d.ticking:
	case d.releasing:
		d.tickDue = false
		pause.End()
	case !d.owesBurst && pause.Request(d.now) && !d.busy:
		if len(d.calling) > 0 {
			violated("a tick begins during a call")
		}
		d.log("tick")
		d.ticking = true
		d.busy = true
		pause.Begin()
		d.after(0, func() { d.commitAll(!d.failures, d.tick) })
	}
}

func (d *simDriver) commitAll(onlyDue bool, then func()) {
	t, err := d.scheduler.CollectAll(onlyDue)
	mustSucceed(err)
	d.commit(t, 0, func() {
		if t.HasMore || !onlyDue && d.scheduler.Status().HasChanges() {
			d.commitAll(onlyDue, then)
		} else {
			then()
		}
	})
}

// tick changes some keys, and then commits or fails.
func (d *simDriver) tick() {
	pause := d.scheduler.PauseForTick()
	if pause.AwaitsReplay() {
		d.yieldTick()
		return
	}

	now := pause.BeginAttempt(d.failures)
	for _, key := range slices.Sorted(slices.Values(d.store.AppendKeys(nil))) {
		if e := d.store.Get(key); e.Exists() && d.oneIn(2) {
			s := pause.BeginVisit(key, e, now)
			changed, err := pause.Visit(s, func(k *call.Key) error {
				d.perform(k, effect{}, oneOf(d.world, "", "out"))
				return nil
			})
			mustSucceed(err)
			mustSucceed(pause.EndVisit(s, changed))
		}
	}
	if d.failures && d.oneIn(3) {
		var rejected *scheduler.Transaction
		if d.oneIn(2) {
			rejected, _ = d.scheduler.CollectAll(false)
			d.encode(rejected)
		}
		d.log("undo the tick")
		pause.Undo(rejected)
	}
	d.commitAll(false, d.endTick)
}

func (d *simDriver) yieldTick() {
	d.log("the tick waits for a replay")
	d.busy = false
	d.ticking = false
	d.scheduler.PauseForTick().Yield()
	d.unlock()
	d.wake()
}

func (d *simDriver) endTick() {
	d.busy = false
	d.ticking = false
	d.tickDue = false
	d.scheduler.PauseForTick().End()
	d.unlock()
	d.owesBurst = d.starting
	d.wake()
}
