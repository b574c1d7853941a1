package pollloop

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/state/commit"
	"github.com/kafkafence/persistence/internal/state/table"
	"github.com/kafkafence/persistence/internal/values/codecs"
)

// This file compares the program's named states with the stored ones, before an ownership's first call.
//
//	stored values   the last owner declared   this program    result
//	a, b            a, b                      a               b stays untouched, as in a rollback
//	a               a                         a, b            b starts empty
//	a               a                         b               refused, because b looks like a new name for a
//	a               a                         b, drops a      a is deleted, and b starts empty

// Declarations has the calls of Module.State and Module.DropState.
type Declarations struct {
	States  map[string]*State
	Dropped []string
}

// HasDeadlines reports whether the values of any state can expire.
func (d *Declarations) HasDeadlines() bool {
	for _, s := range d.States {
		if s.Expire != nil {
			return true
		}
	}
	return false
}

// IsEmpty reports whether the program has made no such call.
func (d *Declarations) IsEmpty() bool { return len(d.States) == 0 && len(d.Dropped) == 0 }

// openStates recovers the partition, refuses it if a state seems to have been renamed or would lose a field, and deletes the dropped states.
func (b *runnerBase) openStates(ctx context.Context) error {
	t, declared := b.Tracker, &b.processor.Declarations
	if declared.IsEmpty() {
		return nil
	}

	ctx, cancel := t.ownership.UntilReleased(ctx)
	defer cancel()
	err := t.awaitLookups(ctx)
	if err == nil {
		err = b.checkNames(ctx, declared)
	}
	if err == nil {
		err = b.checkFields(ctx, declared)
	}
	for _, name := range declared.Dropped {
		if err == nil {
			err = t.dropState(ctx, name)
		}
	}
	return cmp.Or(t.ownership.ReleaseReason(), err)
}

// checkNames ends the ownership if the program declares a new state while another has values that it would ignore. Otherwise, the
// commits list the program's states from now on.
func (b *runnerBase) checkNames(ctx context.Context, declared *Declarations) error {
	t := b.Tracker
	names := slices.Sorted(maps.Keys(declared.States))
	listed := b.Metadata.States()
	added := slices.DeleteFunc(slices.Clone(names), func(name string) bool { return slices.Contains(listed, format.StateHash(name)) })

	if len(added) > 0 {
		stored, err := t.storedStates(ctx)
		if err != nil {
			return err
		}
		if listed == nil { // the commit has been lost, so only the values show which states are old
			added = slices.DeleteFunc(added, func(name string) bool { return slices.Contains(stored, name) })
		}

		ignored := slices.DeleteFunc(stored, func(name string) bool { return declared.States[name] != nil || slices.Contains(declared.Dropped, name) })
		if len(added) > 0 && len(ignored) > 0 {
			t.ownership.Terminate(t.ownership.FormatError(fmt.Errorf("this program adds the state %q, and does not declare the stored state %q, as after a rename; "+
				"to keep the stored values, declare %[2]q again, and to delete them, call DropState(%[2]q)", added[0], ignored[0])))
			return t.ownership.ReleaseReason()
		}
	}

	var hashes []string
	for _, name := range slices.Concat(names, declared.Dropped) { // a dropped state is not new to the program of a rollback
		hashes = append(hashes, format.StateHash(name))
	}
	b.Metadata.SetStates(hashes)
	return nil
}

// checkFields ends the ownership if the program's types would erase a JSON field of a stored value.
func (b *runnerBase) checkFields(ctx context.Context, declared *Declarations) error {
	t := b.Tracker
	program := make(map[string]codecs.Info)
	for name, s := range declared.States {
		program[name] = s.Codec
	}
	for _, name := range declared.Dropped {
		program[name] = nil
	}

	scan := func(name string, visit func(key string, data []byte, version int) error) error {
		return t.eachKey(ctx, format.StatePrefix(name), func(key string) error {
			found := table.Copy{OmitsKey: true}
			if _, err := t.readNewest([]byte(key), &found); err != nil || found.Value == nil {
				return err
			}

			tag := format.LastHeader(found.OwnHeaders(), format.FlowCodec)
			version, err := codecs.VersionOf(program[name], cmp.Or(string(tag), format.DefaultNamedCodec))
			if err == nil {
				err = visit(string(format.OwnerOf([]byte(key))), found.Value, version)
			}
			if err != nil {
				t.ownership.Terminate(t.ownership.FormatError(fmt.Errorf("state %q: %w", name, err)))
				return t.ownership.ReleaseReason()
			}
			return nil
		})
	}

	fields, err := codecs.CheckFields(b.Metadata.StoredFields(), program, scan)
	if err == nil {
		b.Metadata.SetStoredFields(fields)
	}
	return err
}

// storedStates returns the sorted names of the states that have values.
func (t *Tracker) storedStates(ctx context.Context) ([]string, error) {
	stored := make(map[string]bool)
	err := t.eachKey(ctx, format.NamedPrefix, func(key string) error {
		named, _ := format.ParseNamedKey(key)
		if stored[named.State] {
			return nil
		}

		version, err := t.peekNewest(key)
		if version.Value != nil {
			stored[named.State] = true
		}
		return err
	})
	return slices.Sorted(maps.Keys(stored)), err
}

// dropState submits a tombstone for each value of a state.
func (t *Tracker) dropState(ctx context.Context, name string) error {
	return t.eachKey(ctx, format.StatePrefix(name), func(key string) error {
		if version, err := t.peekNewest(key); err != nil || version.Value == nil {
			return err
		}

		if !t.hasRoom(1) {
			if err := t.awaitRoomFor(1); err != nil {
				return err
			}
		}
		tombstone := table.Write{Key: []byte(key), Version: table.Absent}
		return t.submitter.Submit(&commit.Batch{Writes: []table.Write{tombstone}, SnapshotBytes: len(key) + commit.MaxHeaderOverhead})
	})
}

// peekNewest is readNewest without the value's bytes.
func (t *Tracker) peekNewest(key string) (table.Version, error) {
	found := table.Copy{OmitsValue: true}
	_, err := t.readNewest([]byte(key), &found)
	return found.Version, err
}

// storePageRows is the number of rows that are read from a local store at a time.
const storePageRows = 1024

// eachKey visits all keys with a prefix that may have a state, in no particular order, and some of them twice.
func (t *Tracker) eachKey(ctx context.Context, prefix string, visit func(key string) error) error {
	keys, err := t.appendUnstoredKeys(nil)
	lease := t.ownership.Lease.Load()
	from, hasMore := prefix, lease != nil

	for err == nil {
		for _, key := range keys {
			if !strings.HasPrefix(key, prefix) {
				continue
			}
			if err := cmp.Or(context.Cause(ctx), visit(key)); err != nil {
				return err
			}
		}
		t.ownership.MarkProgress()
		if !hasMore {
			return nil
		}

		rows, more, readErr := lease.RowsWithPrefix(prefix, from, storePageRows)
		keys, hasMore, err = keys[:0], more, readErr
		for i := range rows {
			keys = append(keys, string(rows[i].Key))
			from = keys[i] + "\x00"
		}
	}
	return err
}
