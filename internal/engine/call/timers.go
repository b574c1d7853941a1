package call

import "slices"

// TimerRecords is the name of the collection that flow.TimerRecords returns.
const TimerRecords = "flow.TimerRecords"

func (s *Spec) hasTimerRecords() bool {
	return slices.ContainsFunc(s.Collections, func(c Collection) bool { return c.Map.Name() == TimerRecords })
}
