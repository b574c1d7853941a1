package jobstep

import (
	"cmp"
	"strings"
	"time"
)

// This file words the engine's messages for the author of a job, who has written no flow.Spec. Nil Rules stand for a flow.

// Say returns the first text for a flow, and the second for a job's step. There, {job} and {source} stand for the job's name
// and the source's topic.
func (r *Rules) Say(inFlow, inJob string) string {
	if r == nil {
		return inFlow
	}
	return strings.NewReplacer("{job}", r.Job, "{source}", cmp.Or(strings.Join(r.CoPartitioned, " and "), r.Source)).Replace(inJob)
}

// ResetAdvice is the text for Say that tells how to recover from a time in the future.
const ResetAdvice = "stop the job and run fencectl reset-time --job {job}"

// ResetTolerance is how far a time may be ahead of the clock before that command resets it.
const ResetTolerance = time.Minute
