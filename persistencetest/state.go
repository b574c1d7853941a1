package persistencetest

import (
	"fmt"
	"slices"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/internal/format"
)

// State returns the latest committed snapshot value of each key, as encoded by the service. Deleted
// keys are omitted. For a key's collections, see [Cluster.Entries].
//
// For a job, the result has the keys of all steps, each as JOB.STEP/KEY. If several partitions have a state with the
// same key, the result has that of the highest partition; [Cluster.Read] returns the snapshots of all of them.
func (c *Cluster) State() map[string]string {
	c.env.Helper()
	state, _ := c.readState(c.steps())
	return state
}

// Entries returns the committed entries of one key's collection, which has the name passed to flow.NewMap.
// Integer subkeys are in decimal, and values are as encoded by the service. The result is empty if the key or
// the collection does not exist. For a job, key has the form JOB.STEP/KEY.
func (c *Cluster) Entries(key, collection string) map[string]string {
	c.env.Helper()
	_, all := c.readState(c.steps())
	entries := make(map[string]string)
	for _, e := range all[key] {
		if e.Collection == collection {
			entries[subkeyText(e)] = string(e.Value)
		}
	}
	return entries
}

func subkeyText(e format.Entry) string {
	if decimal, ok := e.IntegerSubkey(); ok {
		return decimal
	}
	return e.Subkey
}

// readState returns each key's value and visible entries in the given steps.
func (c *Cluster) readState(steps []step) (state map[string]string, entries map[string][]format.Entry) {
	c.env.Helper()
	state, entries = make(map[string]string), make(map[string][]format.Entry)
	for _, s := range steps {
		c.readStateOf(s, state, entries)
	}
	return state, entries
}

func (c *Cluster) readStateOf(s step, state map[string]string, entries map[string][]format.Entry) {
	c.env.Helper()
	topic, prefix := c.snapshotTopic(s), ""
	if s.inJob() {
		prefix = s.env.Group + "/"
	}
	for partition := range s.env.Partitions {
		values, contents := make(map[string]string), format.NewInventory()
		for _, r := range c.env.Read(topic, partition) {
			id, err := format.Identify(r)
			if err == nil {
				err = contents.Add(id, r, true)
			}
			require.NoError(c.env, err, "reading partition %d of %s", partition, topic)
			switch {
			case id.Kind != format.KindSnapshot:
			case !format.HasState(r.Value, r.Headers):
				delete(values, id.Key)
			default:
				values[id.Key] = string(r.Value)
			}
		}
		for key, value := range values {
			// The subkeys of waiting events have the offsets of links, which differ between runs.
			state[prefix+key], entries[prefix+key] = value, slices.DeleteFunc(contents.Visible(key), func(e format.Entry) bool {
				return e.Collection == format.WaitingCollection || e.Collection == format.TimerCollection
			})
		}
	}
}

// readStateByPartition returns the values of a loop's states, each under its key and partition.
func (c *Cluster) readStateByPartition(s step) map[string]string {
	c.env.Helper()
	state := make(map[string]string)
	for _, r := range c.Read(c.snapshotTopic(s)) {
		name := fmt.Sprintf("%s (partition %d)", r.Key, r.Partition)
		if r.Value == nil {
			delete(state, name)
		} else {
			state[name] = string(r.Value)
		}
	}
	return state
}

// entriesByName groups entries for compareValues: by a noun that names the collection and the subkey, and then by
// key. Generations are left out, because they are random.
func entriesByName(entries map[string][]format.Entry) map[string]map[string]string {
	byName := make(map[string]map[string]string)
	for key, all := range entries {
		for _, e := range all {
			name := fmt.Sprintf("entry %s[%q]", e.Collection, subkeyText(e))
			if byName[name] == nil {
				byName[name] = make(map[string]string)
			}
			byName[name][key] = string(e.Value)
		}
	}
	return byName
}
