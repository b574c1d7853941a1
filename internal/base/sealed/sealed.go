// Package sealed lets a public type carry a value that the library's other packages can read, and its users cannot.
//
// The type embeds a [Value] under an unexported alias, which adds nothing to its API. Only [Open] can call the promoted
// method, and the compiler checks the type of the result.
package sealed

// Value wraps a T.
type Value[T any] struct{ value T }

// Holder is any type that embeds a Value[T].
type Holder[T any] interface{ open() T }

// New returns a Value to embed.
func New[T any](value T) Value[T] { return Value[T]{value} }

// Open returns the argument of New.
func Open[T any](holder Holder[T]) T { return holder.open() }

// Set replaces the value that target embeds.
func Set[T any](target interface{ set(T) }, value T) { target.set(value) }

func (v Value[T]) open() T { return v.value }

func (v *Value[T]) set(value T) { v.value = value }
