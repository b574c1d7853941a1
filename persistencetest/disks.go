package persistencetest

import (
	"bytes"
	"context"
	"errors"
	"sync"
	"sync/atomic"

	"github.com/kafkafence/persistence/store"
)

// diskCacheBudget is the store.Stats.CacheBudget of a simulated disk.
const diskCacheBudget = 1 << 20

// disk is a store in memory that replaces one member's local store.
type disk struct {
	db    store.DB // stays open, so that it can be copied at any time
	inUse atomic.Bool
}

func newDisk() *disk {
	db, _ := store.Memory(diskCacheBudget).Open(context.Background()) // a new store opens without error
	return &disk{db: db}
}

func (d *disk) Open(context.Context) (store.DB, error) {
	if d.inUse.Swap(true) {
		return nil, errors.New("persistencetest: the member's store is in use by another module; start each module with its own call of Cluster.Start")
	}
	return openDisk{d.db, d}, nil
}

type openDisk struct {
	store.DB
	disk *disk
}

func (o openDisk) Close() error {
	o.disk.inUse.Store(false)
	return nil
}

// clone returns a disk with the current contents.
func (d *disk) clone() *disk {
	var ops []store.Op
	_ = d.db.Scan(nil, []byte{0xff}, func(key, value []byte) bool { // an open store in memory does not fail
		ops = append(ops, store.Op{Key: bytes.Clone(key), Value: bytes.Clone(value)})
		return true
	})
	clone := newDisk()
	_ = clone.db.Write(ops)
	return clone
}

// diskPool holds the disks of the members that have ended. It is safe for concurrent use.
type diskPool struct {
	mu   sync.Mutex
	free []*disk
}

// take returns the disk of the member that ended last, or a new one. release makes its contents available to
// a later member; only the first call counts. That member gets a copy, because a crashed member keeps running.
func (p *diskPool) take() (d *disk, release func()) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if n := len(p.free); n > 0 {
		d, p.free = p.free[n-1], p.free[:n-1]
	} else {
		d = newDisk()
	}
	return d, sync.OnceFunc(func() {
		p.mu.Lock()
		defer p.mu.Unlock()
		p.free = append(p.free, d.clone())
	})
}
