// The caller in Go. ../src/cluster/packages/caller.rs describes its arguments, input and output.
package main

import (
	"bufio"
	"context"
	"fmt"
	"log"
	"math/rand/v2"
	"os"
	"strconv"
	"strings"
	"time"

	"fulcrum.example/fulcrum"
	"github.com/jackc/pgx/v5"
	"github.com/redis/go-redis/v9"
	etcd "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

const (
	batchSize = 10
	scanRows  = 100
)

var (
	ctx   = context.Background()
	value = strings.Repeat("v", 100)
	keys  []string
)

type calls map[string]func()

type row struct{ key, value string }

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func must[T any](result T, err error) T {
	check(err)
	return result
}

func expect[T comparable](found, expected T) {
	if found != expected {
		log.Fatalf("%s returned %v, expected %v", os.Args[1], found, expected)
	}
}

func anyKey() string { return keys[rand.N(len(keys))] }

func anyBatch() []string {
	batch := make([]string, batchSize)
	for index := range batch {
		batch[index] = anyKey()
	}
	return batch
}

func anyRange() (start, end string) {
	first := rand.N(len(keys) - scanRows)
	return keys[first], keys[first+scanRows]
}

func anyAccounts() (payer, payee string) {
	half := len(keys) / 2
	return keys[rand.N(half)], keys[half+rand.N(half)]
}

func fulcrumCalls(address string) calls {
	db := must(fulcrum.New(fulcrum.Config{Routers: []string{address}}))
	records := fulcrum.Typed(db.Keyspace("records"), fulcrum.Text)
	accounts := fulcrum.Typed(db.Keyspace("accounts"), fulcrum.Text)
	var lastToken uint64
	return calls{
		"get": func() { expect(must(records.Get(ctx, anyKey())).Value, value) },
		"put": func() { expect(must(records.Put(ctx, anyKey(), value)).Receipt.Durable, true) },
		"batch": func() {
			found := must(records.GetMany(ctx, anyBatch()))
			for index := range batchSize {
				expect(found[index].Value, value)
			}
		},
		"scan": func() {
			start, end := anyRange()
			var rows []row
			for entry, err := range records.Scan(ctx, fulcrum.Range{Start: start, End: end}) {
				check(err)
				rows = append(rows, row{entry.Key, entry.Value})
			}
			expect(len(rows), scanRows)
			expect(rows[0], row{start, value})
		},
		"transfer": func() {
			payer, payee := anyAccounts()
			check(db.Transact(ctx, func(ctx context.Context, tx *fulcrum.Tx) error {
				found, err := accounts.In(tx).GetMany(ctx, []string{payer, payee})
				if err != nil {
					return err
				}
				check(accounts.In(tx).Put(payer, strconv.Itoa(must(strconv.Atoi(found[0].Value))-1)))
				return accounts.In(tx).Put(payee, strconv.Itoa(must(strconv.Atoi(found[1].Value))+1))
			}))
		},
		"lock": func() {
			lock := must(records.Lock(ctx, "go"))
			expect(lock.Token() > lastToken, true)
			lastToken = lock.Token()
			check(lock.Unlock(ctx))
		},
	}
}

func redisCalls(address string) calls {
	db := redis.NewClient(must(redis.ParseURL(address)))
	return calls{
		"get": func() { expect(must(db.Get(ctx, anyKey()).Result()), value) },
		"put": func() {
			pipeline := db.Pipeline()
			pipeline.Set(ctx, anyKey(), value, 0)
			replicas := pipeline.Do(ctx, "wait", 2, 20_000)
			must(pipeline.Exec(ctx))
			expect(must(replicas.Int()), 2)
		},
		"batch": func() {
			found := must(db.MGet(ctx, anyBatch()...).Result())
			for index := range batchSize {
				expect(found[index].(string), value)
			}
		},
	}
}

func postgresCalls(address string) calls {
	const (
		scan  = "select key, value from records where key >= $1 and key < $2 order by key"
		read  = "select balance from accounts where key in ($1, $2) order by key for update"
		write = "update accounts set balance = $1 where key = $2"
	)
	db := must(pgx.Connect(ctx, address))
	return calls{
		"scan": func() {
			start, end := anyRange()
			var rows []row
			var next row
			must(pgx.ForEachRow(must(db.Query(ctx, scan, start, end)), []any{&next.key, &next.value}, func() error {
				rows = append(rows, next)
				return nil
			}))
			expect(len(rows), scanRows)
			expect(rows[0], row{start, value})
		},
		"transfer": func() {
			payer, payee := anyAccounts()
			tx := must(db.Begin(ctx))
			balances := must(pgx.CollectRows(must(tx.Query(ctx, read, payer, payee)), pgx.RowTo[int]))
			must(tx.Exec(ctx, write, balances[0]-1, payer))
			must(tx.Exec(ctx, write, balances[1]+1, payee))
			check(tx.Commit(ctx))
		},
	}
}

// All locks share the lease of one session, as is usual with etcd.
func etcdCalls(address string) calls {
	mutex := concurrency.NewMutex(must(concurrency.NewSession(must(etcd.NewFromURL(address)))), "go")
	var lastRevision int64
	return calls{
		"lock": func() {
			check(mutex.Lock(ctx))
			expect(mutex.Header().Revision > lastRevision, true)
			lastRevision = mutex.Header().Revision
			check(mutex.Unlock(ctx))
		},
	}
}

func main() {
	for number := range must(strconv.Atoi(os.Args[3])) {
		keys = append(keys, fmt.Sprintf("user%012d", number))
	}
	systems := map[string]func(address string) calls{
		"fulcrum": fulcrumCalls, "redis": redisCalls, "postgres": postgresCalls, "etcd": etcdCalls,
	}
	all := systems[os.Args[1]](os.Args[2])
	for input := bufio.NewScanner(os.Stdin); input.Scan(); {
		name, seconds, _ := strings.Cut(input.Text(), " ")
		call, length := all[name], must(time.ParseDuration(seconds+"s"))
		count, began := 0, time.Now()
		for ; time.Since(began) < length; count++ {
			call()
		}
		fmt.Println(count, time.Since(began).Seconds())
	}
}
