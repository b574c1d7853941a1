// Package integration has the tests that need a real Apache Kafka.
package integration

import (
	"os"
	"slices"
	"testing"

	"github.com/stretchr/testify/require"
	"go.uber.org/goleak"

	"github.com/kafkafence/persistence/integration/kafkatest"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/scenario"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

func TestMain(m *testing.M) {
	childMain(childEnv, child)
	childMain(bankEnv, runBank)
	childMain(salesEnv, runSales)
	childMain(sequentialEnv, runSequentialMember)
	childMain(quotaEnv, runQuota)
	goleak.VerifyTestMain(kafkatest.Main(m), goleak.Cleanup(func(exitCode int) {
		os.RemoveAll(fencectlDir)
		os.Exit(exitCode)
	}))
}

func TestScenarios(t *testing.T) {
	tier.Long(t)
	runScenarios(t, 2, scenario.All())
}

// Package blackbox runs the other half.
func TestScenariosWithTransactionVersion0(t *testing.T) {
	tier.Nightly(t)
	runScenarios(t, 0, scenario.Half(1))
}

func TestScenariosInContainers(t *testing.T) {
	tier.Long(t)
	tier.Docker(t)
	if os.Getenv("KAFKATEST_BACKEND") != "docker" {
		t.Skip("needs KAFKATEST_BACKEND=docker; make docker sets it")
	}

	scenarios := slices.DeleteFunc(scenario.All(), func(s scenario.Scenario) bool { return !s.Docker })
	require.NotEmpty(t, scenarios)
	runScenarios(t, 2, scenarios)
}

// runScenarios runs scenarios on the shared cluster of a transaction.version.
func runScenarios(t *testing.T, version int, scenarios []scenario.Scenario) {
	c := kafkatest.Shared(t, kafkatest.TransactionVersion(version))
	scenario.Run(t, kit.Backend{Brokers: c.Brokers(), TransactionVersion: version, Cleaner: c.Backend() != "brokers",
		BothProtocols: version > 0}, scenarios) // KIP-848 and transaction.version both need Kafka 4.0
}
