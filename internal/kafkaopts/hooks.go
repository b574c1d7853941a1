package kafkaopts

import (
	"net"
	"slices"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
)

// traffic tells the user's hooks of the connections and requests of clients that they are
// not shown: those for metrics register them when they are shown a client, and take them
// away when it is closed, so that they bear one. They are shown the group's member.
type traffic []kgo.Hook

func tell[H any](hooks []kgo.Hook, what func(H)) {
	for _, hook := range hooks {
		if h, ok := hook.(H); ok {
			what(h)
		}
	}
}

func (t traffic) OnBrokerConnect(b kgo.BrokerMetadata, took time.Duration, conn net.Conn, err error) {
	tell(t, func(h kgo.HookBrokerConnect) { h.OnBrokerConnect(b, took, conn, err) })
}

func (t traffic) OnBrokerDisconnect(b kgo.BrokerMetadata, conn net.Conn) {
	tell(t, func(h kgo.HookBrokerDisconnect) { h.OnBrokerDisconnect(b, conn) })
}

func (t traffic) OnBrokerWrite(b kgo.BrokerMetadata, key int16, bytes int, waited, took time.Duration, err error) {
	tell(t, func(h kgo.HookBrokerWrite) { h.OnBrokerWrite(b, key, bytes, waited, took, err) })
}

func (t traffic) OnBrokerRead(b kgo.BrokerMetadata, key int16, bytes int, waited, took time.Duration, err error) {
	tell(t, func(h kgo.HookBrokerRead) { h.OnBrokerRead(b, key, bytes, waited, took, err) })
}

func (t traffic) OnBrokerE2E(b kgo.BrokerMetadata, key int16, e2e kgo.BrokerE2E) {
	tell(t, func(h kgo.HookBrokerE2E) { h.OnBrokerE2E(b, key, e2e) })
}

func (t traffic) OnBrokerThrottle(b kgo.BrokerMetadata, interval time.Duration, afterResponse bool) {
	tell(t, func(h kgo.HookBrokerThrottle) { h.OnBrokerThrottle(b, interval, afterResponse) })
}

// OnFetchBatchRead is called by what reads snapshots: see cursor.
func (t traffic) OnFetchBatchRead(b kgo.BrokerMetadata, topic string, partition int32, m kgo.FetchBatchMetrics) {
	tell(t, func(h kgo.HookFetchBatchRead) { h.OnFetchBatchRead(b, topic, partition, m) })
}

// TrafficOnly puts traffic in the place of the user's hooks.
func TrafficOnly(opts []kgo.Opt, hooks []kgo.Hook) []kgo.Opt {
	if len(hooks) == 0 {
		return opts
	}
	others := slices.DeleteFunc(slices.Clone(opts), func(o kgo.Opt) bool {
		cl, err := Inspect([]kgo.Opt{o})
		return err == nil && len(hooksOf(cl)) > 0
	})
	return append(others, kgo.WithHooks(traffic(hooks)))
}

// Others are the options of further clients beside one that has the user's hooks.
func Others(opts []kgo.Opt) ([]kgo.Opt, error) {
	cl, err := Inspect(opts)
	if err != nil {
		return nil, err
	}
	return TrafficOnly(opts, hooksOf(cl)), nil
}
