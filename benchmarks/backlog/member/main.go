// Member is the contestant's process of package backlog without the harness, for builds with another revision of the library.
package main

import "log"

func main() {
	runChild()
	log.Fatal("only the benchmarks start this program; run them with -against")
}
