package fulcrum_test

import (
	"context"
	"errors"
	"fmt"
	"log"
	"slices"
	"time"

	"fulcrum.example/fulcrum"
)

type Order struct {
	Item  string
	Count int
}

func Example() {
	ctx := context.Background()
	db, err := fulcrum.New(fulcrum.Config{}) // FULCRUM_ROUTER, or else 127.0.0.1:7400
	if err != nil {
		log.Fatal(err)
	}
	defer db.Close()

	shop, err := db.EnsureKeyspace(ctx, "shop", nil) // or db.Keyspace("shop")
	if err != nil {
		log.Fatal(err)
	}
	orders := fulcrum.Typed(shop, fulcrum.JSON[Order]())

	key := fulcrum.Key("order", fulcrum.Partition("alice"), 7)
	if _, err := orders.Put(ctx, key, Order{"tea", 2}, fulcrum.IfAbsent(), fulcrum.TTL(time.Hour)); err != nil {
		log.Fatal(err)
	}
	for entry, err := range orders.Scan(ctx, fulcrum.Range{Prefix: fulcrum.Key("order", fulcrum.Partition("alice"))}) {
		if err != nil {
			log.Fatal(err)
		}
		parts, _ := entry.Parts()
		fmt.Println(parts[2], entry.Value.Item)
	}
	// Output: 7 tea
}

func ExampleKeyspace_Scan() {
	posts := fulcrum.Typed(db.Keyspace("shop"), fulcrum.Text)
	for number, text := range []string{"a", "b", "c"} {
		if _, err := posts.Put(ctx, fulcrum.Key("post", number), text); err != nil {
			log.Fatal(err)
		}
	}

	var last string // in a web application, a parameter of the link to the next page
	for range 2 {
		for entry, err := range posts.Scan(ctx, fulcrum.Range{Prefix: fulcrum.Key("post"), After: last, Limit: 2}) {
			if err != nil {
				log.Fatal(err)
			}
			fmt.Print(entry.Value)
			last = entry.Key
		}
		fmt.Println()
	}
	// Output:
	// ab
	// c
}

func ExampleClient_Transact() {
	orders := fulcrum.Typed(db.Keyspace("shop"), fulcrum.JSON[Order]())
	stock := fulcrum.Typed(db.Keyspace("shop"), fulcrum.JSON[int64]())

	err := db.Transact(ctx, func(ctx context.Context, tx *fulcrum.Tx) error {
		open, err := orders.In(tx).Scan(ctx, fulcrum.Range{Prefix: fulcrum.Key("order", fulcrum.Partition("bob"))})
		if err != nil {
			return err
		}
		stock.In(tx).Increment(fulcrum.Key("stock", "jam"), -1, fulcrum.AtLeast(0)) // needs no read
		return orders.In(tx).Put(fulcrum.Key("order", fulcrum.Partition("bob"), len(open)), Order{"jam", 1})
	})
	if errors.Is(err, fulcrum.ErrConditionFailed) {
		fmt.Println("sold out")
	}
	// Output: sold out
}

func ExampleClient_Begin() {
	orders := fulcrum.Typed(db.Keyspace("shop"), fulcrum.JSON[Order]())

	tx, err := db.Begin(ctx)
	if err != nil {
		log.Fatal(err)
	}
	defer tx.Rollback() // changes nothing after Commit

	orders.In(tx).DeleteRange(ctx, fulcrum.Range{Prefix: fulcrum.Key("order", fulcrum.Partition("bob"))})
	if err := tx.Commit(ctx); err != nil {
		log.Fatal(err)
	}
	// Output:
}

func ExampleClient_Snapshot() {
	accounts := fulcrum.Typed(db.Keyspace("shop"), fulcrum.JSON[int]())
	if err := accounts.PutMany(ctx, map[string]int{"account/alice": 70, "account/bob": 30}); err != nil {
		log.Fatal(err)
	}

	snapshot, err := db.Snapshot(ctx, "shop") // any number of keyspaces
	if err != nil {
		log.Fatal(err)
	}
	defer snapshot.Close()

	total := 0
	for entry, err := range accounts.At(snapshot).Scan(ctx, fulcrum.Range{Prefix: "account/"}) {
		if err != nil {
			log.Fatal(err)
		}
		total += entry.Value
	}
	fmt.Println(total)
	// Output: 100
}

