package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"

	"github.com/kafkafence/persistence/internal/kafka/diagnose"
	"github.com/kafkafence/persistence/internal/kafka/wire"
	"github.com/kafkafence/persistence/internal/state/group/standby"
	"github.com/kafkafence/persistence/internal/state/reconcile"
	"github.com/kafkafence/persistence/internal/state/reconcile/inspect"
)

// This file has the questions about a service that several subcommands ask: its members, its mismatches and its transactions.

type member struct {
	ownerRow
	partitions []int32
	standbys   map[int32]standbyRow
}

// members returns the group's members under the classic or the KIP-848 protocol, or none if the
// group does not exist. While a classic group is rebalancing, the assignments may be reported as
// empty even though cooperative members keep processing.
func (s *session) members(ctx context.Context) (members []member, rebalancing bool, err error) {
	add := func(client, host, id string, instance *string, partitions []int32) {
		m := member{Client: client, Host: host, Member: id, partitions: partitions}
		if instance != nil {
			m.Instance = *instance
		}
		members = append(members, m)
	}
	consumerGroups, err := s.client.Admin.DescribeConsumerGroups(ctx, s.group)
	if err = cmp.Or(err, consumerGroups[s.group].Err); err == nil {
		for _, m := range consumerGroups[s.group].Members {
			add(m.ClientID, m.ClientHost, m.MemberID, m.InstanceID, slices.Collect(maps.Keys(m.Assignment[s.input])))
		}
		return members, false, nil
	}
	if !errors.Is(err, kerr.GroupIDNotFound) && !wire.IsUnsupported(err) {
		return nil, false, fmt.Errorf("describing group %s: %w", s.group, err)
	}
	// The group uses the classic protocol, or the brokers do not support KIP-848.
	groups, err := s.client.Admin.DescribeGroups(ctx, s.group)
	if err == nil {
		err = groups[s.group].Err
	}
	if err != nil && !errors.Is(err, kerr.GroupIDNotFound) {
		return nil, false, fmt.Errorf("describing group %s: %w", s.group, err)
	}
	for _, m := range groups[s.group].Members {
		var partitions []int32
		if c, ok := m.Assigned.AsConsumer(); ok {
			for _, t := range c.Topics {
				if t.Topic == s.input {
					partitions = append(partitions, t.Partitions...)
				}
			}
		}
		add(m.ClientID, m.ClientHost, m.MemberID, m.InstanceID, partitions)
		usesStandbys := groups[s.group].Protocol == standby.ProtocolName
		if join, ok := m.Join.AsConsumer(); ok && usesStandbys && slices.Contains(join.Topics, s.input) {
			added := &members[len(members)-1]
			added.standbys = standbysOf(m, added.ownerRow)
		}
	}
	return members, slices.Contains([]string{"PreparingRebalance", "CompletingRebalance"}, groups[s.group].State), nil
}

// hasMembers reports whether any group, not only the session's, has members.
func (s *session) hasMembers(ctx context.Context, group string) (bool, error) {
	other := session{settings: &settings{group: group}, client: s.client}
	members, _, err := other.members(ctx)
	return len(members) > 0, err
}

// inspect checks one partition and returns only mismatches that a second inspection
// confirms. An inspection takes several requests, so a running service that commits between them can
// cause a false mismatch.
func (s *session) inspect(ctx context.Context, partition int32) (inspect.Result, error) {
	first, err := s.inspectOnce(ctx, partition)
	if err != nil || len(first.Findings) == 0 {
		return first, err
	}
	second, err := s.inspectOnce(ctx, partition)
	second.Findings = slices.DeleteFunc(second.Findings, func(again reconcile.Finding) bool {
		return !slices.ContainsFunc(first.Findings, func(f reconcile.Finding) bool { return f.Mismatch == again.Mismatch && f.Topic == again.Topic })
	})
	return second, err
}

func (s *session) inspectOnce(ctx context.Context, partition int32) (inspect.Result, error) {
	found, err := inspect.Service{
		Client: s.client.Kafka, Group: s.group, Input: s.input, Snapshots: s.snapshots,
		StallTimeout: s.timeout * 9 / 10, // leave time to diagnose a stall
	}.Inspect(ctx, partition)
	if err != nil {
		return inspect.Result{}, err
	}
	return found[0], nil
}

func (s *session) transactionFinder() diagnose.Finder {
	return diagnose.Finder{Client: s.client.Kafka, Prefix: s.prefix}
}

// findHanging searches the named topics, or else all readable ones, for the service's hanging
// transactions. An error means that there may be more than it returns.
func (s *session) findHanging(ctx context.Context, names ...string) ([]diagnose.Transaction, error) {
	topics, err := s.client.Admin.ListTopicsWithInternal(ctx)
	if err != nil {
		return nil, fmt.Errorf("listing topics: %w", err)
	}
	var partitions []diagnose.Partition
	var failures []error
	for _, t := range topics.Sorted() {
		if len(names) > 0 && !slices.Contains(names, t.Topic) {
			continue
		}
		if t.Err != nil && !errors.Is(t.Err, kerr.TopicAuthorizationFailed) {
			failures = append(failures, fmt.Errorf("topic %s: %w", t.Topic, t.Err))
		}
		for _, p := range t.Partitions.Sorted() {
			if partition := (diagnose.Partition{Topic: t.Topic, ID: p.Partition}); p.Leader >= 0 {
				partitions = append(partitions, partition)
			} else {
				failures = append(failures, fmt.Errorf("%v has no leader", partition))
			}
		}
	}
	found, unchecked, err := s.transactionFinder().Find(ctx, partitions)
	for partition, err := range unchecked {
		if !errors.Is(err, kerr.TopicAuthorizationFailed) {
			failures = append(failures, fmt.Errorf("%v: %w", partition, err))
		}
	}
	if len(failures) > 0 {
		err = errors.Join(err, fmt.Errorf("%d partitions could not be searched for hanging transactions, for example: %w", len(failures), failures[0]))
	}
	return found, err
}

// describeByPrefix describes the transactional IDs that begin with --prefix and a dash.
func (s *session) describeByPrefix(ctx context.Context) (kadm.DescribedTransactions, error) {
	prefix := s.prefix + "-"
	listed, err := s.client.Admin.ListTransactionsByTxPattern(ctx, nil, nil, "^"+regexp.QuoteMeta(prefix)+".*")
	if err != nil {
		return nil, fmt.Errorf("listing transactional IDs that begin with %s: %w", prefix, err)
	}
	// Brokers before Kafka 4.1 ignore the pattern.
	ids := slices.DeleteFunc(listed.TransactionalIDs(), func(id string) bool { return !strings.HasPrefix(id, prefix) })
	if len(ids) == 0 { // an empty list would describe all transactions
		return nil, nil
	}
	described, err := s.client.Admin.DescribeTransactions(ctx, ids...)
	if err != nil {
		err = fmt.Errorf("describing transactional IDs that begin with %s: %w", prefix, err)
	}
	return described, err
}
