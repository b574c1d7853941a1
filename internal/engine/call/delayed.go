package call

func (s *Spec) linkOrderTime(t *Task) int64 {
	if s.Time.OnlyDelayedLinks() == nil {
		return t.OrderTime
	}
	return max(t.OrderTime-t.Waited, t.EventTime())
}
