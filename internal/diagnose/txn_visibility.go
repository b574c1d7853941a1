package diagnose

import (
	"context"
	"errors"
	"fmt"
	"maps"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"
)

// A transaction that no coordinator tells of may still be alive: each leaves out of its
// answer what its asker may not Describe, and a partition of the coordinators' own topic
// that has no leader just now is answered for by nobody. To abort it would take
// records away that its producer then commits. So it hangs only if this client would
// have been told of it.

// coordinatorsTopic is where the coordinators keep the transactions. Who leads a
// partition coordinates the transactional ids in it.
const coordinatorsTopic = "__transaction_state"

// coordinator is who answers for a share of all transactional ids, and since when.
type coordinator struct{ broker, epoch int32 }

// coordinators are all there are, by partition. It is an error if one is missing. None
// means that the cluster has no such topic: it keeps its transactions elsewhere.
func (l *looker) coordinators(ctx context.Context) (map[int32]coordinator, error) {
	found, err := DescribeTopic(ctx, l.cl, coordinatorsTopic)
	if errors.Is(err, kerr.UnknownTopicOrPartition) {
		return nil, nil
	}
	if err != nil {
		return nil, fmt.Errorf("topic %s: %w", coordinatorsTopic, err)
	}
	all := make(map[int32]coordinator, len(found.Partitions))
	for id, p := range found.Partitions {
		if p.Leader < 0 {
			return nil, fmt.Errorf("partition %d of topic %s has no leader", id, coordinatorsTopic)
		}
		all[id] = coordinator{p.Leader, p.LeaderEpoch}
	}
	return all, nil
}

// seesEveryTransaction returns nil if this client was told of all transactions that are
// under way, whosever they are, by those who were the coordinators before it asked.
// Else it returns why that is not certain.
func (l *looker) seesEveryTransaction(ctx context.Context, before map[int32]coordinator) error {
	after, err := l.coordinators(ctx)
	if err != nil {
		return err
	}
	if !maps.Equal(before, after) {
		return errors.New("the transaction coordinators changed during the lookup")
	}
	acls, err := l.transactionalIDACLs(ctx)
	if err != nil {
		return fmt.Errorf("describing the ACLs of transactional IDs: %w", err)
	}
	ids := standIns(acls)
	described, err := l.adm.DescribeTransactions(ctx, ids...)
	if err != nil {
		return fmt.Errorf("this client cannot describe every transactional ID: %w", err)
	}
	for _, id := range ids {
		if d, ok := described[id]; !ok || d.Err != nil && !errors.Is(d.Err, kerr.TransactionalIDNotFound) {
			return fmt.Errorf("this client cannot describe every transactional ID: %q: %w", id, d.Err)
		}
	}
	return nil
}

// transactionalIDACLs are those of all transactional ids. Whether there is an authorizer
// is a setting of each broker.
func (l *looker) transactionalIDACLs(ctx context.Context) (acls []kmsg.DescribeACLsResponseResource, err error) {
	r := kmsg.NewPtrDescribeACLsRequest()
	r.ResourceType, r.ResourcePatternType = kmsg.ACLResourceTypeTransactionalId, kmsg.ACLResourcePatternTypeAny
	r.Operation, r.PermissionType = kmsg.ACLOperationAny, kmsg.ACLPermissionTypeAny
	brokers := l.cl.DiscoveredBrokers()
	open := 0
	for _, b := range brokers {
		answer, err := b.RetriableRequest(ctx, r)
		resp, _ := answer.(*kmsg.DescribeACLsResponse)
		if err == nil {
			err = kerr.ErrorForCode(resp.ErrorCode)
		}
		switch {
		case errors.Is(err, kerr.SecurityDisabled):
			open++
		case err != nil:
			return nil, err
		default:
			acls = resp.Resources
		}
	}
	if open > 0 && open < len(brokers) {
		return nil, errors.New("some brokers have an authorizer, and some have none")
	}
	return acls, nil
}

// standIns are transactional ids that stand for all there can be. What decides about an
// id are the ACLs of its own name, those of prefixes that it begins with, and those of
// "*"; so it is decided about as about one of these: each name that has ACLs, and for
// each such prefix, the empty one included, an id that begins with no longer one.
func standIns(acls []kmsg.DescribeACLsResponseResource) []string {
	const other = "\uE000" // for private use, so that it goes on no name that has ACLs
	ids := []string{other}
	for _, a := range acls {
		switch {
		case a.ResourcePatternType == kmsg.ACLResourcePatternTypePrefixed:
			ids = append(ids, a.ResourceName+other)
		case a.ResourceName != "*":
			ids = append(ids, a.ResourceName)
		}
	}
	return ids
}
