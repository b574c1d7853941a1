package wire

import "github.com/twmb/franz-go/pkg/kgo"

// HeaderSize is what headers take at least.
func HeaderSize(hs []kgo.RecordHeader) int {
	n := 0
	for i := range hs {
		n += len(hs[i].Key) + len(hs[i].Value) + 2
	}
	return n
}
