package pollloop

// Kind is the method of persistence.Module that drives a module. It is chosen once, before the first ownership, and a public
// method switches on it where it enters.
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

// HasCalls reports whether a Processor polls the records, and runs a Call for each.
func (k Kind) HasCalls() bool { return k >= Process }

// IsAtomic reports whether all writes of a call commit together, after its function has returned.
func (k Kind) IsAtomic() bool { return k >= ProcessAtomically }
