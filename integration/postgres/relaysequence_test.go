package postgres_test

import (
	"strings"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/postgres"
)

func TestRelayReportsASequenceThatBreaksTheOrder(t *testing.T) {
	for _, setting := range []string{"CACHE 20", "INCREMENT -1"} {
		t.Run(setting, func(t *testing.T) {
			relayTest(t, func(t *testing.T, f *fixture) {
				const alter = `ALTER SEQUENCE persistence.outbox_seq_seq `
				f.exec(alter + setting + ` RESTART 1000`)
				f.enqueueValues("a")
				m := f.runRelay()
				reports := func() int { return strings.Count(m.log.String(), "out of order") }
				m.awaitRelayed("a")
				require.Equal(t, 1, reports(), "with the first row")

				f.enqueueValues("b")
				m.awaitRelayed("a", "b")
				require.Equal(t, 1, reports(), "not with each batch")

				f.exec(alter + `CACHE 1 INCREMENT 1`)
				time.Sleep(time.Minute) // virtual time, after which a report would be repeated
				f.enqueueValues("c")
				m.awaitRelayed("a", "b", "c")
				require.Equal(t, 1, reports(), "not after the correction")

				f.exec(alter + setting)
				f.enqueueValues("d")
				m.awaitRelayed("a", "b", "c", "d")
				require.Equal(t, 2, reports(), "after a change while the relay runs")
			})
		})
	}
}

func TestRelayWorksWithoutAccessToSequences(t *testing.T) {
	relayTest(t, func(t *testing.T, f *fixture) {
		role, asRole := f.newSchemaRole()
		f.exec(`GRANT USAGE ON SCHEMA persistence TO ` + role + `; GRANT ALL ON ALL TABLES IN SCHEMA persistence TO ` + role)
		f.exec(`REVOKE SELECT ON pg_sequence FROM PUBLIC`)
		defer f.exec(`GRANT SELECT ON pg_sequence TO PUBLIC`)

		f.enqueueValues("a")
		m := f.newMember(asRole).runRelay(postgres.Relay{})
		m.awaitRelayed("a")
		require.Contains(t, m.log.String(), "let its role read pg_sequence")
	})
}
