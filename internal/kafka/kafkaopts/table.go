package kafkaopts

import (
	"cmp"
	"context"
	"reflect"
	"slices"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/kafka/wire"
)

// WithTableClient calls read with a new client that joins no group and consumes nothing by itself, and returns read's error.
// read's context also ends with that of kgo.WithContext, and if another cluster replaces the client's. The result then says so.
func WithTableClient(ctx context.Context, kafka []kgo.Opt, read func(context.Context, *kgo.Client) error) error {
	cl, brokers, err := newTableClient(kafka)
	if err != nil {
		return err
	}
	defer cl.Close()

	ctx, stop := context.WithCancel(ctx)
	defer stop()
	defer context.AfterFunc(cl.Context(), stop)()
	replaced := make(chan error, 1)
	go func() {
		replaced <- brokers.AwaitReplacement(ctx)
		stop()
	}()

	err = read(ctx, cl)
	stop()
	return cmp.Or(<-replaced, err)
}

func newTableClient(kafka []kgo.Opt) (*kgo.Client, *wire.BrokerWatch, error) {
	opts := slices.DeleteFunc(slices.Clone(kafka), func(o kgo.Opt) bool { return isGroupOption(reflect.ValueOf(o)) || isRegexOption(o) })
	// MinVersions is cleared because a cursor sends some fetches in an older version.
	opts = append(opts, kgo.ConsumeTopics(), kgo.ConsumePartitions(nil), kgo.DisableClientMetrics(), kgo.MinVersions(nil))

	settings, err := Inspect(opts)
	if err != nil {
		return nil, nil, err
	}
	opts = withLoginTimeout(opts, settings)

	brokers, err := NewBrokerWatch(opts)
	if err != nil {
		return nil, nil, err
	}
	cl, err := kgo.NewClient(slices.Concat(opts, brokers.Options())...)
	return cl, brokers, err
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
