package fulcrum_test

import (
	"context"
	"errors"
	"flag"
	"log"
	"os"
	"reflect"
	"testing"
	"time"

	"fulcrum.example/fulcrum"
	"fulcrum.example/fulcrum/fulcrumtest"
)

// patience limits every wait of the tests.
const patience = time.Minute

var (
	externalRouter = flag.String("router", "", "use these routers instead of starting `fulcrum dev`")

	router string
	db     *fulcrum.Client
	ctx    = context.Background()
)

func TestMain(m *testing.M) {
	flag.Parse()
	if router = *externalRouter; router == "" {
		cluster := must(fulcrumtest.Start())
		defer cluster.Stop()
		router = cluster.Router
	}
	check(os.Setenv("FULCRUM_ROUTER", router))

	db = must(fulcrum.New(fulcrum.Config{Timeout: patience}))
	defer db.Close()
	if *externalRouter == "" {
		must(db.CreateKeyspace(ctx, "plain", &fulcrum.KeyspaceSpec{Groups: new(uint32(2))}))
		// The examples have the default timeout, which is too short to create a keyspace on a slow machine.
		shop := must(db.CreateKeyspace(ctx, "shop", &fulcrum.KeyspaceSpec{Groups: new(uint32(2))}))
		must(shop.Count(ctx, fulcrum.Range{}))
	}
	m.Run()
}

func check(err error) {
	if err != nil {
		log.Panic(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func errOf[T any](_ T, err error) error { return err }

// plain returns the keyspace that most tests share. Each test has its own keys.
func plain(client *fulcrum.Client) *fulcrum.Keyspace[string] {
	return fulcrum.Typed(client.Keyspace("plain"), fulcrum.Text)
}

func connect(t testing.TB, config fulcrum.Config) *fulcrum.Client {
	if config.Timeout == 0 {
		config.Timeout = patience
	}
	client := must(fulcrum.New(config))
	t.Cleanup(func() { _ = client.Close() })
	return client
}

func equal[T any](t *testing.T, got, want T) {
	t.Helper()
	if !reflect.DeepEqual(got, want) {
		t.Fatalf("got %v, want %v", got, want)
	}
}

func fails(t *testing.T, err, kind error) *fulcrum.Error {
	t.Helper()
	failure, ok := errors.AsType[*fulcrum.Error](err)
	if !ok || !errors.Is(err, kind) {
		t.Fatalf("got the error %v, want %q", err, kind)
	}
	return failure
}

func until(t *testing.T, condition func() bool) {
	t.Helper()
	for end := time.Now().Add(patience); !condition(); time.Sleep(20 * time.Millisecond) {
		if time.Now().After(end) {
			t.Fatalf("the condition is still false after %v", patience)
		}
	}
}

func hasKeys(prefix string, count int) func() bool {
	return func() bool { return must(plain(db).Count(ctx, fulcrum.Range{Prefix: prefix})) == count }
}

func within(t *testing.T, timeout time.Duration) context.Context {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	t.Cleanup(cancel)
	return ctx
}

// inBackground runs a call, and returns a function that waits for its error.
func inBackground(call func() error) func() error {
	result := make(chan error, 1)
	go func() { result <- call() }()
	return func() error { return <-result }
}

func nextEvent[V any](watch *fulcrum.Watch[V]) (fulcrum.Event[V], error) {
	for event, err := range watch.Events() {
		return event, err
	}
	return fulcrum.Event[V]{}, errors.New("the watch is closed")
}
