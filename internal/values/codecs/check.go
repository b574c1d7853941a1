package codecs

import (
	"errors"
	"fmt"
	"slices"
	"strings"
)

// Check validates a codec's ID, version and functions.
func Check(c Info) error {
	if c == nil {
		return errors.New("Codec: required; use flow.JSON, flow.Bytes or flow.NewCodec")
	}
	if err := Mistake(c); err != nil {
		return fmt.Errorf("Codec: %w", err)
	}
	if b, ok := unwrap(c).(olderWriter); ok {
		return checkOlderWriter(b)
	}
	var errs []error
	if id := c.ID(); id == "" || strings.ContainsAny(id, "/ ") {
		errs = append(errs, fmt.Errorf("Codec: ID %q: must be non-empty and contain no '/' or spaces", id))
	}
	if c.Version() < 1 {
		errs = append(errs, fmt.Errorf("Codec: version %d: must be at least 1", c.Version()))
	}
	builtin := builtinOf(c)
	isNil := func(u Upgrade) bool { return u == nil }
	if builtin != nil && (builtin.lacksFunction || slices.ContainsFunc(builtin.upgrades, isNil)) {
		errs = append(errs, errors.New("Codec: NewCodec: a function is nil; encode, decode and each upgrade are required"))
	}
	if builtin != nil && len(builtin.upgrades) > 0 && len(builtin.upgrades) != builtin.version-1 {
		errs = append(errs, fmt.Errorf("Codec: %d upgrades for version %d: pass %d (one per version step, starting at version 1) or none",
			len(builtin.upgrades), builtin.version, max(builtin.version-1, 0)))
	}
	return errors.Join(errs...)
}

// CheckLossless rejects a codec that would silently drop a part of the state. Views do not need it, since they only decode.
func CheckLossless(c Info) error {
	if b := jsonCodecOf(c); b != nil {
		if err := checkJSON(b.jsonType); err != nil {
			return fmt.Errorf("Codec: JSON: %w", err)
		}
	}
	return nil
}

func checkOlderWriter(b olderWriter) error {
	if err := Check(b.newer()); err != nil {
		return err
	}
	if b.Version() < 1 {
		return errors.New("Codec: WriteOlder: there is no version before 1; pass the codec of the new version")
	}
	if builtin := builtinOf(b.newer()); builtin != nil && HasUpgrades(builtin) && !b.hasOlderEncoder() {
		return fmt.Errorf("Codec: WriteOlder: a function that encodes version %d is required because the codec has an upgrade to version %d; if both encodings are the same, pass the codec's Encode",
			b.Version(), builtin.version)
	}
	return nil
}
