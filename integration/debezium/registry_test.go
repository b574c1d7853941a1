package debezium_test

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/internal/testing/subprocess"
)

// This file runs Apicurio Registry, which keeps its data in memory.

const registryVersion = "2.3.1.Final"

var listeningOn = regexp.MustCompile(`Listening on: (http://[0-9.:]+)`)

// startRegistry returns the URL of a registry that ends with the test.
func startRegistry(t *testing.T) string {
	dir := t.TempDir()
	jar := fetchRegistry(t, dir)

	urls := make(chan string, 1)
	java := exec.Command("java", slices.Concat(smallJVM,
		[]string{"-Djava.io.tmpdir=" + dir, "-Dquarkus.http.host=127.0.0.1", "-Dquarkus.http.port=0", "-jar", jar})...)
	java.Dir = dir
	java.Env = []string{"PATH=" + os.Getenv("PATH")} // other variables could name somebody's database or brokers
	java.Stdout = subprocess.Lines(func(line string) {
		if match := listeningOn.FindStringSubmatch(line); match != nil {
			urls <- match[1]
		}
	})
	server := subprocess.StartInTest(t, java)

	select {
	case url := <-urls:
		return url
	case <-server.Ended():
	case <-time.After(5 * time.Minute):
	}
	require.FailNow(t, "the registry has not started", server.Stderr())
	return ""
}

// fetchRegistry unpacks the registry in dir, and returns the path of its program.
func fetchRegistry(t *testing.T, dir string) string {
	name := "apicurio-registry-app-" + registryVersion
	for _, command := range [][]string{
		{"mvn", "-q", "-B", "org.apache.maven.plugins:maven-dependency-plugin:3.11.0:copy", "-DoutputDirectory=" + dir,
			"-Dartifact=io.apicurio:apicurio-registry-app:" + registryVersion + ":tar.gz:all"},
		{"tar", "-xzf", filepath.Join(dir, name+"-all.tar.gz"), "-C", dir},
	} {
		out, err := exec.CommandContext(t.Context(), command[0], command[1:]...).CombinedOutput()
		require.NoError(t, err, "fetching the registry:\n%s", out)
	}
	return filepath.Join(dir, name+"-runner.jar")
}
