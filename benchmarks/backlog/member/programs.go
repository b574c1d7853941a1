//go:build !nototal

package main

import (
	"github.com/kafkafence/persistence/benchmarks/backlog/programs"
	"github.com/kafkafence/persistence/benchmarks/backlog/tablejobs"
	"github.com/kafkafence/persistence/benchmarks/internal/child"
)

func runChild() { child.Main(programs.Child, tablejobs.Child) }
