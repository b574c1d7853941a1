package kafkaopts

import (
	"reflect"
	"slices"

	"github.com/twmb/franz-go/pkg/kgo"
)

// NewTableClient returns a client that joins no group and consumes nothing by itself.
func NewTableClient(kafka []kgo.Opt) (*kgo.Client, error) {
	opts := slices.DeleteFunc(slices.Clone(kafka), func(o kgo.Opt) bool { return isGroupOption(reflect.ValueOf(o)) || isRegexOption(o) })
	// MinVersions is cleared because a cursor sends some fetches in an older version.
	opts = append(opts, kgo.ConsumeTopics(), kgo.ConsumePartitions(nil), kgo.DisableClientMetrics(), kgo.MinVersions(nil))

	settings, err := Inspect(opts)
	if err != nil {
		return nil, err
	}
	opts = withLoginTimeout(opts, settings)

	brokers, err := NewBrokerWatch(opts)
	if err != nil {
		return nil, err
	}
	return kgo.NewClient(slices.Concat(opts, brokers.Options())...)
}

// isGroupOption reports whether an option is a kgo.GroupOpt, or a user's type that embeds one.
func isGroupOption(o reflect.Value) bool {
	switch {
	case !o.IsValid():
		return false
	case o.Type().Implements(reflect.TypeFor[kgo.GroupOpt]()):
		return true
	case o.Kind() == reflect.Interface || o.Kind() == reflect.Pointer:
		return isGroupOption(o.Elem())
	case o.Kind() != reflect.Struct:
		return false
	}
	for i := range o.Type().NumField() {
		if o.Type().Field(i).Anonymous && isGroupOption(o.Field(i)) {
			return true
		}
	}
	return false
}

// isRegexOption reports whether an option configures consuming by regular expression. A client in
// that mode ignores explicitly added partitions.
func isRegexOption(o kgo.Opt) bool {
	cl, err := Inspect([]kgo.Opt{o})
	if err != nil { // kgo.ConsumeExcludeTopics, for example, is valid only with kgo.ConsumeRegex
		_, err = Inspect([]kgo.Opt{kgo.ConsumeRegex(), o})
		return err == nil
	}
	return cl.OptValue(kgo.ConsumeRegex) == true
}
