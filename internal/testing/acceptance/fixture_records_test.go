package acceptance

import (
	"fmt"
	"strings"

	"github.com/twmb/franz-go/pkg/kgo"
)

// records returns a record for each KEY:VALUE in a list that is separated by spaces. A KEY alone is a tombstone.
func records(topic, list string) (all []*kgo.Record) {
	for pair := range strings.FieldsSeq(list) {
		key, value, hasValue := strings.Cut(pair, ":")
		r := &kgo.Record{Topic: topic, Key: []byte(key)}
		if hasValue {
			r.Value = []byte(value)
		}
		all = append(all, r)
	}
	return all
}

// listOf is the reverse of records.
func listOf(all []*kgo.Record) string {
	var pairs []string
	for _, r := range all {
		pairs = append(pairs, fmt.Sprintf("%s:%s", r.Key, r.Value))
	}
	return strings.Join(pairs, " ")
}

// lastValues returns what remains of the records after a compaction.
func lastValues(all []*kgo.Record) map[string]string {
	last := make(map[string]string)
	for _, r := range all {
		if r.Value == nil {
			delete(last, string(r.Key))
		} else {
			last[string(r.Key)] = string(r.Value)
		}
	}
	return last
}
