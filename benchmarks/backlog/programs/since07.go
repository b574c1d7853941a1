//go:build !nototal

package programs

import (
	"time"

	"github.com/kafkafence/persistence"
	"github.com/kafkafence/persistence/stream"
)

// writeBalances completes the README's job.
func writeBalances(byAccount stream.Keyed[string, payment], add func(aggregate, cents int64) int64, topic string) {
	stream.Total("balance", byAccount, func(sum int64, e stream.Event[payment]) (int64, error) {
		return add(sum, e.Value.Cents), nil
	}).ToTopic(topic)
}

// transactionInterval is the option of [Spec.TransactionInterval].
func transactionInterval(d time.Duration) persistence.Option {
	return persistence.TransactionInterval(d)
}
