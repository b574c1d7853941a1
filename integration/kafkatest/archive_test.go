package kafkatest

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/internal/testing/tier"
)

func TestRecordedClassesAreUsed(t *testing.T) {
	tier.Nightly(t)
	if err := probeJava(t.Context(), wanted{version: DefaultVersion}); err != nil {
		skipOrFail(t, unavailable("java: %w", err))
	}
	java, err := findJava()
	require.NoError(t, err)
	jars, err := Jars(t.Context(), DefaultVersion, t.Logf)
	require.NoError(t, err)
	args := sharedClasses(t.Context(), java, DefaultVersion, t.Logf)
	require.Len(t, args, 1)
	again := func(format string, args ...any) { t.Errorf("again: "+format, args...) }
	require.Equal(t, args, sharedClasses(t.Context(), java, DefaultVersion, again))

	// With -Xshare:on the JVM refuses to run if it cannot use the archive.
	cmd := append([]string{"-Xshare:on"}, args...)
	cmd = append(cmd, "-XX:+UseSerialGC", "-cp", filepath.Join(jars, "*"), "kafka.tools.StorageTool", "random-uuid")
	out, err := exec.Command(java.path, cmd...).CombinedOutput()
	require.NoError(t, err, "%s", out)
}

func TestAFailedRecordingIsLoggedAndNotRetried(t *testing.T) {
	cache, runs := fakeMaven(t, `echo "no route to host"; exit 1`)
	require.NoError(t, os.MkdirAll(cache, 0o755))
	java := &java{path: "java", major: 17}
	var logged string
	logf := func(format string, args ...any) { logged += fmt.Sprintf(format, args...) + "\n" }
	for range 2 {
		require.Empty(t, sharedClasses(t.Context(), java, "9.9.9", logf))
	}
	require.Contains(t, logged, "no route to host")
	require.Equal(t, 1, countRuns(t, runs))
}

func TestAnOldJavaRecordsNothing(t *testing.T) {
	require.Empty(t, sharedClasses(t.Context(), &java{path: "java", major: 11}, DefaultVersion, t.Logf))
}
