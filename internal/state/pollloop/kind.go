package pollloop

// Kind is the method of persistence.Module that drives a module. It is chosen once, before the first ownership.
type Kind uint8

const (
	Run Kind = iota // a handler for each partition; flows use it too
	ProcessAtomically
	ProcessSequentially
)

// String returns the name of the method.
func (k Kind) String() string {
	return [...]string{"Run", "ProcessAtomically", "ProcessSequentially"}[k]
}

// IsAtomic reports whether all writes of a call commit together, after its function has returned.
func (k Kind) IsAtomic() bool { return k != Run }
