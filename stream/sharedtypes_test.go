package stream_test

// Go compiles the generic API again for each type, so a table of a new row type adds 100 to 400 functions to these tests.
// Prefer strings, integers and the types in this file, unless the test is about a type of its own.

// The forms of an amount, for tests that change the type of a table's rows.
type (
	plainAmount struct{ N int }
	taxedAmount struct{ N, Tax int }
	centsAmount struct{ Cents int }
	textAmount  struct{ N string }
)

func (a plainAmount) get() int { return a.N }

// The forms of a counter, for tests that change the type of a fold's state.
type (
	plainState   struct{ N int }
	widerState   struct{ N, M int }
	renamedState struct{ C int }
)

// team is a row that Debezium captures.
type team struct{ Name string }
