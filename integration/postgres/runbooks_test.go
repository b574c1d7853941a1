package postgres_test

import (
	"bytes"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/postgres"
)

// These tests follow docs/operate/postgres.md and docs/migrate/overview.md step by step, so change them together.

// runTool runs one of the server's own programs on the database, and returns its output.
func (f *fixture) runTool(name string, input []byte, args ...string) []byte {
	f.Helper()
	tool := filepath.Join(queryOne[string](f, `SELECT setting FROM pg_config WHERE name = 'BINDIR'`), name)
	if _, err := os.Stat(tool); err != nil {
		f.Skipf("the server's %s is not on this machine: %v", name, err)
	}

	var stderr strings.Builder
	cmd := exec.Command(tool, append(args, "--dbname", f.url)...)
	cmd.Stdin, cmd.Stderr = bytes.NewReader(input), &stderr
	output, err := cmd.Output()
	require.NoError(f, err, stderr.String())
	return output
}

func TestTheRunbookRestoresALogicalBackup(t *testing.T) {
	relayTest(t, func(t *testing.T, f *fixture) {
		sinks := f.withOtherGroup(1)
		sink := sinks.newMember().runEmittingSink()
		sinks.Produce(0, "a")
		sinks.awaitSinkAtEnd()
		backup := f.runTool("pg_dump", nil, "--format", "custom")

		relay := f.runRelay()
		sinks.Produce(0, "b")
		sinks.awaitSinkAtEnd()
		relay.awaitRelayed("a.0", "a.1", "b.0", "b.1")

		require.NoError(t, sink.stop())
		require.NoError(t, relay.stop())
		f.runTool("pg_restore", backup, "--clean")
		require.Equal(t, 2, f.outboxWaiting(), "the restored rows have been published")

		relay = f.runRelay()
		sinks.newMember().runEmittingSink()
		sinks.Produce(0, "c")
		sinks.awaitSinkAtEnd()
		relay.awaitRelayed("a.0", "a.1", "b.0", "b.1", "c.0", "c.1")
	})
}

func TestTheRunbookEndsAHold(t *testing.T) {
	relayTest(t, func(t *testing.T, f *fixture) {
		relay := f.runRelay()
		relay.awaitReady()
		restore := f.backUpLibraryTables()
		f.enqueueValues("lost")
		relay.awaitRelayed("lost")
		restore()
		f.followRelayAdvice(relay.awaitRelayHold())
		relay.awaitReady()

		header := f.Read(relayOutput, 0)[0].Headers[0]
		require.Equal(t, "outbox.id", header.Key)
		require.Equal(t, string(header.Value), queryOne[string](f, `SELECT id::text FROM persistence.outbox WHERE error = 'lost'`))

		f.exec(`DELETE FROM persistence.outbox WHERE error = 'lost'`)
		require.NoError(t, relay.stop())
		f.enqueueValues("new")
		f.runRelay().awaitRelayed("lost", "new")
	})
}

func TestTheManualsGrantsSuffice(t *testing.T) {
	page, err := os.ReadFile("../../docs/operate/postgres.md")
	require.NoError(t, err)
	grants := regexp.MustCompile(`(?m)^GRANT (.*) TO (.*);`).FindAllStringSubmatch(string(page), -1)

	relayTest(t, func(t *testing.T, f *fixture) {
		loginAs := func(documented string) func(*pgxpool.Config) {
			role, login := f.newSchemaRole()
			for _, grant := range grants {
				if strings.Contains(grant[2], documented) {
					f.exec(`GRANT ` + grant[1] + ` TO ` + role)
				}
			}
			return login
		}

		app := newPool(t, f.url, loginAs("app"))
		require.NoError(t, pgx.BeginFunc(f.Ctx, app, func(tx pgx.Tx) error { return postgres.Enqueue(f.Ctx, tx, relayRecords("app")...) }))

		sinks := f.withOtherGroup(1)
		sinks.newMember(loginAs("sink")).runEmittingSink()
		sinks.Produce(0, "a")
		sinks.awaitSinkAtEnd()
		f.newMember(loginAs("relay")).runRelay(postgres.Relay{}).awaitRelayed("app", "a.0", "a.1")
	})
}

func TestASinkReplacesAConsumerInItsGroup(t *testing.T) {
	inVirtualTime(t, 2, func(t *testing.T, f *fixture) {
		for partition := range f.Partitions {
			f.Produce(partition, "old", "new")
			f.SetOffset(partition, 1)
		}

		for range f.Partitions {
			f.followSinkAdvice(f.startSink().wait())
		}
		f.startSink().awaitApplied("new", "new")
	})
}
