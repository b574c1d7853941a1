package pollloop

// Kind is the method of persistence.Module that drives a module. It is chosen once, before the first ownership. A public
// method switches on it where it enters. All other differences between the loops are in their [Driver] and their [Settings].
type Kind uint8

const (
	Run Kind = iota // a handler for each partition; flows use it too
	Poll
	Process
	ProcessAtomically
	ProcessSequentially
)

// String returns the name of the method.
func (k Kind) String() string {
	return [...]string{"Run", "Poll", "Process", "ProcessAtomically", "ProcessSequentially"}[k]
}

// IsAtomic reports whether all writes of a call commit together, after its function has returned.
func (k Kind) IsAtomic() bool { return k >= ProcessAtomically }

// Settings is what the takeover, the group commit and the error messages must know about a loop.
type Settings struct {
	UsesProgressLists bool // a takeover skips the records that the previous owner has finished above the committed offset
	ResumesAfterReset bool // OffsetBehind defaults to Resume, because a replayed record would meet the newest states
	IsPaced           bool // submitted batches wait for the member's next round of transactions, like those of a flow
	checksAllWrites   bool // a write is checked against its record even if the program never calls Recover

	SkipAdvice    string // how the program finishes a record without writing
	RefusalAdvice string // how the program gets past a record whose batch the brokers refuse
	SizeChecker   string // what checks a batch against the topic's size limit
}

const (
	byDone        = "by calling Done"
	byReturning   = "by returning nil"
	useApply      = "pass its batch to Module.Apply, which returns the refusal and lets the program continue"
	useDeadLetter = "return nil for it or pass it to Module.DeadLetter" // Apply returns before the brokers have seen the batch
)

var settings = [...]Settings{
	ProcessSequentially: {
		UsesProgressLists: true, ResumesAfterReset: true, IsPaced: true, checksAllWrites: true,
		SkipAdvice: byReturning, RefusalAdvice: useDeadLetter, SizeChecker: "the module",
	},
	ProcessAtomically: {
		UsesProgressLists: true, IsPaced: true, checksAllWrites: true,
		SkipAdvice: byReturning, RefusalAdvice: useDeadLetter, SizeChecker: "the module",
	},
	Process: {
		UsesProgressLists: true, checksAllWrites: true,
		SkipAdvice: byReturning, RefusalAdvice: useApply, SizeChecker: "Submit",
	},
	Poll: {SkipAdvice: byDone, RefusalAdvice: useApply, SizeChecker: "Submit"},
	Run:  {SkipAdvice: byDone, RefusalAdvice: useApply, SizeChecker: "Submit"},
}

// Settings returns the settings of the loop, which the caller must not modify.
func (k Kind) Settings() *Settings { return &settings[k] }
