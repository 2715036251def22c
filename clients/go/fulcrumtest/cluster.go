// Package fulcrumtest runs a cluster for the tests of an application.
//
// It starts `fulcrum dev` on free ports. It finds the program in FULCRUM_PROGRAM, or else as `fulcrum` on the PATH.
// Under `fulcrum try`, all tests share the cluster of that command instead.
package fulcrumtest

import (
	"bufio"
	"bytes"
	"cmp"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"testing"
	"time"

	"fulcrum.example/fulcrum"
)

const (
	startTimeout = time.Minute
	stopTimeout  = 20 * time.Second
	setupTimeout = 30 * time.Second
)

// Cluster is a running `fulcrum dev`.
type Cluster struct {
	// Router is the address for [fulcrum.Config].
	Router  string
	process *exec.Cmd
}

// Start starts a cluster, for example in TestMain. The arguments go to `fulcrum dev`, such as "--nodes", "5". It fails
// if the program is missing, or if the cluster is not ready within 1 minute.
func Start(args ...string) (*Cluster, error) {
	if router := os.Getenv("FULCRUM_TRY"); router != "" {
		return &Cluster{Router: router}, nil
	}

	program := cmp.Or(os.Getenv("FULCRUM_PROGRAM"), "fulcrum")
	own := []string{"-o", "json", "dev", "--listen", "127.0.0.1:0", "--console-listen", "127.0.0.1:0"}
	cluster := &Cluster{process: exec.Command(program, append(own, args...)...)}
	stopWithParent(cluster.process)

	var log bytes.Buffer
	cluster.process.Stderr = &log
	output, err := cluster.process.StdoutPipe()
	if err == nil {
		err = cluster.process.Start()
	}
	if err != nil {
		return nil, fmt.Errorf("cannot start %s: %w; put fulcrum on the PATH, or set FULCRUM_PROGRAM", program, err)
	}

	// The program prints one line of JSON when the cluster is ready.
	timer := time.AfterFunc(startTimeout, func() { _ = cluster.process.Process.Kill() })
	line, _ := bufio.NewReader(output).ReadBytes('\n')
	timer.Stop()
	if json.Unmarshal(line, cluster) != nil || cluster.Router == "" {
		cluster.Stop()
		return nil, fmt.Errorf("`%s dev` did not start: %s%s", program, line, &log)
	}
	return cluster, nil
}

// Stop stops the cluster, which deletes its data. It leaves the cluster of `fulcrum try` alone.
func (c *Cluster) Stop() {
	if c.process == nil {
		return
	}
	timer := time.AfterFunc(stopTimeout, func() { _ = c.process.Process.Kill() })
	defer timer.Stop()
	_ = c.process.Process.Signal(os.Interrupt)
	_ = c.process.Wait()
}

// New starts a cluster for one test, and returns a client of it. Both end with the test. An error fails the test.
func New(t testing.TB, args ...string) *fulcrum.Client {
	t.Helper()
	cluster, err := Start(args...)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(cluster.Stop)

	client, err := fulcrum.New(fulcrum.Config{Routers: []string{cluster.Router}})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = client.Close() })
	return client
}

// Exempt runs the set-up or clean-up of a test, and returns its error. Use the client that work receives, and its
// keyspaces, only inside work. Under `fulcrum try`, its calls get no events and do not count as tested. Otherwise it
// is db.
func Exempt(db *fulcrum.Client, work func(setup *fulcrum.Client) error) error {
	router := os.Getenv("FULCRUM_TRY_SETUP")
	if router == "" {
		return work(db)
	}

	setup, err := fulcrum.New(fulcrum.Config{Routers: []string{router}, Timeout: setupTimeout})
	if err != nil {
		return err
	}
	defer setup.Close()
	return work(setup)
}
