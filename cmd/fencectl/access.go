package main

import (
	"context"
	"errors"
	"fmt"
	"math"
	"strings"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kmsg"
)

// operations is a list of required ACL operations.
type operations []kmsg.ACLOperation

// missing returns the names of the operations that are not in authorized, which is Kafka's bit set
// indexed by ACL operation.
func (ops operations) missing(set int32) (names []string) {
	for _, op := range ops {
		if set&(1<<uint(op)) == 0 {
			names = append(names, op.String())
		}
	}
	return names
}

func (ops operations) String() string { return strings.Join(ops.missing(0), ", ") }

// checkACLs checks that the credentials have the ACLs that the service needs on its topics, group
// and transactional IDs.
func (e *exam) access(ctx context.Context) {
	acls := kmsg.NewPtrDescribeACLsRequest()
	acls.ResourceType, acls.ResourcePatternType, acls.Operation, acls.PermissionType = kmsg.ACLResourceTypeAny, kmsg.ACLResourcePatternTypeAny, kmsg.ACLOperationAny, kmsg.ACLPermissionTypeAny
	if resp, err := acls.RequestWith(ctx, e.cl); err == nil && errors.Is(kerr.ErrorForCode(resp.ErrorCode), kerr.SecurityDisabled) {
		e.tell("ACLs", ok, "", "the cluster has no authorizer: everything is allowed")
		return
	}
	read, write, describe := kmsg.ACLOperationRead, kmsg.ACLOperationWrite, kmsg.ACLOperationDescribe
	e.topicAccess(ctx, e.input, operations{read, describe})
	e.topicAccess(ctx, e.snapshots, operations{read, write, describe, kmsg.ACLOperationDescribeConfigs})
	for _, output := range e.written() {
		e.topicAccess(ctx, output, operations{write, describe})
	}
	e.groupAccess(ctx)
	e.idAccess(ctx)
}

// reportACLs compares the required operations on a resource with the authorized ones. Brokers send
// math.MinInt32 when they omit the bit set.
func (e *exam) allowed(what string, need operations, set int32, err error) {
	missing := need.missing(set)
	switch {
	case errors.Is(err, kerr.TopicAuthorizationFailed), errors.Is(err, kerr.GroupAuthorizationFailed):
		e.tell("ACLs of "+what, fail, fmt.Sprintf("Allow %v", need), "%v", err)
	case err != nil:
		e.tell("ACLs of "+what, warn, fmt.Sprintf("Check that %v are allowed", need), "cannot check: %v", err)
	case set == math.MinInt32:
		e.tell("ACLs of "+what, warn, fmt.Sprintf("Check that %v are allowed", need), "the broker does not report authorized operations")
	default:
		e.judge("ACLs of "+what, len(missing) == 0, fail, "Grant the missing ACLs", "needed: %v; missing: %s", need, orDash(strings.Join(missing, ", ")))
	}
}

func (e *exam) topicAccess(ctx context.Context, topic string, need operations) {
	r := kmsg.NewPtrMetadataRequest()
	t := kmsg.NewMetadataRequestTopic()
	t.Topic = kmsg.StringPtr(topic)
	r.Topics = append(r.Topics, t)
	r.IncludeTopicAuthorizedOperations = true
	resp, err := r.RequestWith(ctx, e.cl)
	set := int32(math.MinInt32)
	if err == nil {
		err = errNotAnswered
		for _, t := range resp.Topics {
			set, err = t.AuthorizedOperations, kerr.ErrorForCode(t.ErrorCode)
		}
	}
	e.allowed("topic "+topic, need, set, err)
}

// checkGroupACLs sends a heartbeat for a nonexistent member, which requires Read on the group and
// has no effect. DescribeGroups is not enough, because newer brokers report authorized operations
// only for existing groups.
func (e *exam) groupAccess(ctx context.Context) {
	what := "ACLs of group " + e.group
	r := kmsg.NewPtrHeartbeatRequest()
	r.Group, r.MemberID, r.Generation = e.group, "fencectl", 1
	resp, err := r.RequestWith(ctx, e.cl)
	if err == nil {
		err = kerr.ErrorForCode(resp.ErrorCode)
	}
	switch {
	case errors.Is(err, kerr.GroupAuthorizationFailed):
		e.tell(what, fail, "Allow READ", "%v", err)
	case err == nil, errors.Is(err, kerr.UnknownMemberID), errors.Is(err, kerr.GroupIDNotFound), errors.Is(err, kerr.IllegalGeneration), errors.Is(err, kerr.InconsistentGroupProtocol):
		e.tell(what, ok, "", "READ is allowed")
	default:
		e.tell(what, warn, "Check that READ is allowed", "cannot check: %v", err)
	}
}

// checkTransactionalIDACLs checks Describe on one of the service's transactional IDs. Write is not
// checked, because InitProducerID would fence the running service.
func (e *exam) idAccess(ctx context.Context) {
	id := e.prefix + "-snapshot-0"
	what := "ACLs of TransactionalId " + e.prefix + "-snapshot-*"
	r := kmsg.NewPtrDescribeTransactionsRequest()
	r.TransactionalIDs = []string{id}
	resp, err := r.RequestWith(ctx, e.cl)
	if err == nil {
		err = errNotAnswered
		for _, t := range resp.TransactionStates {
			err = kerr.ErrorForCode(t.ErrorCode)
		}
	}
	switch {
	case err == nil, errors.Is(err, kerr.TransactionalIDNotFound):
		e.tell(what, ok, "", "Describe is allowed on %s; Write is needed too, but cannot be checked without fencing the service", id)
	case errors.Is(err, kerr.TransactionalIDAuthorizationFailed):
		e.tell(what, fail, "Allow Write and Describe", "%v", err)
	default:
		e.tell(what, warn, "Check that Write and Describe are allowed", "cannot check: %v", err)
	}
}
