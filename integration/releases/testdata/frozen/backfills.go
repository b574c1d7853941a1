package main

import (
	"context"

	"github.com/kafkafence/persistence/stream"
)

// This file has later versions of the program "billing". It is written against release 37f26ca9.

func init() {
	programs["billing-with-revision"] = func(ctx context.Context) error { return serveBilling(ctx, addRevenueWithRevision) }
	programs["billing-with-field"] = func(ctx context.Context) error { return serveBilling(ctx, addRevenueWithField) }
}

type taxedSale struct {
	Region string
	Cents  int64
	Tax    int64
}

func taxOf(cents int64) int64 { return cents / 10 }

// addRevenueWithRevision adds the tax in the Regroup, and leaves the join as it is.
func addRevenueWithRevision(t billingTables) {
	add := func(sum int64, s sale, sign int) int64 { return sum + int64(sign)*(s.Cents+taxOf(s.Cents)) }

	sales := stream.JoinTables("sales", t.balances, t.customers, ownerOf, locate)
	revenue := stream.Regroup("revenue", sales, regionOfSale, add, stream.Revision(1))

	t.writeRevenue(revenue)
	addConsumers(sales, regionOfSale, revenue)
}

// addRevenueWithField gives the join's results a field for the tax, which the Regroup adds.
func addRevenueWithField(t billingTables) {
	locateAndTax := func(a account, c *customer) (taxedSale, bool) {
		s, ok := locate(a, c)
		return taxedSale{s.Region, s.Cents, taxOf(s.Cents)}, ok
	}
	regionOf := func(_ string, s taxedSale) (string, bool) { return s.Region, true }
	add := func(sum int64, s taxedSale, sign int) int64 { return sum + int64(sign)*(s.Cents+s.Tax) }

	sales := stream.JoinTables("sales", t.balances, t.customers, ownerOf, locateAndTax)
	revenue := stream.Regroup("revenue", sales, regionOf, add, stream.Revision(1))

	t.writeRevenue(revenue)
	addConsumers(sales, regionOf, revenue)
}

// addConsumers gives both tables a new output, and the join a new step that counts each region's customers.
func addConsumers[S any](sales stream.Table[string, S], regionOf func(string, S) (string, bool), revenue stream.Table[string, int64]) {
	sales.ToTopic("sales")
	revenue.ToTopic("revenue-json")

	count := func(n int64, _ S, sign int) int64 { return n + int64(sign) }
	stream.Regroup("headcounts", sales, regionOf, count).ToTopic("headcounts")
}
