package diagnose

import (
	"fmt"
	"strings"
	"time"
)

// This file defines the result of Explain. The root package exports its types, as part of a RecoveryStalledError.

// Diagnosis explains whether one partition of a snapshot topic can be read to its end, and what to
// do if it cannot. A number that could not be looked up is -1, and Notes gives the reason.
type Diagnosis struct {
	Condition Condition `json:"condition"`
	Topic     string    `json:"topic"`
	Partition int32     `json:"partition"`

	// Target is the offset up to which the log must be readable: the offset at which the recovery
	// ends, or else the current high watermark.
	Target           int64 `json:"target"`
	LogStart         int64 `json:"log_start"`
	LastStableOffset int64 `json:"last_stable_offset"`
	HighWatermark    int64 `json:"high_watermark"`

	Leader      int32 `json:"leader"` // broker ID
	LeaderEpoch int32 `json:"leader_epoch"`

	// LostFrom is the first offset lost to truncation, or -1 if none was lost. The loss extends up to
	// Target.
	LostFrom int64 `json:"lost_from"`
	// TargetEpoch is the leader epoch in which Target was captured, or -1.
	TargetEpoch int32 `json:"target_epoch"`

	// Transactions lists the partition's open transactions by start offset. The first one holds the last
	// stable offset.
	Transactions []OpenTransaction `json:"transactions,omitempty"`

	// Finding gives the cause in its first line. Further lines give details.
	Finding string `json:"finding"`
	// Advice describes the remedy and any data loss that it involves.
	Advice string `json:"advice,omitempty"`
	// Commands are the fencectl or Apache Kafka commands that Advice refers to, with the brokers'
	// advertised addresses. If this client uses TLS or SASL, they contain the placeholder FILE for a
	// client properties file.
	Commands []string `json:"commands,omitempty"`
	// Notes lists the lookups that failed.
	Notes []string `json:"notes,omitempty"`
}

// String returns Finding, Notes, Advice and Commands, each starting on a new line.
func (d Diagnosis) String() string {
	var b strings.Builder
	b.WriteString(d.Finding)
	if len(d.Notes) > 0 {
		fmt.Fprintf(&b, "\nLookups that failed: %s", strings.Join(d.Notes, "; "))
	}
	if d.Advice != "" {
		fmt.Fprintf(&b, "\n%s", d.Advice)
	}
	if len(d.Commands) > 0 { // last, so that they can be copied
		fmt.Fprintf(&b, ":\n  %s", strings.Join(d.Commands, "\n  "))
	}
	return b.String()
}

// Condition classifies what prevents a snapshot partition from being read up to its high watermark.
type Condition int

// The root package exports and documents these conditions.
const (
	ConditionUnknown Condition = iota
	Readable
	TransactionOpen
	TransactionHanging
	LogTruncated
	LeaderUnreachable
)

var conditionNames = [...]string{"unknown", "readable", "transaction open", "transaction hanging", "log truncated", "leader unreachable"}

func (c Condition) String() string {
	if c < 0 || int(c) >= len(conditionNames) {
		return fmt.Sprintf("Condition(%d)", int(c))
	}
	return conditionNames[c]
}

// MarshalText encodes the Condition as its String value.
func (c Condition) MarshalText() ([]byte, error) { return []byte(c.String()), nil }

// OpenTransaction is a transaction that is open on a partition.
type OpenTransaction struct {
	// These fields come from the partition's leader (DescribeProducers, KIP-664).
	ProducerID       int64     `json:"producer_id"`
	ProducerEpoch    int16     `json:"producer_epoch"`
	CoordinatorEpoch int32     `json:"coordinator_epoch"`
	StartOffset      int64     `json:"start_offset"` // offset of its first record in this partition
	LastWritten      time.Time `json:"last_written"`

	// These fields come from the transaction coordinator (ListTransactions, DescribeTransactions). If no
	// coordinator knows the transaction, or none could be queried, Coordinator is -1 and the others are
	// zero.
	Coordinator     int32         `json:"coordinator"` // broker ID
	TransactionalID string        `json:"transactional_id,omitempty"`
	State           string        `json:"state,omitempty"`
	Started         time.Time     `json:"started,omitzero"`
	Timeout         time.Duration `json:"timeout_ns,omitempty"` // transaction.timeout.ms

	// Hanging is true only if it is certain that no coordinator will end the transaction. That requires the ACL
	// Describe on the cluster, on the topic __transaction_state and on all transactional IDs.
	Hanging bool `json:"hanging"`
}
