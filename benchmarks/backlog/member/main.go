// Member is the contestant's process of package backlog without the harness, for builds with another revision of the library.
package main

import (
	"log"

	"github.com/kafkafence/persistence/benchmarks/backlog/programs"
	"github.com/kafkafence/persistence/benchmarks/internal/child"
)

func main() {
	child.Main(programs.Child)
	log.Fatal("only the benchmarks start this program; run them with -against")
}
