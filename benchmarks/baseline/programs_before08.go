//go:build before08 && !nototal

package main

import (
	"github.com/kafkafence/persistence/benchmarks/backlog/programs"
	"github.com/kafkafence/persistence/benchmarks/backlog/tablejobs"
	"github.com/kafkafence/persistence/benchmarks/internal/child"
)

// runChild leaves out the programs whose packages need release 0.8.
func runChild() { child.Main(programs.Child, tablejobs.Child) }
