package lockorder

import (
	"reflect"
	"sync"

	"github.com/petermattis/goid"
)

// Mutex is a sync.Mutex that checks the order. Name is a struct type whose only field has the name in its tag "lock".
type Mutex[Name any] struct {
	mu    sync.Mutex
	owner int64 // another goroutine may unlock it
}

func nameOf[Name any]() string { return reflect.TypeFor[Name]().Field(0).Tag.Get("lock") }

func (m *Mutex[Name]) Lock() {
	goroutine := goid.Get()
	check(goroutine, nameOf[Name]())
	m.mu.Lock()
	m.acquired(goroutine)
}

// TryLock never waits, so it is allowed in any order.
func (m *Mutex[Name]) TryLock() bool {
	if !m.mu.TryLock() {
		return false
	}
	m.acquired(goid.Get())
	return true
}

func (m *Mutex[Name]) acquired(goroutine int64) {
	m.owner = goroutine
	add(goroutine, nameOf[Name]())
}

func (m *Mutex[Name]) Unlock() {
	remove(m.owner, nameOf[Name]())
	m.mu.Unlock()
}

// RWMutex is a sync.RWMutex that checks the order. Readers follow the order too, because a waiting writer blocks them.
type RWMutex[Name any] struct{ mu sync.RWMutex }

func (m *RWMutex[Name]) Lock()    { acquire(nameOf[Name](), m.mu.Lock) }
func (m *RWMutex[Name]) RLock()   { acquire(nameOf[Name](), m.mu.RLock) }
func (m *RWMutex[Name]) Unlock()  { release(nameOf[Name](), m.mu.Unlock) }
func (m *RWMutex[Name]) RUnlock() { release(nameOf[Name](), m.mu.RUnlock) }

func (m *RWMutex[Name]) RLocker() sync.Locker { return (*readLocker[Name])(m) }

type readLocker[Name any] RWMutex[Name]

func (r *readLocker[Name]) Lock()   { (*RWMutex[Name])(r).RLock() }
func (r *readLocker[Name]) Unlock() { (*RWMutex[Name])(r).RUnlock() }

func acquire(name string, lock func()) {
	goroutine := goid.Get()
	check(goroutine, name)
	lock()
	add(goroutine, name)
}

func release(name string, unlock func()) {
	remove(goid.Get(), name)
	unlock()
}
