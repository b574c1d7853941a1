package main

import (
	"context"
	"flag"
	"fmt"
	"runtime"

	"github.com/twmb/franz-go/pkg/sr"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/kafkafence/persistence/registry"
	"github.com/kafkafence/persistence/registry/avro"
	"github.com/kafkafence/persistence/registry/protobuf"
	"github.com/kafkafence/persistence/stream"
)

var (
	registryURL = flag.String("registry", "", "URL of the schema registry")
	stuckRound  = flag.Int64("stuck", 0, "the round whose slow purchases hang in their fold, if any")
)

func init() { programs["billing"] = runBilling }

type purchase struct {
	Customer string `avro:"customer"`
	Item     string `avro:"item"`
	Round    int64  `avro:"round"`
	Slow     bool   `avro:"slow"`
}

const purchaseSchema = `{"type":"record","name":"Purchase","fields":[{"name":"customer","type":"string"},
	{"name":"item","type":"string"},{"name":"round","type":"long"},{"name":"slow","type":"boolean"}]}`

type account struct {
	Customer  string `avro:"customer"`
	Purchases int64  `avro:"purchases"`
	Cents     int64  `avro:"cents"`
}

const accountSchema = `{"type":"record","name":"Account","fields":[{"name":"customer","type":"string"},
	{"name":"purchases","type":"long"},{"name":"cents","type":"long"}]}`

type customer struct{ Region string }

// sale is what a customer has spent, in the region where that customer is now.
type sale struct {
	Region string
	Cents  int64
}

type (
	price          = *wrapperspb.Int64Value
	pricedPurchase = stream.Pair[purchase, price]
)

// runBilling is a job with each kind of table step, and with the registry's three codecs in its links and state. It adds the
// prices of purchases to accounts, writes each new balance, and keeps the table of the revenue per region.
func runBilling(ctx context.Context) error { return serveBilling(ctx, addRevenue) }

// billingTables is what the last steps of the job need.
type billingTables struct {
	registry  *registry.Registry
	balances  stream.Table[string, account]
	customers stream.Table[string, customer]
}

func serveBilling(ctx context.Context, addLastSteps func(billingTables)) error {
	// The number of workers follows this setting, and each call that hangs keeps one.
	runtime.GOMAXPROCS(8)

	client, err := sr.NewClient(sr.URLs(*registryURL))
	if err != nil {
		return err
	}
	reg := registry.New(client)
	keyCodec := avro.Codec[string](reg, `"string"`)
	accountCodec := avro.Codec[account](reg, accountSchema)

	job := newJob(configWithStores())
	purchases := stream.From(job, *input, stream.Source[purchase]{Codec: avro.Codec[purchase](reg, purchaseSchema)})
	prices := stream.FromTable(job, "prices", stream.TableTopic[string, price]{KeyCodec: keyCodec, Codec: protobuf.Codec[price](reg)})
	customers := stream.FromTable(job, "customers", stream.TableTopic[string, customer]{Codec: registry.JSON[customer](reg)})

	priced := stream.Lookup("priced", stream.By(purchases, func(p purchase) string { return p.Item }), prices)
	byCustomer := stream.By(priced, func(p pricedPurchase) string { return p.Left.Customer })
	accounts := stream.Fold("accounts", byCustomer, charge, nil, stream.StateCodec(accountCodec), stream.AnyOrder()).WithCodec(accountCodec)
	stream.Map(accounts, func(a account) string { return fmt.Sprint(a.Customer, " ", a.Purchases, " ", a.Cents) }).To(outputTopic, textCodec, nil)

	balances := stream.Latest("balances", stream.By(accounts, func(a account) string { return a.Customer }), nil)
	addLastSteps(billingTables{reg, balances, customers})
	return serveJob(ctx, job)
}

func addRevenue(t billingTables) {
	sales := stream.JoinTables("sales", t.balances, t.customers, ownerOf, locate)
	t.writeRevenue(stream.Regroup("revenue", sales, regionOfSale, addCents))
}

func (t billingTables) writeRevenue(revenue stream.Table[string, int64]) {
	revenue.To("revenue", avro.Codec[int64](t.registry, `"long"`))
}

func ownerOf(name string, _ account) (string, bool) { return name, true }

func regionOfSale(_ string, s sale) (string, bool) { return s.Region, true }

func addCents(sum int64, s sale, sign int) int64 { return sum + int64(sign)*s.Cents }

func charge(k *stream.Key[string, account, account], e stream.Event[pricedPurchase]) error {
	bought := e.Value.Left
	if bought.Slow && bought.Round == *stuckRound {
		select {} // until the process is killed
	}
	if e.Value.Right == nil {
		return fmt.Errorf("item %s has no price", bought.Item)
	}

	k.State.Customer = k.Key
	k.State.Purchases++
	k.State.Cents += bought.Round * (*e.Value.Right).Value
	k.Emit(k.State)
	return nil
}

func locate(a account, c *customer) (sale, bool) {
	if c == nil {
		return sale{}, false
	}
	return sale{c.Region, a.Cents}, true
}
