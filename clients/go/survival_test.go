package fulcrum_test

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"log"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"fulcrum.example/fulcrum"
)

var survive = flag.Bool("survive", false, "run the workload of `cargo xtask clients survival`; needs -router")

// TestSurvival is the workload that clients/rust/tests/survival/workload.rs defines. No call may fail.
func TestSurvival(t *testing.T) {
	if !*survive {
		t.Skip("`cargo xtask clients survival` runs this test")
	}
	client := connect(t, fulcrum.Config{Timeout: 30 * time.Second})
	counters := fulcrum.Typed(client.Keyspace("survival"), fulcrum.JSON[int64]())
	lock := must(counters.Lock(ctx, "go/lock"))
	watch := must(counters.Watch(ctx, fulcrum.WatchOptions{Prefix: "go/0/plain"}))

	var watched atomic.Int64
	var workers, watcher sync.WaitGroup
	watcher.Go(func() {
		for event, err := range watch.Events() {
			expect(must(event, err).Value, watched.Add(1))
		}
	})
	var rounds [8]int64
	for worker := range rounds {
		workers.Go(func() { rounds[worker] = work(client, counters, fmt.Sprint("go/", worker)) })
	}
	workers.Wait()

	until(t, func() bool { return watched.Load() == rounds[0] })
	watch.Close()
	watcher.Wait()
	check(lock.Unlock(ctx))
}

// expect ends the process at once, because the other workers run until the key `stop` exists.
func expect(got, want int64) {
	if got != want {
		log.Panicf("got %d, want %d", got, want)
	}
}

// work returns the number of its rounds.
func work(client *fulcrum.Client, counters *fulcrum.Keyspace[int64], prefix string) int64 {
	for n := int64(1); ; n++ {
		expect(must(counters.Increment(ctx, prefix+"/plain", 1)), n)
		check(client.Transact(ctx, func(ctx context.Context, tx *fulcrum.Tx) error {
			count, err := counters.In(tx).Get(ctx, prefix+"/read")
			if err != nil && !errors.Is(err, fulcrum.ErrNotFound) {
				return err
			}
			counters.In(tx).Put(prefix+"/read", count.Value+1)
			return counters.In(tx).Increment(prefix+"/blind", 1)
		}))

		if _, err := client.Keyspace("survival").Get(ctx, "stop"); !errors.Is(err, fulcrum.ErrNotFound) {
			check(err)
			must(counters.Put(ctx, prefix+"/acknowledged", n))
			return n
		}
		time.Sleep(100 * time.Millisecond)
	}
}
