package stream

import "github.com/twmb/franz-go/pkg/kgo"

// UnreadRecords returns what the job has written to an output, JOB.late or JOB.dead-letters.
func UnreadRecords(d *TestDriver, topic string) []*kgo.Record { return d.unread[topic] }
