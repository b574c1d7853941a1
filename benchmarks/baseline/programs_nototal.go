//go:build nototal

package main

import (
	"github.com/kafkafence/persistence/benchmarks/backlog/programs"
	"github.com/kafkafence/persistence/benchmarks/internal/child"
)

// runChild leaves out the jobs with tables, which do not compile with a revision that has no stream.Total.
func runChild() { child.Main(programs.Child) }
