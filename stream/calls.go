package stream

// Workers lets a member run a [Fold] for up to n keys at once, for a fold that waits for another service. It requires [AnyOrder].
// n can be changed in a rolling deploy. The calls of one key never overlap. The results of different keys commit as they come, in any order.
//
// Pass [Key.Context] to each request. If the service fails, wrap [persistence.ErrTransient] in the error. The call is then undone and
// repeated with backoff, which holds up only its key. A crash or a rebalance can repeat a call too, so the request must be idempotent.
//
// A key keeps its worker while it waits, and up to a quarter of the workers are reserved for other partitions. So other keys wait
// too once most workers are taken, or once 10,000 events of a partition wait. To keep services apart, give each its own Fold.
//
// A result has the time of its event. So a later step that waits for time, such as a window or a Fold with timers or without AnyOrder, waits
// for every unfinished call. To free it from that, pass the results through a topic of [Config.Feedback] with [Source.ArrivalTime].
func Workers(n int) StepOption { return func(o *stepOptions) { o.set.Workers = &n } }
