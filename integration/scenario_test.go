// Package integration runs what needs a real Apache Kafka.
package integration

import (
	"fmt"
	"testing"

	"go.uber.org/goleak"

	"github.com/kafkafence/persistence/integration/kafkatest"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/scenario"
)

func TestMain(m *testing.M) {
	childMain()
	goleak.VerifyTestMain(kafkatest.Main(m))
}

// The suite that in-process clusters pass, on real ones. Those of the older transaction protocol
// share the stories with them.
func TestScenarios(t *testing.T) {
	for version, stories := range map[int][]scenario.Scenario{0: scenario.Half(1), 2: scenario.All()} {
		t.Run(fmt.Sprintf("TransactionVersion%d", version), func(t *testing.T) {
			t.Parallel()
			c := kafkatest.Shared(t, kafkatest.TransactionVersion(version))
			scenario.Run(t, kit.Backend{Brokers: c.Brokers(), TransactionVersion: version, Cleaner: c.Backend() != "brokers",
				BothProtocols: version > 0}, stories) // which came with Kafka 4.0, too
		})
	}
}
