package status

import (
	"errors"
	"fmt"
	"math"
	"slices"
	"strconv"
	"time"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/internal/definition"
	"github.com/kafkafence/persistence/stream"
)

// This file turns a snapshot into the data of the template. That data holds no errors, so the template cannot print one.

// level says how much attention something needs. Its text is a CSS class.
type level int

const (
	healthy level = iota
	waiting
	failing
)

func (l level) String() string { return [...]string{"healthy", "waiting", "failing"}[l] }

type page struct {
	Name, Time  string
	Ready       bool
	Ended       string // "Finished" or "Stopped", unless the member still runs or has failed
	Level       level
	Summary     string
	Reasons     reasons    // of the whole member
	Attention   []stepView // the steps that are not healthy, the worst first
	More        int        // how many such steps are left out of Attention
	Steps       []stepView
	HasStandbys bool // some row has something to show in that column
	HasTicks    bool // the column of the watermark shows the tick time, because a loop has no watermark
	Diagram     diagram
}

type stepView struct {
	ID, Name, Group string // ID is the anchor
	Level           level
	State           string // a few words for the diagram
	Rate            string // empty once the step has ended
	Headline        string // the first of the worst reasons
	Reasons         reasons
	Rows            []row
	IsElsewhere     bool // other members have all its partitions, so this member cannot tell how it is doing

	stalledStep string // this step if it is stalled, or the stalled step that it waits for; otherwise empty
}

// row is an assigned partition or a standby. An empty cell does not apply.
type row struct {
	Partition      int32
	Stage          string
	Level          level
	Lag            string
	Watermark, Age string
	Standbys       string
	Reasons        reasons
}

const (
	unknown      = "unknown"
	maxAttention = 5 // an outage affects all steps, and must not push the diagram out of sight
)

func newPage(s snapshot) page {
	p := page{Name: s.job.Job, Time: formatTime(s.at), Ready: s.health.Ready() == nil}
	switch {
	case s.health.Err != nil:
		p.Reasons.addf(failing, "The job has failed: %s.", safeDescription(s.health.Err))
	case !slices.ContainsFunc(s.health.Steps, func(h stream.StepHealth) bool { return !h.Finished }):
		p.Ended = "Finished"
	case s.health.Stopped:
		p.Ended = "Stopped"
		p.Level = waiting
	case s.health.Outage != nil:
		p.Reasons = append(p.Reasons, outageReason(s.health.Outage))
	case s.health.Starting != "":
		p.Reasons.addf(waiting, "Starting: %s.", s.health.Starting)
	}
	if s.health.Purge != nil {
		p.Reasons.addf(waiting, "Processed records cannot be deleted from the links, so they grow: %s.", safeDescription(s.health.Purge))
	}
	for _, m := range s.health.Misreads { // its Problem can quote a document's names, which may be data
		p.Reasons.addf(waiting, "%s seems to be misread from topic %s, so results may be wrong; see the log for the remedy.", m.Field, m.Topic)
	}

	timeouts := idleTimeouts(s.job.Steps)
	var serving, assigned int
	var oldest time.Duration // the age of the oldest lag that the page shows
	for i, step := range s.job.Steps {
		h := s.health.Steps[i].Health
		f := s.brokerData[i]
		view := newStepView(step, h, f, s.at, timeouts[step.Name])
		view.followStalledSender(step, p.Steps, s.rates[i])
		if h.Err == nil {
			view.Rate = formatRate(s.rates[i])
		}
		if backfill := s.health.Steps[i].Backfill; backfill != nil {
			view.addBackfill(backfill)
		}
		switch {
		case h.Err != nil || h.Joined: // the view already shows the step's own error or its partitions
		case s.health.Steps[i].Finished:
			view = stepView{Name: step.Name, Group: step.Group, State: "finished", Reasons: reasons{{healthy, "Finished."}}}
		case s.health.Stopped || s.health.Err != nil:
			view = stepView{Name: step.Name, Group: step.Group, Level: waiting, State: "stopped", Reasons: reasons{{healthy, "Stopped."}}}
		}
		view.ID = "step-" + strconv.Itoa(i)

		p.Steps = append(p.Steps, view)
		p.Level = max(p.Level, view.Level)
		p.HasStandbys = p.HasStandbys || slices.ContainsFunc(view.Rows, func(r row) bool { return r.Standbys != "" })
		if view.Headline != "" && s.health.Starting == "" {
			p.Attention = append(p.Attention, view)
		}

		assigned += len(h.Partitions)
		for _, partition := range h.Partitions {
			p.HasTicks = p.HasTicks || partition.Tick != nil
			if partition.Stage == persistence.StageServing {
				serving++
			}
		}
		if len(f.lag) > 0 {
			oldest = max(oldest, s.at.Sub(f.at))
		}
	}
	if oldest > reuseFor+maxWait {
		p.Reasons.addf(waiting, "The brokers are slow to respond, so the lag is up to %s old.", formatDuration(oldest))
	}

	slices.SortStableFunc(p.Attention, func(a, b stepView) int { return int(b.Level - a.Level) })
	if len(p.Attention) > maxAttention+1 {
		p.More = len(p.Attention) - maxAttention
		p.Attention = p.Attention[:maxAttention]
	}
	p.Level = max(p.Level, p.Reasons.worst())

	p.Summary = fmt.Sprintf("This member serves %d of its %s", serving, plural(assigned, "partition"))
	if len(p.Steps) > 1 {
		p.Summary += " in " + plural(len(p.Steps), "step")
	}
	switch p.Ended {
	case "Finished":
		p.Summary = "The bounded run has finished"
	case "Stopped":
		p.Summary = "This member has stopped"
	}

	p.Diagram = newDiagram(s.job.Steps, p.Steps)
	return p
}

