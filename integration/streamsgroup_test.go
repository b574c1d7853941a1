package integration

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/integration/kafkatest"
	"github.com/kafkafence/persistence/internal/testing/kit"
	"github.com/kafkafence/persistence/internal/testing/tier"
)

// streamsApplication consumes three records under the Streams rebalance protocol, commits, and leaves its group.
const streamsApplication = `
import java.util.*;
import java.util.concurrent.*;
import org.apache.kafka.common.serialization.Serdes;
import org.apache.kafka.streams.*;
import org.apache.kafka.streams.kstream.Consumed;

public class Old {
    public static void main(String[] args) throws Exception {
        var config = new Properties();
        config.putAll(Map.of("bootstrap.servers", args[0], "application.id", args[1], "state.dir", args[3], "group.protocol", "streams"));
        var left = new CountDownLatch(3);
        var builder = new StreamsBuilder();
        builder.stream(args[2], Consumed.with(Serdes.String(), Serdes.String())).foreach((k, v) -> left.countDown());
        var streams = new KafkaStreams(builder.build(), config);
        streams.start();
        boolean done = left.await(2, TimeUnit.MINUTES);
        streams.close(CloseOptions.groupMembershipOperation(CloseOptions.GroupMembershipOperation.LEAVE_GROUP));
        System.exit(done ? 0 : 1);
    }
}`

// The commands are read from docs/migrate/overview.md and run with Kafka's own tools.
func TestMovingFromAStreamsGroupAsDocumented(t *testing.T) {
	tier.Nightly(t)
	t.Parallel()
	c := kafkatest.Start(t, kafkatest.Version(kafkatest.DefaultVersion))
	w := kit.NewEnv(t, kit.Backend{Brokers: c.Brokers(), TransactionVersion: 2}, 1)
	run, dir := shell(w), t.TempDir()
	jars, err := kafkatest.Jars(w.Ctx, kafkatest.DefaultVersion, t.Logf)
	require.NoError(t, err)
	const quickStart = "-XX:TieredStopAtLevel=1"
	tool := fmt.Sprintf("#!/bin/sh\nexec java %s -cp '%s/*' org.apache.kafka.tools.streams.StreamsGroupCommand \"$@\"\n", quickStart, jars)
	require.NoError(t, os.WriteFile(filepath.Join(dir, "kafka-streams-groups.sh"), []byte(tool), 0o755))
	require.NoError(t, os.WriteFile(filepath.Join(dir, "Old.java"), []byte(streamsApplication), 0o644))

	out, err := exec.CommandContext(w.Ctx, "mvn", "-q", "-B", "dependency:copy", "-Dartifact=org.apache.kafka:kafka-streams:"+kafkatest.DefaultVersion, "-DoutputDirectory="+dir).CombinedOutput()
	require.NoError(t, err, "%s", out)
	w.Produce(0, "a", "b", "c")
	out, err = exec.CommandContext(w.Ctx, "java", quickStart, "-cp", jars+"/*:"+dir+"/*", filepath.Join(dir, "Old.java"), w.Brokers[0], w.Group, w.Input, dir).CombinedOutput()
	require.NoError(t, err, "%s", out)
	w.Produce(0, "unprocessed")
	changelog := w.Copy()
	changelog.Input = w.State
	changelog.Produce(0, "a", "b", "c")

	page, err := os.ReadFile("../docs/migrate/overview.md")
	require.NoError(t, err)
	_, section, _ := strings.Cut(strings.ReplaceAll(string(page), "\\\n", ""), "### Streams groups")
	commands := regexp.MustCompile(`(?m)^    kafka-.*`).FindAllString(section, -1)
	require.Len(t, commands, 3)
	moved := w.Copy()
	moved.Group += "-new"
	fill := strings.NewReplacer("HOST:PORT", w.Brokers[0], "OLD", w.Group, "NEW", moved.Group, "INPUT", w.Input)
	for i, command := range commands {
		out := run(fmt.Sprintf("cd '%s' && PATH=\"$PWD:$PATH\" && %s", dir, fill.Replace(command)))
		if i == 0 {
			require.Contains(t, out, "Empty")
		}
	}
	for _, group := range []*kit.Env{moved, w} {
		m := group.Start(false)
		owner := m.Own()
		require.EqualValues(t, 3, owner.Resume(), group.Group)
		require.Len(t, owner.State, 3)
		require.NoError(t, m.Stop())
	}
}
