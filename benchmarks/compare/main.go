// Compare checks that two runs of the headline suite agree within a fifth on each throughput ratio.
//
//	go run ./compare FIRST.jsonl SECOND.jsonl
//
// It also prints the ratios of CPU time per event. It exits with status 1 if a throughput ratio differs by more, is
// missing from one run, or if a step has failed.
package main

import (
	"errors"
	"fmt"
	"io"
	"log"
	"os"
	"slices"
	"strings"
	"text/tabwriter"

	"github.com/kafkafence/persistence/benchmarks/internal/result"
)

// tolerance is how far the higher ratio may exceed the lower one.
const tolerance = 0.2

func main() {
	log.SetFlags(0)
	if len(os.Args) != 3 {
		log.Fatal("usage: go run ./compare FIRST.jsonl SECOND.jsonl")
	}
	first, firstErr := result.Load(os.Args[1])
	second, err := result.Load(os.Args[2])
	if err = errors.Join(firstErr, err); err == nil {
		err = compare(os.Stdout, first, second)
	}
	if err != nil {
		log.Fatal(err)
	}
}

// figure identifies a comparison within a run.
type figure struct{ step, name, peer string }

// in returns the figure with a suffix to its name, or the zero Compared.
func (f figure) in(run *result.File, suffix string) result.Compared {
	for _, c := range run.Find(f.step).Compared {
		if c.Case == f.name+suffix && c.Peer == f.peer {
			return c
		}
	}
	return result.Compared{}
}

func compare(out io.Writer, first, second *result.File) error {
	var figures []figure
	var bad []string
	for _, o := range slices.Concat(first.Outcomes, second.Outcomes) {
		if o.Error != "" {
			bad = append(bad, o.ID())
		}
		for _, c := range o.Compared {
			if f := (figure{o.ID(), c.Case, c.Peer}); c.OurRuns != nil && !slices.Contains(figures, f) {
				figures = append(figures, f)
			}
		}
	}
	if figures == nil {
		return errors.New("the files have no throughput ratios")
	}
	table := tabwriter.NewWriter(out, 0, 0, 2, ' ', 0)
	fmt.Fprintln(table, "STEP\tPEER\tFIRST\tSECOND\tDIFFERENCE\tCPU, FIRST\tCPU, SECOND")
	for _, f := range figures {
		a, b := f.in(first, ""), f.in(second, "")
		difference := max(a.Ratio, b.Ratio)/min(a.Ratio, b.Ratio) - 1 // infinite if one is missing
		if difference > tolerance {
			bad = append(bad, f.step)
		}
		fmt.Fprintf(table, "%s\t%s\t%s\t%s\t%.0f%%\t%s\t%s\n", f.step, f.peer, ratio(a), ratio(b), 100*difference, ratio(f.in(first, "-cpu")), ratio(f.in(second, "-cpu")))
	}
	if err := table.Flush(); err != nil || bad == nil {
		return err
	}
	slices.Sort(bad)
	return fmt.Errorf("these steps differ by more than %.0f%% or lack results: %s", 100*tolerance, strings.Join(slices.Compact(bad), ","))
}

func ratio(c result.Compared) string {
	if c.Rounds == 0 {
		return "missing"
	}
	return fmt.Sprintf("%s (%s–%s)", result.Number(c.Ratio), result.Number(c.Min), result.Number(c.Max))
}
