package main

import (
	"context"
	"flag"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/kafkafence/persistence/internal/format"
)

// This file is written against release fa15c115.

var (
	receiptLink      = flag.String("receipt-link", "", "the topic that gets the receipt")
	receiptPartition = flag.Int("receipt-partition", 0, "the partition that gets the receipt")
	receiptProducer  = flag.Int64("receipt-producer", 0, "the producer ID of the newest deleted row")
	receiptWritten   = flag.Int64("receipt-written", 0, "the timestamp of the newest deleted row, in Unix milliseconds")
)

func init() { programs["receipt"] = appendReceipt }

// appendReceipt writes a receipt with the library's own encoder, and returns. A job would write it only after 25 minutes.
func appendReceipt(context.Context) error {
	client, err := kgo.NewClient(seeds(), kgo.RecordPartitioner(kgo.ManualPartitioner()))
	if err != nil {
		return err
	}
	defer client.Close()

	receipt := format.Receipt{Producer: *receiptProducer, Written: time.UnixMilli(*receiptWritten)}
	return client.ProduceSync(context.Background(), receipt.Record(*receiptLink, int32(*receiptPartition))).FirstErr()
}
