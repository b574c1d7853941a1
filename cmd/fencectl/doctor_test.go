package main

import (
	"os/exec"
	"regexp"
	"testing"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kfake"

	"github.com/kafkafence/persistence/cmd/fencectl/internal/connection"
)

func TestDoctorsCommandsRunAsPrinted(t *testing.T) {
	b := newFixture(t, kfake.EnableSASL(), kfake.Superuser("PLAIN", "admin", "secret"))
	t.Setenv(connection.PasswordEnv, "secret")
	require.NoError(t, b.cluster.CreateTopic("deletes", 2, map[string]string{"cleanup.policy": "delete"}))
	text, _ := b.call(exitProblem, "doctor", "--group", "g", "--input", "orders", "--snapshots", "deletes", "--prefix", "p", "--sasl", "plain", "--sasl-user", "admin")
	commands := regexp.MustCompile(`kafka-configs\.sh .*`).FindAllString(text, -1)
	require.NotEmpty(t, commands)
	for _, command := range commands {
		words, err := exec.Command("sh", "-c", "printf '%s|' "+command).CombinedOutput()
		require.NoError(t, err, "%s", words)
		require.Regexp(t, `\|--add-config\|[a-z.]+=\w+\|$`, string(words))
	}
}
