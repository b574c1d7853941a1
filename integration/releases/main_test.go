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
