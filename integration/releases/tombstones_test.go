package releases

import (
	"os"

	"github.com/stretchr/testify/require"

	"github.com/kafkafence/persistence/pebblestore"
)

// testStoreWithoutTombstones opens a store of layout version 2, which is one that has dropped a tombstone.
func testStoreWithoutTombstones(d *deployment, old, current string) {
	disk := d.TempDir()
	d.dropTombstones(old, disk)

	require.False(d, d.restoresDuring(func() { d.serveAlone(current, disk) }), "the copies are kept")
	d.serveAlone(old, disk)
}

func (d *deployment) dropTombstones(binary, disk string) {
	d.Helper()
	d.serveAlone(binary, "") // deletes a key, whose tombstone the restore to the disk drops at once
	d.serveAlone(binary, disk)
	require.Equal(d, "2", d.layoutVersion(disk))
}

// layoutVersion opens a copy of a store, because opening may change the files.
func (d *deployment) layoutVersion(disk string) string {
	d.Helper()
	dir := d.TempDir()
	require.NoError(d, os.CopyFS(dir, os.DirFS(disk)))
	db, err := pebblestore.New(dir, 1<<20).Open(d.Ctx)
	require.NoError(d, err)
	defer func() { require.NoError(d, db.Close()) }()
	version, _, err := db.Get([]byte("v"))
	require.NoError(d, err)
	return string(version)
}
