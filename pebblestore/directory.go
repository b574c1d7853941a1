package pebblestore

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"time"

	"github.com/gofrs/flock"
)

// This file decides which files belong to the store. docs/format.md specifies them.

const (
	lockName = "kafkafence.lock"
	dataName = "kafkafence-pebble"
)

// pebbleFile matches the names of the files that Pebble creates.
var pebbleFile = regexp.MustCompile(`^(\d{6,}\.(sst|log|blob)|(MANIFEST|OPTIONS)-\d{6,}|temporary\.\d{6,}\.dbtmp|marker\.(manifest|format-version)\.\d{6,}\..+)$`)

// directory is a store's directory while this process holds its lock.
type directory struct {
	data string // the absolute path of Pebble's subdirectory
	lock *flock.Flock
}

// lockDirectory creates or checks a store's directory, and waits up to wait for its lock. It changes
// nothing in a directory that has other files or is locked.
func lockDirectory(ctx context.Context, path string, wait time.Duration) (*directory, error) {
	path, err := filepath.Abs(path)
	if err != nil {
		return nil, err
	}
	if info, err := os.Stat(path); err == nil && !info.IsDir() {
		return nil, errors.New("it is a file; name a directory for the store")
	}
	if err := os.MkdirAll(path, 0o700); err != nil {
		return nil, err
	}
	d := &directory{data: filepath.Join(path, dataName), lock: flock.New(filepath.Join(path, lockName), flock.SetFlag(os.O_CREATE|os.O_RDWR), flock.SetPermissions(0o600))}
	if err := errors.Join(refuseOtherFiles(path, isStoreEntry), refuseOtherFiles(d.data, isPebbleFile)); err != nil {
		return nil, err
	}
	waiting, cancel := context.WithTimeout(ctx, wait)
	defer cancel()
	switch locked, err := d.lock.TryLockContext(waiting, 20*time.Millisecond); {
	case locked:
		return d, nil
	case ctx.Err() != nil:
		return nil, fmt.Errorf("waiting for its lock: %w", context.Cause(ctx))
	case errors.Is(err, context.DeadlineExceeded):
		return nil, fmt.Errorf("it is in use and still locked after %v; give each process, module and view its own directory", wait)
	default:
		return nil, fmt.Errorf("locking it: %w", err)
	}
}

func isStoreEntry(e fs.DirEntry) bool {
	return e.Name() == lockName && e.Type().IsRegular() || (e.Name() == dataName || e.Name() == "lost+found") && e.IsDir()
}

func isPebbleFile(e fs.DirEntry) bool {
	return e.Type().IsRegular() && pebbleFile.MatchString(e.Name())
}

// refuseOtherFiles fails if a directory exists and has an entry that is not allowed.
func refuseOtherFiles(path string, allowed func(fs.DirEntry) bool) error {
	entries, err := readDirIfExists(path)
	for _, e := range entries {
		if !allowed(e) {
			return fmt.Errorf("%s does not belong to the store; use an empty directory or a new subdirectory", filepath.Join(path, e.Name()))
		}
	}
	return err
}

func readDirIfExists(path string) ([]fs.DirEntry, error) {
	entries, err := os.ReadDir(path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	return entries, err
}

// removeData deletes Pebble's files and no others. If it is interrupted, the remaining files open as a
// damaged database or as one of its earlier versions.
func (d *directory) removeData() error {
	entries, err := readDirIfExists(d.data)
	for _, e := range entries {
		if err == nil && isPebbleFile(e) {
			err = os.Remove(filepath.Join(d.data, e.Name()))
		}
	}
	return err
}

func (d *directory) unlock() error { return d.lock.Unlock() }
