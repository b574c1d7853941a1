package main

import (
	"errors"
	"maps"
	"slices"
	"strings"

	"github.com/kafkafence/persistence/internal/placement"
)

var partitioners = func() map[string]func(key []byte, n int) int32 {
	all := make(map[string]func([]byte, int) int32)
	for _, p := range placement.Known {
		all[p.Flag] = func(key []byte, n int) int32 { return int32(p.Place(key, n)) }
	}
	return all
}()

const cameFrom = "original"

func setPartitioner(s *settings, value string) error {
	if partitioners[value] == nil && value != cameFrom {
		return errors.New("must be one of " + strings.Join(slices.Sorted(maps.Keys(partitioners)), ", ") + "; redrive also accepts " + cameFrom)
	}
	s.repartition.partitioner = value
	return nil
}
