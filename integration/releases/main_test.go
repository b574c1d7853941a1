// Package releases tests the current code against earlier releases, with the programs in testdata and a model of each.
//
// The data of every release must open. TestArchivesContinue checks that with the files in testdata/archives, and builds no release.
// TestWriteArchives is the recipe of those files; see make archives.
//
// Only the previous release may share a group with the current code, or follow it in a rollback. The other tests build that release
// from the git history, and run it against an in-process cluster and a real PostgreSQL. Some rolling deploys of jobs and the tests
// with hot keys use a real Kafka. With -real-kafka, all tests of jobs, of atomic calls and of the timer clock do.
package releases

import (
	"log"
	"os"
	"testing"

	"github.com/kafkafence/persistence/integration/pgtest"
)

// sharedDir holds files that outlast a single test.
var sharedDir string

func TestMain(m *testing.M) {
	var err error
	if sharedDir, err = os.MkdirTemp("", "releases"); err != nil {
		log.Fatal(err)
	}
	code := pgtest.Main(m)
	if err := os.RemoveAll(sharedDir); err != nil {
		log.Fatal(err)
	}
	os.Exit(code)
}
