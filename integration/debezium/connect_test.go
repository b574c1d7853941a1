package debezium_test

import (
	"fmt"
	"net/url"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/integration/kafkatest"
	"github.com/kafkafence/persistence/internal/testing/subprocess"
)

// This file runs Debezium in a standalone worker of Kafka Connect.

var (
	postgresConnector = kafkatest.Artifact{Group: "io.debezium", Name: "debezium-connector-postgres", Version: "3.7.1.Final"}
	avroConverter     = kafkatest.Artifact{Group: "io.apicurio", Name: "apicurio-registry-utils-converter", Version: "2.6.13.Final"}
)

const workerSettings = `bootstrap.servers=%s
plugin.path=%s
plugin.discovery=%s
offset.storage.file.filename=%s
listeners=http://127.0.0.1:0
key.converter=org.apache.kafka.connect.json.JsonConverter
value.converter=org.apache.kafka.connect.json.JsonConverter
`

// smallJVM has the options for a JVM that starts quickly and shares its machine.
var smallJVM = []string{"-Xmx768m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1"}

// requireTools skips the test without Java and Maven, unless the environment requires the tests on Kafka.
func requireTools(t *testing.T) {
	for _, program := range []string{"java", "mvn"} {
		_, err := exec.LookPath(program)
		if err != nil && os.Getenv("REQUIRE_KAFKA") != "1" {
			t.Skipf("Debezium was NOT tested: install Java 25 and Maven (set REQUIRE_KAFKA=1 to fail instead): %v", err)
		}
		require.NoError(t, err)
	}
}

// startConnect starts a connector for each topic prefix, with those changes to the settings of the guide. Of two lines for one
// setting, the later wins. The worker ends with the test.
func startConnect(t *testing.T, brokers []string, database string, connectors map[string]string, converters ...kafkatest.Artifact) *subprocess.Process {
	dir := t.TempDir()
	jars, err := kafkatest.Jars(t.Context(), kafkatest.DefaultVersion, t.Logf) // they include Kafka Connect
	require.NoError(t, err)

	plugins := filepath.Join(dir, "plugins")
	fetchPlugin(t, postgresConnector, plugins)
	discovery := "service_load"
	for _, converter := range converters {
		fetchPlugin(t, converter, plugins)
		discovery = "only_scan" // it is slower, but Apicurio's converter has no manifest
	}

	settings := fmt.Sprintf(workerSettings, strings.Join(brokers, ","), plugins, discovery, filepath.Join(dir, "offsets"))
	args := slices.Concat(smallJVM, []string{"-Dorg.slf4j.simpleLogger.defaultLogLevel=error", "-cp", filepath.Join(jars, "*"),
		"org.apache.kafka.connect.cli.ConnectStandalone", writeFile(t, "worker.properties", settings)})
	for prefix, changes := range connectors {
		settings := guideBlock(t, "The connector", "properties") + connection(t, prefix, database) + changes
		args = append(args, writeFile(t, prefix+".properties", settings))
	}

	worker := subprocess.StartInTest(t, exec.Command("java", args...))
	t.Cleanup(func() {
		if t.Failed() {
			t.Logf("Kafka Connect has logged:\n%s", worker.Stderr())
		}
	})
	return worker
}

// fetchPlugin copies a plugin and its dependencies, except for those of Kafka, to a folder of their own in dir.
func fetchPlugin(t *testing.T, plugin kafkatest.Artifact, dir string) {
	plugin.Fetch(t, filepath.Join(dir, plugin.Name), "org.apache.kafka")
}

// writeFile returns the path of a new temporary file.
func writeFile(t *testing.T, name, text string) string {
	path := filepath.Join(t.TempDir(), name)
	require.NoError(t, os.WriteFile(path, []byte(text), 0o644))
	return path
}

// guideBlock returns the first code block in a language that follows a heading of the guide.
func guideBlock(t *testing.T, heading, language string) string {
	page, err := os.ReadFile("../../docs/jobs/change-data-capture.md")
	require.NoError(t, err)
	block := regexp.MustCompile("(?s)# " + heading + "\n.*?```" + language + "\n(.*?)```").FindSubmatch(page)
	require.NotNil(t, block, "the guide has no block of %s under %q", language, heading)
	return string(block[1])
}

func guideTables(t *testing.T) string { return guideBlock(t, "Change data capture", "sql") }

// connection returns the settings that name a connector and its database.
func connection(t *testing.T, prefix, database string) string {
	u, err := url.Parse(database)
	require.NoError(t, err)
	return fmt.Sprintf("name=%[1]s\ntopic.prefix=%[1]s\nslot.name=%[1]s\npublication.name=%[1]s\n"+
		"database.hostname=%s\ndatabase.port=%s\ndatabase.user=%s\ndatabase.dbname=%s\n",
		prefix, u.Hostname(), u.Port(), u.User.Username(), strings.TrimPrefix(u.Path, "/"))
}
