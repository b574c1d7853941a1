//go:build nototal

package programs

import (
	"time"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/stream"
)

// writeBalances computes the README's balances with a revision that has no stream.Total, for the flag -against.
func writeBalances(byAccount stream.Keyed[string, payment], add func(aggregate, cents int64) int64, topic string) {
	stream.Fold("balance", byAccount, func(k *stream.Key[string, int64, int64], e stream.Event[payment]) error {
		k.State = add(k.State, e.Value.Cents)
		k.Emit(k.State)
		return nil
	}, nil, stream.AnyOrder()).To(topic, nil, nil)
}

// transactionInterval is never called, because a baseline runs only with its default interval.
func transactionInterval(time.Duration) persistence.Option {
	panic("this revision has no TransactionInterval")
}
