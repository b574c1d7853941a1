package contest

import "context"

// group holds the entrants that get the same events in every round.
type group []*entrant

// groups returns this library's group, and a group for each entrant outside it.
func (s *session) groups() []group {
	groups := []group{{s.entrants[0]}}
	for _, e := range s.entrants[1:] {
		if s.StateGrows || e.IsBaseline {
			groups[0] = append(groups[0], e)
		} else {
			groups = append(groups, group{e})
		}
	}
	return groups
}

// resize sets the size of a group's rounds, and prepares the input. Nothing else changes an entrant's size.
func (s *session) resize(ctx context.Context, g group, events int) error {
	for _, e := range g {
		e.events = events
	}
	return s.prepare(ctx, events)
}

// latest returns the latest run of each member.
func (g group) latest() (runs []Sample) {
	for _, e := range g {
		runs = append(runs, e.latest)
	}
	return runs
}
