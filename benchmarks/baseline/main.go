// Baseline runs only the contestants' processes, for builds with another revision of the library.
package main

import "log"

func main() {
	runChild()
	log.Fatal("only the benchmarks start this program; run them with -against")
}
