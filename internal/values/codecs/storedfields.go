package codecs

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"

	"github.com/kafkafence/persistence/internal/base/usercode"
	"github.com/kafkafence/persistence/internal/format"
	"github.com/kafkafence/persistence/internal/values/shape"
)

// This file keeps a deploy of a flow or loop from erasing a JSON field. Each commit has a summary of the owner's types, and a takeover
// compares that with its own types. Say the last owner had version 1 with the fields Cents and Points:
//
//	this program                            result
//	Cents, Points, Tier                     accepted, and no value is read
//	Cents                                   refused if a value has Points
//	Cents, in version 2                     accepted, because the higher version drops Points on purpose
//	Balance, Points, in version 2           refused if a value has Cents, which looks renamed
//	anything, in version 2 with an upgrade  accepted
//
// A program that drops the last owner's upgrades is refused while a value has an earlier version.
//
// The invariant: the summary in the commits changes only after these checks have passed. Without a summary, any type is accepted.

// ErrErasesField means that the program would lose data when it writes a stored value back.
var ErrErasesField = errors.New("a stored field would be erased")

// maxSummaryBytes keeps the metadata of a commit below the brokers' default limit of 4,096 bytes. It holds about 250 fields.
const maxSummaryBytes = 2048

// upgradesSuffix follows the version in the summary of a codec with upgrades.
const upgradesSuffix = "u"

// ScanFunc visits the stored values of a named state, a collection, or a flow's states, which have the name "".
// It fails at a value that has another codec or a newer version.
type ScanFunc func(name string, visit func(key string, data []byte, version int) error) error

// CheckFields compares a program's codecs, by name, with the last commit's format.Metadata.Fields, and returns the next value of that.
// A nil codec says that the program has deleted those values.
func CheckFields(committed []string, program map[string]Info, scan ScanFunc) (next []string, err error) {
	committed = slices.Clone(committed)
	room := maxSummaryBytes

	for _, name := range slices.Sorted(maps.Keys(program)) {
		prefix := format.StateHash(name) + "."
		isOwn := func(summary string) bool { return strings.HasPrefix(summary, prefix) }

		if c := jsonCodecOf(program[name]); c != nil {
			layout := shape.LayoutOf(c.jsonType)
			for _, summary := range committed { // a repartition can leave several
				if isOwn(summary) {
					if err := c.checkErasure(name, layout, summary[len(prefix):], scan); err != nil {
						return nil, err
					}
				}
			}

			version := strconv.Itoa(c.version)
			if len(c.upgrades) > 0 {
				version += upgradesSuffix
			}
			if entries := layout.Summary(room); entries != "" || len(c.upgrades) > 0 { // otherwise there is nothing to lose
				summary := prefix + version + "." + entries
				next = append(next, summary)
				room -= len(summary)
			}
		}
		committed = slices.DeleteFunc(committed, isOwn)
	}

	// The values of the other names stay untouched, and a later program may use them again.
	for _, summary := range committed {
		if room -= len(summary); room >= 0 {
			next = append(next, summary)
		}
	}
	return next, nil
}

// jsonCodecOf returns the result of JSON that decodes the values of c, or nil.
func jsonCodecOf(c Info) *builtin {
	if older, ok := unwrap(c).(olderWriter); ok {
		return jsonCodecOf(older.newer())
	}
	if b := builtinOf(c); b != nil && b.jsonType != nil {
		return b
	}
	return nil
}

// checkErasure fails if the codec would erase data that a program with the given summary, VERSION.ENTRIES, has stored.
func (b *builtin) checkErasure(name string, layout *shape.Layout, summary string, scan ScanFunc) error {
	versionText, entries, _ := strings.Cut(summary, ".")
	versionText, hadUpgrades := strings.CutSuffix(versionText, upgradesSuffix)
	storedVersion, _ := strconv.Atoi(versionText)
	stored := shape.ParseSummary(entries)
	added := layout.Added(stored)

	isRaised := b.version > storedVersion
	isIntended := isRaised && (len(b.upgrades) > 0 || len(added) == 0)
	mayErase := !isIntended && layout.MayLack(stored)
	dropsUpgrades := hadUpgrades && len(b.upgrades) == 0
	if isRollback := b.version < storedVersion; !mayErase && !dropsUpgrades && !isRollback {
		return nil
	}

	return scan(name, func(key string, data []byte, version int) error {
		if dropsUpgrades && version < min(b.version, storedVersion) {
			return fmt.Errorf("%w: key %.100q still has version %d, and the program no longer has its upgrade; pass the upgrades to flow.JSON again",
				ErrErasesField, key, version)
		}

		// If an upgrade fails, the value is never written back.
		if usercode.Guard(func() (err error) { data, err = upgrade(b, slices.Clone(data), version); return err }) != nil {
			return nil
		}

		for _, path := range layout.Erased(stored, data) {
			if renamed := shape.RenamedTo(path, added); renamed != "" {
				return fmt.Errorf("%w: key %.100q has the field %s, which %v may have renamed to %s; keep the stored name in a tag, "+
					"or give flow.JSON the version %d and an upgrade for each version, the last of which converts the JSON or returns its input",
					ErrErasesField, key, path, b.jsonType, renamed, storedVersion+1)
			}
			if !isRaised {
				return fmt.Errorf("%w: key %.100q has the field %s, which %v lacks; restore the field, or to drop it, give flow.JSON the version %d",
					ErrErasesField, key, path, b.jsonType, storedVersion+1)
			}
		}
		return nil
	})
}
