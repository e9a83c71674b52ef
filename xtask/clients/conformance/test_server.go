// Package testserver gives the storage tests of Kubernetes a kvd instead of an embedded etcd.
//
// `cargo xtask test conformance` puts this file in the place of Kubernetes' package of the same name.
package testserver

import (
	"bytes"
	"encoding/json"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"
	"time"

	etcd "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/kubernetes"
	"go.etcd.io/etcd/server/v3/embed"
	"go.uber.org/zap"
	recorders "k8s.io/apiserver/pkg/storage/testing"
)

const startLimit = time.Minute

// NewTestConfig returns the default settings. The tests change only the interval of progress reports.
func NewTestConfig(testing.TB) *embed.Config {
	return &embed.Config{}
}

// RunEtcd starts the program in the variable KVD until the end of the test, and connects to it.
func RunEtcd(t testing.TB, settings *embed.Config) *kubernetes.Client {
	folder := t.TempDir()
	words := []string{"etcd", "--data-dir", filepath.Join(folder, "data")}
	for _, flag := range []string{"listen-client", "advertise-client", "listen-peer", "initial-advertise-peer"} {
		words = append(words, "--"+flag+"-urls=http://127.0.0.1:0")
	}
	if settings != nil {
		interval := settings.ExperimentalWatchProgressNotifyInterval
		words = append(words, "--watch-progress-notify-interval", interval.String())
	}
	log, err := os.Create(filepath.Join(folder, "log"))
	require(t, err)
	defer log.Close()
	node := exec.Command(os.Getenv("KVD"), words...)
	node.Stderr = log
	require(t, node.Start())
	t.Cleanup(func() {
		node.Process.Kill()
		node.Wait()
	})

	connection, err := kubernetes.New(etcd.Config{Endpoints: []string{awaitAddress(t, log.Name())}, Logger: zap.NewNop()})
	require(t, err)
	t.Cleanup(func() { connection.Close() })
	// The tests count their calls with these wrappers.
	connection.KV = recorders.NewKVRecorder(connection.KV)
	connection.Kubernetes = recorders.NewKubernetesRecorder(connection.Kubernetes)
	return connection
}

// awaitAddress returns the address for clients, which the node logs when it is ready.
func awaitAddress(t testing.TB, log string) string {
	for end := time.Now().Add(startLimit); ; time.Sleep(10 * time.Millisecond) {
		text, err := os.ReadFile(log)
		require(t, err)
		for line := range bytes.Lines(text) {
			var event struct{ Msg, Address string }
			if json.Unmarshal(line, &event) == nil && strings.HasPrefix(event.Msg, "serving client traffic") {
				return event.Address
			}
		}
		if time.Now().After(end) {
			t.Fatalf("kvd is not ready after %v:\n%s", startLimit, text)
		}
	}
}

func require(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
