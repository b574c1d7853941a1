package stream

import (
	"errors"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/base/usercode"
	"github.com/kafkafence/persistence/internal/values/cdc"
)

// keylessError returns the error for a record of a table that has no key. Only its value shows whether it is Debezium's TRUNCATE.
func (t *topicTable) keylessError(record *kgo.Record) error {
	codec := t.values.Codec
	if codec.HasSchema() && record.Value != nil { // a codec of the user's may have side effects
		err := usercode.Guard(func() error {
			_, err := codec.Decode(record.Value, codec.Newest)
			return err
		})
		if errors.Is(err, cdc.ErrTruncate) {
			return err
		}
	}

	const problem = "stream: the record has no key, which each row of a table needs; "
	const atConnector = "give the database's table a primary key, or set the connector's message.key.columns"
	switch {
	case codec.IsDebezium:
		return errors.New(problem + atConnector)
	case codec.HasSchema(): // it may read Debezium's Avro
		return errors.New(problem + "produce it with one, or use From, By and Latest; with Debezium, " + atConnector)
	}
	return errors.New(problem + "produce it with one, or use From, By and Latest")
}
