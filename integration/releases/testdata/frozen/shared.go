package main

import (
	"flag"

	"github.com/kafkafence/persistence"
)

// This file is written against release eb5b0df.

var shares = flag.Bool("share", false, "share every transaction")

func init() { moduleOptions = append(moduleOptions, sharingOptions) }

func sharingOptions() []persistence.Option {
	if !*shares {
		return nil
	}
	return []persistence.Option{persistence.SharedTransactions(persistence.ShareAlways)}
}
