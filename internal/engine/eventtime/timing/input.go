package timing

import "time"

// GraceOrWait is how long a step waits for the events of its sources that are out of order: a Grace, a Wait or a DefaultWait.
type GraceOrWait interface{ applyTo(*Input) }

// Grace makes each event late that is further behind its input, unless the step accepts it as delayed. The step's timers wait as long.
type Grace time.Duration

// Wait keeps the clock of the calls and the time of the links behind that of the inputs. No stored timer depends on it.
type Wait struct {
	Period time.Duration

	// FiltersJumps also ignores sudden jumps of the time in a backlog; see watermark.JumpFilter. Results then depend on when records are read.
	FiltersJumps bool
}

// DefaultWait is a wait that the user has not asked for.
type DefaultWait struct {
	Period time.Duration

	// EndsOnWallClock also closes a time once the inputs reached it Period ago, and have since been processed to their ends.
	EndsOnWallClock bool
}

func (g Grace) applyTo(in *Input) { in.grace = time.Duration(g) }

func (w Wait) applyTo(in *Input) {
	in.wait = w.Period
	in.filtersJumps = w.FiltersJumps
}

func (w DefaultWait) applyTo(in *Input) {
	in.wait = w.Period
	in.isDefaultWait = true
	in.endsOnWallClock = w.EndsOnWallClock
}

// Input says where a step's events come from, and how long it waits for them. At most one of grace and wait is set.
type Input struct {
	isOneSource bool
	grace       time.Duration

	wait            time.Duration
	isDefaultWait   bool
	endsOnWallClock bool
	onlyLinks       []string
	filtersJumps    bool
}

// Links is the input of a step that reads other steps. It has no grace period or wait, because the time of a link includes that of its sources.
func Links() Input { return Input{} }

// Sources is the input of a step that reads a number of the user's topics. graceOrWait may be nil.
func Sources(count int, graceOrWait GraceOrWait) Input {
	in := Input{isOneSource: count == 1}
	if graceOrWait != nil {
		graceOrWait.applyTo(&in)
	}
	return in
}

// OneSourceDelayingLinks is Sources for one topic whose wait applies only to some links. The calls and the other links follow the topic at once.
func OneSourceDelayingLinks(links []string, wait DefaultWait) Input {
	in := Sources(1, wait)
	in.onlyLinks = append([]string{}, links...) // never nil
	return in
}

// GraceOrWait returns the period of the input's Grace or wait, or 0.
func (in Input) GraceOrWait() time.Duration { return in.grace + in.wait }
