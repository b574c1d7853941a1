//go:build !before08 && !nototal

package main

import (
	"github.com/kafkafence/persistence/benchmarks/backlog/programs"
	"github.com/kafkafence/persistence/benchmarks/backlog/tablejobs"
	"github.com/kafkafence/persistence/benchmarks/internal/child"
	"github.com/kafkafence/persistence/benchmarks/localstate"
	"github.com/kafkafence/persistence/benchmarks/postgres"
)

func runChild() { child.Main(programs.Child, tablejobs.Child, localstate.Member, postgres.Child) }
