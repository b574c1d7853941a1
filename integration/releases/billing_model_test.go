package releases

import (
	"encoding/binary"
	"fmt"
	"maps"
	"slices"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sr"
	"github.com/twmb/franz-go/pkg/sr/srfake"

	"github.com/kafkafence/persistence"

	// The program needs these modules, and go mod tidy ignores testdata.
	_ "github.com/kafkafence/persistence/registry/avro"
	_ "github.com/kafkafence/persistence/registry/protobuf"
)

// This file is the model of the program "billing". Its keys are customers. It encodes the records without the library's codecs.

const (
	customersTopic = "customers"
	revenueTopic   = "revenue"

	// All purchases are of one item, so those of a customer take one path through the job, and keep their order.
	item              = "tea"
	itemCents         = 7
	purchasesPerRound = 3
)

// The IDs of the registry's schemas.
const (
	purchaseID = iota + 1
	itemID
	priceID
	customerID
	revenueID
)

func (d *deployment) seedBillingSchemas(registry *srfake.Registry) {
	registry.SeedSchema(d.Input+"-value", 1, purchaseID, sr.Schema{Schema: `{"type":"record","name":"Purchase","fields":[
		{"name":"customer","type":"string"},{"name":"item","type":"string"},{"name":"round","type":"long"},{"name":"slow","type":"boolean"}]}`})
	registry.SeedSchema(pricesTopic+"-key", 1, itemID, sr.Schema{Schema: `"string"`})
	registry.SeedSchema(pricesTopic+"-value", 1, priceID, sr.Schema{Type: sr.TypeProtobuf,
		Schema: `syntax = "proto3"; package google.protobuf; message Int64Value { int64 value = 1; }`})
	registry.SeedSchema(customersTopic+"-value", 1, customerID, sr.Schema{Type: sr.TypeJSON,
		Schema: `{"type":"object","properties":{"Region":{"type":"string"}}}`})
	registry.SeedSchema(revenueTopic+"-value", 1, revenueID, sr.Schema{Schema: `"long"`})
}

// createBillingTopics creates the tables' topics, and writes the only price.
func (d *deployment) createBillingTopics() {
	d.Helper()
	for _, topic := range []string{pricesTopic, customersTopic, revenueTopic} {
		d.CreateTopic(topic, partitions, map[string]string{"cleanup.policy": "compact"})
	}

	const firstMessage, firstField = 0, 1 << 3 // of Protobuf
	price := &kgo.Record{
		Topic: pricesTopic,
		Key:   appendAvroString(schemaPrefix(itemID), item),
		Value: append(schemaPrefix(priceID), firstMessage, firstField, itemCents),
	}
	price.Partition = partitionOf(string(price.Key))
	require.NoError(d, d.Admin.ProduceSync(d.Ctx, price).FirstErr())
}

func schemaPrefix(id uint32) []byte { return binary.BigEndian.AppendUint32([]byte{0}, id) }

func appendAvroString(b []byte, s string) []byte {
	return append(binary.AppendVarint(b, int64(len(s))), s...)
}

func partitionOf(key string) int32 { return int32(persistence.Murmur2([]byte(key), partitions)) }

// isSlow is true for one customer of each partition. It is not the first, so that its events follow those of another.
func isSlow(key string) bool {
	neighbors := slices.DeleteFunc(slices.Clone(keys), func(other string) bool { return partitionOf(other) != partitionOf(key) })
	return key == neighbors[1]
}

// movesIn reports whether a customer's row is written in round n. After the first round, it is for one customer at a time.
// So most results depend on rows that an earlier member has stored.
func movesIn(key string, n int) bool { return n == 1 || key == keys[n%len(keys)] }

// regionOf returns a customer's region after round n.
func regionOf(key string, n int) string {
	for !movesIn(key, n) {
		n--
	}
	regions := []string{"north", "south", "east", "west"}
	return regions[(slices.Index(keys, key)+n)%len(regions)]
}

// billingRecords returns a customer's purchases, each of n items, and its new row if it moves.
func billingRecords(key string, n int) (records []*kgo.Record) {
	var slow byte
	if isSlow(key) {
		slow = 1
	}
	purchase := appendAvroString(schemaPrefix(purchaseID), key)
	purchase = appendAvroString(purchase, item)
	purchase = binary.AppendVarint(purchase, int64(n))
	purchase = append(purchase, slow)
	for range purchasesPerRound {
		records = append(records, &kgo.Record{Partition: partitionOf(key), Value: purchase, Timestamp: roundTime(n)})
	}

	if movesIn(key, n) {
		row := fmt.Appendf(schemaPrefix(customerID), `{"Region":%q}`, regionOf(key, n))
		records = append(records, &kgo.Record{Topic: customersTopic, Partition: partitionOf(key), Key: []byte(key), Value: row})
	}
	return records
}

// centsAfter returns what each customer has spent after round n.
func centsAfter(n int) int { return purchasesPerRound * itemCents * n * (n + 1) / 2 }

// billingOutputs returns a customer's number of purchases and balance after each purchase of round n.
func billingOutputs(key string, n int) (outputs []string) {
	for i := 1; i <= purchasesPerRound; i++ {
		outputs = append(outputs, fmt.Sprint(key, " ", (n-1)*purchasesPerRound+i, " ", centsAfter(n-1)+i*n*itemCents))
	}
	return outputs
}

// taxAfter returns each customer's tax after round n, in the versions of the program that have one.
func taxAfter(n int) int { return centsAfter(n) / 10 }

// wantedRevenue returns the sums of all rounds.
func (d *deployment) wantedRevenue() map[string]int64 {
	perCustomer := centsAfter(d.rounds)
	if d.hasTax {
		perCustomer += taxAfter(d.rounds)
	}

	revenue := map[string]int64{}
	for _, key := range keys {
		revenue[regionOf(key, d.rounds)] += int64(perCustomer)
	}
	return revenue
}

// checkRevenue waits until the output table has exactly the sums of all rounds.
func checkRevenue(d *deployment) {
	d.Helper()
	want := d.wantedRevenue()

	var rows map[string]int64
	defer func() {
		if !maps.Equal(want, rows) {
			d.Logf("the revenue is %v instead of %v", rows, want)
		}
	}()
	d.await(fmt.Sprint("the revenue includes round ", d.rounds), func() bool {
		rows = d.revenue()
		return maps.Equal(want, rows)
	})
}

// revenue returns the current rows of the output table.
func (d *deployment) revenue() map[string]int64 {
	d.Helper()
	prefix := schemaPrefix(revenueID)
	rows := map[string]int64{}
	for id := range d.Partitions {
		for _, r := range d.Read(revenueTopic, id) {
			if r.Value == nil {
				delete(rows, string(r.Key))
				continue
			}
			require.Equal(d, prefix, r.Value[:len(prefix)])
			rows[string(r.Key)], _ = binary.Varint(r.Value[len(prefix):])
		}
	}
	return rows
}