func newStepView(step definition.Step, h persistence.Health, f brokerData, now time.Time, idleTimeout time.Duration) stepView {
	v := stepView{Name: step.Name, Group: step.Group, Reasons: stepReasons(h)}
	lags := make(map[int32][]persistence.Lag)
	for _, l := range f.lag {
		lags[l.Partition] = append(lags[l.Partition], l)
	}
	total, complete := int64(0), true
	for _, p := range h.Partitions {
		p = withoutIdleDelay(p, idleTimeout)
		r := row{Partition: p.Partition, Stage: p.Stage.String(), Lag: unknown, Reasons: partitionReasons(p, now)}
		transactions := transactionReasons(step, p, lags[p.Partition], f)
		r.Reasons = append(transactions, r.Reasons...) // they come first, because they also hold the watermark back
		if isStalled(p) || transactions.worst() > healthy {
			v.stalledStep = step.Name
		}
		if step.Kind == definition.KindSource && errors.Is(p.Err, persistence.ErrPartitionMismatch) { // the log's remedy is for steps with state
			r.Reasons = reasons{{failing, "Partitions were added to the source. The job takes them on by itself; if this lasts, see the log."}}
		}
		if inputs := lags[p.Partition]; len(inputs) > 0 && len(inputs) >= len(step.Inputs) { // a partial sum would understate it
			behind := int64(0)
			for _, l := range inputs {
				behind += l.Behind()
			}
			r.Lag, total = formatCount(behind), total+behind
		} else {
			complete = false
		}
		r.Watermark, r.Age = formatWatermark(p.EventTime, now)
		if p.Tick != nil {
			r.Watermark, r.Age = formatTimeAndAge(p.Tick.Time, now)
		}
		if n := f.standbys[p.Partition]; n > 0 {
			r.Standbys = fmt.Sprintf("%d elsewhere", n)
		} else if f.standbys != nil {
			r.Standbys = "none"
		}
		v.Rows = append(v.Rows, r)
	}
	if h.Store != nil {
		for _, c := range h.Store.Copies {
			if c.Standby {
				r := row{Partition: c.Partition, Stage: "standby", Lag: formatCount(c.Lag()), Standbys: "here, not warm", Reasons: standbyReasons(c)}
				if c.Warm {
					r.Standbys = "here, warm"
				}
				v.Rows = append(v.Rows, r)
			}
		}
	}
	v.summarize()
	switch {
	case h.Err != nil:
		v.State = "failed"
	case !h.Joined:
		v.State = "not joined"
	case v.Level == failing:
		v.State = "blocked"
	case v.Level == waiting:
		v.State = "waiting"
	case len(h.Partitions) == 0:
		v.State = "no partitions"
		v.IsElsewhere = true
	case complete:
		v.State = "lag " + formatCount(total)
	default:
		v.State = "lag " + unknown
	}
	return v
}

