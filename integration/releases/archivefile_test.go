package releases

import (
	"archive/tar"
	"bytes"
	"compress/gzip"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/stretchr/testify/require"
	"github.com/twmb/franz-go/pkg/kfake"
	"github.com/twmb/franz-go/pkg/kmsg"

	"github.com/kafkafence/persistence/internal/testing/fakekafka"
	"github.com/kafkafence/persistence/internal/testing/kit"
)

// This file saves a stopped deployment in a file, and opens that file as a new deployment.

// The parts of an archive.
const (
	manifestFile = "manifest.json"
	clusterDir   = "cluster"      // the kfake.DataDir: topics, offsets and transactions
	diskDir      = "disk"         // local stores, if any
	databaseFile = "database.sql" // a dump of PostgreSQL, if any
)

// manifest has a deployment's names, and the point that its model has reached.
type manifest struct {
	Input, State, Group string
	Rounds              int
	Redriven            int            `json:",omitempty"`
	Guests              []string       `json:",omitempty"`
	Outputs             []string       `json:",omitempty"`
	Sums                map[string]int `json:",omitempty"`
}

// storedDeployment is a deployment that keeps all its data in a directory.
type storedDeployment struct {
	*deployment
	dir string
}

func (d *storedDeployment) disk() string { return filepath.Join(d.dir, diskDir) }

// startClusterIn starts a cluster with the data in dir. The cluster applies no retention and expires no offsets in its first ten
// minutes, so the data may have any age.
func startClusterIn(t *testing.T, dir string) *kfake.Cluster {
	cluster, err := fakekafka.New(kfake.NumBrokers(1), kfake.DataDir(filepath.Join(dir, clusterDir)))
	require.NoError(t, err)
	t.Cleanup(cluster.Close)
	return cluster
}

func newStoredDeployment(t *testing.T, program string) *storedDeployment {
	dir := t.TempDir()
	cluster := startClusterIn(t, dir)
	keepRecordsForever(cluster)

	d := newDeploymentOn(t, cluster.ListenAddrs(), program)
	d.cluster = cluster
	return &storedDeployment{d, dir}
}

// keepRecordsForever gives each new topic a retention that outlasts the archive. The library would otherwise discard the
// local stores, and distrust the tombstones, once the archive is a day old.
func keepRecordsForever(cluster *kfake.Cluster) {
	const century = 100 * 365 * 24 * time.Hour
	forever := []kmsg.CreateTopicsRequestTopicConfig{
		{Name: "retention.ms", Value: new("-1")},
		{Name: "delete.retention.ms", Value: new(fmt.Sprint(century.Milliseconds()))},
	}

	cluster.ControlKey(int16(kmsg.CreateTopics), func(r kmsg.Request) (kmsg.Response, error, bool) {
		topics := r.(*kmsg.CreateTopicsRequest).Topics
		for i := range topics {
			topics[i].Configs = slices.Concat(topics[i].Configs, forever) // the last value of a setting counts
		}
		return nil, nil, false
	})
}

// save closes the cluster, and writes the archive.
func (d *storedDeployment) save(file string) {
	d.Helper()
	require.Empty(d, d.members, "all members have stopped")
	d.awaitEmptyGroups()
	d.cluster.Close()

	text, err := json.MarshalIndent(manifest{d.Input, d.State, d.Group, d.rounds, d.redriven, d.guests, d.outputs, d.wantedSums}, "", "\t")
	require.NoError(d, err)
	require.NoError(d, os.WriteFile(filepath.Join(d.dir, manifestFile), text, 0o600))

	var packed bytes.Buffer
	compressor, err := gzip.NewWriterLevel(&packed, gzip.BestCompression)
	require.NoError(d, err)
	files := tar.NewWriter(compressor)
	require.NoError(d, errors.Join(files.AddFS(os.DirFS(d.dir)), files.Close(), compressor.Close()))

	require.NoError(d, os.MkdirAll(filepath.Dir(file), 0o755))
	require.NoError(d, os.WriteFile(file, packed.Bytes(), 0o644))
}

// openArchive starts a cluster with a copy of an archive's data.
func openArchive(t *testing.T, file, program string) *storedDeployment {
	dir := t.TempDir()
	require.NoError(t, unpack(file, dir))
	text, err := os.ReadFile(filepath.Join(dir, manifestFile))
	require.NoError(t, err)
	m := manifest{Sums: map[string]int{}}
	require.NoError(t, json.Unmarshal(text, &m))

	cluster := startClusterIn(t, dir)
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Minute)
	t.Cleanup(cancel)
	env := &kit.Env{TB: t, Brokers: cluster.ListenAddrs(), TransactionVersion: 2, Ctx: ctx,
		Input: m.Input, State: m.State, Group: m.Group, Prefix: m.Group, Partitions: partitions}
	env.Admin = env.NewAdmin()
	require.True(t, env.Exists(m.Input), "kfake has loaded the topics; if its format has changed, run make archives")

	d := &deployment{Env: env, cluster: cluster, program: program,
		rounds: m.Rounds, redriven: m.Redriven, guests: m.Guests, outputs: m.Outputs, wantedSums: m.Sums}
	d.startRegistry()
	return &storedDeployment{d, dir}
}

func unpack(file, dir string) error {
	packed, err := os.ReadFile(file)
	if err != nil {
		return err
	}
	plain, err := gzip.NewReader(bytes.NewReader(packed))
	if err != nil {
		return err
	}

	files := tar.NewReader(plain)
	for {
		header, err := files.Next()
		if errors.Is(err, io.EOF) {
			return nil
		} else if err != nil {
			return err
		}
		if err := unpackEntry(filepath.Join(dir, header.Name), header, files); err != nil {
			return err
		}
	}
}

func unpackEntry(path string, header *tar.Header, content io.Reader) error {
	if header.Typeflag == tar.TypeDir {
		return os.MkdirAll(path, 0o700)
	}
	data, err := io.ReadAll(content)
	if err != nil {
		return err
	}
	return os.WriteFile(path, data, 0o600)
}