func ExampleKeyspace_Mirror() {
	ctx := context.Background()
	config := fulcrum.Typed(db.Keyspace("shop"), fulcrum.Text)
	if _, err := config.Put(ctx, "flag/new-checkout", "on"); err != nil {
		log.Fatal(err)
	}

	options := fulcrum.MirrorOptions{Prefix: "flag/", MaxStale: 10 * time.Second, IfUnreachable: 5 * time.Minute}
	flags, err := config.Mirror(ctx, options) // loads the prefix, and follows it
	if err != nil {
		log.Fatal(err)
	}
	defer flags.Close()

	entry, err := flags.Get(ctx, "flag/new-checkout") // from memory
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(entry.Value, entry.Receipt.Basis) // Receipt.StalenessUs is the proven age
	// Output: on STALENESS_BASIS_MIRROR
}

func ExampleKeyspace_Watch() {
	config := fulcrum.Typed(db.Keyspace("shop"), fulcrum.Text)
	if _, err := config.Put(ctx, "app/colour", "green"); err != nil {
		log.Fatal(err)
	}

	watch, err := config.Watch(ctx, fulcrum.WatchOptions{Prefix: "app/", IncludeCurrent: true})
	if err != nil {
		log.Fatal(err)
	}
	defer watch.Close()
	for event, err := range watch.Events() {
		if err != nil {
			log.Fatal(err)
		}
		if event.Kind == fulcrum.EventCurrentComplete {
			break // a cache would start serving here, and stay in the loop
		}
		fmt.Println(event.Kind, event.Key, event.Value)
	}
	// Output: current app/colour green
}

func ExampleKeyspace_Follow() {
	chat := fulcrum.Typed(db.Keyspace("shop"), fulcrum.Text)

	room := fulcrum.Key("chat", fulcrum.Partition("lobby"))
	hello, err := chat.Append(ctx, room, "hello")
	if err != nil {
		log.Fatal(err)
	}
	if _, err := chat.AppendMany(ctx, room, []string{"tea?", "bye"}); err != nil {
		log.Fatal(err)
	}

	for entry, err := range chat.Follow(ctx, room, hello.Key) {
		if err != nil {
			log.Fatal(err)
		}
		fmt.Println(entry.Value)
		if entry.Value == "bye" {
			break // the loop would wait for new entries
		}
	}
	// Output:
	// tea?
	// bye
}

func ExampleKeyspace_Lock() {
	shop := fulcrum.Typed(db.Keyspace("shop"), fulcrum.Text)

	lock, err := shop.Lock(ctx, "billing")
	if err != nil {
		log.Fatal(err)
	}
	defer lock.Unlock(ctx)

	err = db.Transact(lock.Context(), func(ctx context.Context, tx *fulcrum.Tx) error {
		tx.Fence(lock)
		return shop.In(tx).Put("invoice/1", "sent")
	})
	fmt.Println(err)
	// Output: <nil>
}

func ExampleKeyspace_Update() {
	carts := fulcrum.Typed(db.Keyspace("shop"), fulcrum.JSON[[]string]())
	for _, item := range []string{"tea", "jam"} {
		_, err := carts.Update(ctx, "cart/alice", func(values [][]string) ([]string, error) {
			return append(slices.Concat(values...), item), nil
		})
		if err != nil {
			log.Fatal(err)
		}
	}
	cart, err := carts.Get(ctx, "cart/alice")
	fmt.Println(cart.Value, err)
	// Output: [tea jam] <nil>
}

func ExampleKeyspace_WithSession() {
	profiles := fulcrum.Typed(db.Keyspace("shop"), fulcrum.Text)

	// One web worker writes, and stores the token in a cookie.
	first, _ := profiles.WithSession("")
	if _, err := first.Put(ctx, "name/alice", "Alice"); err != nil {
		log.Fatal(err)
	}
	cookie := first.SessionToken()

	// Another worker reads from the nearest replica that has the write.
	second, err := profiles.WithSession(cookie)
	if err != nil {
		log.Fatal(err)
	}
	name, err := second.Get(ctx, "name/alice")
	fmt.Println(name.Value, err)
	// Output: Alice <nil>
}