// followStalledSender marks a step that processes no events because an upstream step is stalled. Otherwise it would appear idle.
// earlier has the views of the step's senders.
func (v *stepView) followStalledSender(step definition.Step, earlier []stepView, rate float64) {
	i := slices.IndexFunc(earlier, func(sender stepView) bool {
		return sender.stalledStep != "" && slices.ContainsFunc(step.Inputs, func(in definition.Input) bool { return in.From == sender.Name })
	})
	if i < 0 || rate > 0 || v.stalledStep != "" {
		return
	}

	v.stalledStep = earlier[i].stalledStep
	if v.Level == healthy && !v.IsElsewhere {
		v.Reasons.addf(waiting, "Waits for step %s, which is stalled.", v.stalledStep)
		v.State = "waiting"
		v.Level = waiting // without a headline, so that the top of the page lists causes instead of their consequences
	}
}

// addBackfill leaves the step's level as it is, because a backfill is normal work.
func (v *stepView) addBackfill(b *stream.BackfillHealth) {
	v.Reasons = append(v.Reasons, backfillReason(b))
	if v.Level == healthy {
		v.State = "backfill, " + v.State
	}
}

// summarize derives the levels and the headline from the reasons.
func (v *stepView) summarize() {
	consider := func(prefix string, all reasons) {
		for _, r := range all {
			if r.Level > v.Level {
				v.Level, v.Headline = r.Level, prefix+r.Text
			}
		}
	}
	consider("", v.Reasons)
	for i, r := range v.Rows {
		v.Rows[i].Level = r.Reasons.worst()
		consider(fmt.Sprintf("Partition %d. ", r.Partition), r.Reasons)
	}
}

func formatWatermark(h *persistence.EventTimeHealth, now time.Time) (watermark, age string) {
	switch {
	case h == nil:
		return "", ""
	case h.Ended:
		return "ended", ""
	}
	return formatTimeAndAge(h.Watermark, now)
}

func formatTimeAndAge(t, now time.Time) (text, age string) {
	switch {
	case t.IsZero():
		return "none yet", ""
	case t.After(now):
		return formatTime(t), formatDuration(t.Sub(now)) + " ahead"
	}
	return formatTime(t), formatDuration(now.Sub(t)) + " ago"
}

func formatTime(t time.Time) string { return t.UTC().Format(time.DateTime) }

// formatDuration rounds down to one unit.
func formatDuration(d time.Duration) string {
	switch {
	case d < time.Second:
		return fmt.Sprintf("%d ms", d.Milliseconds())
	case d < 2*time.Minute:
		return fmt.Sprintf("%d s", d/time.Second)
	case d < 2*time.Hour:
		return fmt.Sprintf("%d min", d/time.Minute)
	case d < 48*time.Hour:
		return fmt.Sprintf("%d h", d/time.Hour)
	}
	return formatCount(int64(d/(24*time.Hour))) + " days"
}

// formatCount separates thousands with commas. Negative offsets mean that nothing was read, and appear as 0.
func formatCount(n int64) string {
	if n < 1000 {
		return strconv.FormatInt(max(n, 0), 10)
	}
	return fmt.Sprintf("%s,%03d", formatCount(n/1000), n%1000)
}

// formatRate gives a low rate a decimal, so that a single event in the period does not appear as 0.
func formatRate(perSecond float64) string {
	if perSecond > 0 && perSecond < 10 {
		return fmt.Sprintf("%.1f events/s", perSecond)
	}
	return formatCount(int64(math.Round(perSecond))) + " events/s"
}

func plural(n int, noun string) string {
	if n == 1 {
		return "1 " + noun
	}
	return fmt.Sprintf("%d %ss", n, noun)
}
