package engine

import (
	"context"
	"fmt"

	"github.com/kafkafence/persistence/internal/base/errdefs"
	"github.com/kafkafence/persistence/internal/engine/keystate"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/values/codecs"
)

// checkStoredFields refuses the partition if the flow's types would erase a JSON field of its states or collections.
// A job's definition has made that check for all partitions.
func (d *driver) checkStoredFields(ctx context.Context) error {
	spec := &d.f.spec
	if spec.IsJob {
		return nil
	}

	program := map[string]codecs.Info{"": spec.Codec}
	for _, c := range spec.Collections {
		program[c.Map.Name()] = c.OwnCodec()
	}

	scan := func(name string, visit func(key string, data []byte, version int) error) error {
		if name == "" {
			return d.storage.eachState(ctx, func(key string, state *keystate.Encoded) error {
				if err := visit(key, state.Data, state.Version); err != nil {
					return errdefs.RefusePartition(fmt.Errorf("flow: %w", err))
				}
				return nil
			})
		}

		return d.storage.eachEntry(ctx, func(key, tag string, data []byte) error {
			parsed, _ := format.ParseEntryTag(tag)
			if parsed.Collection != name {
				return nil
			}
			version, _ := codecs.VersionOf(program[name], parsed.Codec) // storage.open has checked the tags
			if err := visit(key, data, version); err != nil {
				return errdefs.RefusePartition(fmt.Errorf("flow: collection %q: %w", name, err))
			}
			return nil
		})
	}

	fields, err := codecs.CheckFields(d.p.Metadata().StoredFields(), program, scan)
	if err == nil {
		d.p.Metadata().SetStoredFields(fields)
	}
	return err
}
