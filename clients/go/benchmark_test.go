package fulcrum_test

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"testing"

	"fulcrum.example/fulcrum"
)

// The load is that of the rows "durable put" and "linearizable get" of `cargo xtask bench`.
const (
	callers    = 64
	records    = 100_000
	valueBytes = 100
)

var value = bytes.Repeat([]byte("v"), valueBytes)

// filled returns a sync keyspace with 8 groups, and its keys.
var filled = sync.OnceValues(func() (*fulcrum.Keyspace[[]byte], []string) {
	keyspace := must(db.EnsureKeyspace(ctx, "bench-go", nil))
	var keys []string
	for range records / 1000 {
		batch := map[string][]byte{}
		for range 1000 {
			keys = append(keys, fmt.Sprintf("key%012d", len(keys)))
			batch[keys[len(keys)-1]] = value
		}
		check(keyspace.PutMany(ctx, batch))
	}
	return keyspace, keys
})

// measure makes b.N calls with random keys. Each goroutine waits for a response before its next call.
func measure(b *testing.B, call func(keyspace *fulcrum.Keyspace[[]byte], key string) error) {
	keyspace, keys := filled()
	b.ReportAllocs()
	b.ResetTimer()

	var started atomic.Int64
	var all sync.WaitGroup
	for range callers {
		all.Go(func() {
			for started.Add(1) <= int64(b.N) {
				check(call(keyspace, keys[rand.N(len(keys))]))
			}
		})
	}
	all.Wait()
	b.ReportMetric(float64(b.N)/b.Elapsed().Seconds(), "op/s")
}

func BenchmarkPut(b *testing.B) {
	measure(b, func(keyspace *fulcrum.Keyspace[[]byte], key string) error {
		return errOf(keyspace.Put(ctx, key, value))
	})
}

func BenchmarkGet(b *testing.B) {
	measure(b, func(keyspace *fulcrum.Keyspace[[]byte], key string) error { return errOf(keyspace.Get(ctx, key)) })
}
