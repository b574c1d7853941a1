package fakekafka

import (
	"context"
	"slices"

	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
)

// WhileStable calls do if no transaction is open on the topic, and reports whether it did. The cluster serves no request
// between the check and the end of do, which may only call the cluster's own methods.
//
// It makes compaction safe. Kafka's cleaner stops at the last stable offset. That of kfake does not: it lets the record
// of an open transaction replace a committed one, and the key is lost if the transaction aborts.
func WhileStable(ctx context.Context, c *kfake.Cluster, cl *kgo.Client, topic string, do func()) (bool, error) {
	stable := make(chan bool, 1)
	request := kmsg.NewPtrListPartitionReassignmentsRequest() // no other client sends it
	c.ControlKey(request.Key(), func(r kmsg.Request) (kmsg.Response, error, bool) {
		ok := !HasOpenTransaction(c, topic)
		if ok {
			do()
		}
		stable <- ok
		return r.ResponseKind(), nil, true
	})
	if _, err := request.RequestWith(ctx, cl); err != nil {
		return false, err
	}
	return <-stable, nil
}

// HasOpenTransaction reports whether a transaction is open on any partition of the topic.
func HasOpenTransaction(c *kfake.Cluster, topic string) bool {
	return slices.ContainsFunc(c.PartitionInfos(topic), func(p *kfake.PartitionInfo) bool { return p.LastStableOffset < p.HighWatermark })
}
