package releases

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"

	"github.com/stretchr/testify/require"
)

// This file writes and continues the archives of a sink, its outbox and a relay.

// sessionSettings matches the lines of a dump that only psql, or only some versions of PostgreSQL, understand.
var sessionSettings = regexp.MustCompile(`(?m)^(\\|SET |SELECT pg_catalog\.set_config).*\n`)

func writeOutbox(d *storedDeployment, old writer) {
	db := newDatabase(d.deployment)
	db.leaveUnpublishedRows(old.member)
	require.Equal(d, 1, db.queryInt(`SELECT version FROM persistence.schema_version`))

	dump, err := exec.CommandContext(d.Ctx, "pg_dump", "--inserts", "--no-owner", "--no-privileges", db.url).Output()
	require.NoError(d, err)
	require.NoError(d, os.WriteFile(filepath.Join(d.dir, databaseFile), sessionSettings.ReplaceAll(dump, nil), 0o600))
}

func continueOutbox(d *storedDeployment, current version) {
	dump, err := os.ReadFile(filepath.Join(d.dir, databaseFile))
	require.NoError(d, err)

	db := attachDatabase(d.deployment)
	db.exec(string(dump))
	db.publishInheritedRows(current.member)
}
