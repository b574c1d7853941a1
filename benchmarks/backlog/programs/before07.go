//go:build nototal

package programs

import "github.com/kafkafence/persistence/stream"

// writeBalances computes the README's balances with a revision that has no stream.Total, for the flag -against.
func writeBalances(byAccount stream.Keyed[string, payment], add func(aggregate, cents int64) int64, topic string) {
	stream.Fold("balance", byAccount, func(k *stream.Key[string, int64, int64], e stream.Event[payment]) error {
		k.State = add(k.State, e.Value.Cents)
		k.Emit(k.State)
		return nil
	}, nil, stream.AnyOrder()).To(topic, nil, nil)
}
