package flow_test

import (
	"encoding/json"
	"fmt"

	"github.com/kafkafence/persistence/flow"
)

// This example migrates amounts from euros to cents. The first release reads both versions and
// writes euros whenever the amount is whole. The second release uses the new codec directly.
func ExampleWriteOlder() {
	type inEuros struct{ Euros int }
	type account struct{ Cents int }

	codec := flow.JSON[account](2, func(old []byte) ([]byte, error) {
		var a inEuros
		err := json.Unmarshal(old, &a)
		return fmt.Appendf(nil, `{"Cents":%d}`, 100*a.Euros), err
	})
	first := flow.WriteOlder(codec, func(a account) ([]byte, error) {
		if a.Cents%100 != 0 {
			return nil, fmt.Errorf("version 1 has no cents")
		}
		return json.Marshal(inEuros{a.Cents / 100})
	})

	state, _ := first.Encode(account{Cents: 500})
	fmt.Printf("version %d: %s\n", first.Version(), state)
	read, _ := codec.Decode(state, 1)
	state, _ = codec.Encode(read)
	fmt.Printf("version %d: %s\n", codec.Version(), state)
	// Output:
	// version 1: {"Euros":5}
	// version 2: {"Cents":500}
}
