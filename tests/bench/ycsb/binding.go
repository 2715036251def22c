package main

import (
	"context"
	"errors"
	"time"

	"github.com/magiconair/properties"
	"github.com/pingcap/go-ycsb/pkg/util"
)

const requestTimeout = 30 * time.Second

// store has the requests in which the systems differ. Writes are durable, and reads are linearizable.
type store interface {
	get(ctx context.Context, key string) ([]byte, error)
	put(ctx context.Context, key string, value []byte) error
	// scan returns the values of up to limit keys, from start on.
	scan(ctx context.Context, start string, limit int) ([][]byte, error)
}

type record = map[string][]byte

// binding connects go-ycsb to a store. Each record is one value. The binding of go-ycsb for etcd is not used, because
// it reports an error for nearly every scan.
type binding struct{ store store }

// rows is the encoding that go-ycsb has for key-value stores.
var rows = util.NewRowCodec(properties.NewProperties())

// limit lets a request finish after the end of its phase, so that it does not count as failed.
func limit(ctx context.Context) (context.Context, context.CancelFunc) {
	return context.WithTimeout(context.WithoutCancel(ctx), requestTimeout)
}

func (b binding) Read(ctx context.Context, table, key string, fields []string) (record, error) {
	ctx, cancel := limit(ctx)
	defer cancel()
	value, err := b.store.get(ctx, table+":"+key)
	if err != nil {
		return nil, err
	}
	return rows.Decode(value, fields)
}

func (b binding) Scan(ctx context.Context, table, start string, count int, fields []string) ([]record, error) {
	ctx, cancel := limit(ctx)
	defer cancel()
	values, err := b.store.scan(ctx, table+":"+start, count)
	if err != nil {
		return nil, err
	}

	found := make([]record, len(values))
	for index, value := range values {
		if found[index], err = rows.Decode(value, fields); err != nil {
			return nil, err
		}
	}
	return found, nil
}

func (b binding) Update(ctx context.Context, table, key string, fields record) error {
	ctx, cancel := limit(ctx)
	defer cancel()
	value, err := rows.Encode(nil, fields)
	if err != nil {
		return err
	}
	return b.store.put(ctx, table+":"+key, value)
}

func (b binding) Insert(ctx context.Context, table, key string, fields record) error {
	return b.Update(ctx, table, key, fields)
}

func (binding) Delete(context.Context, string, string) error {
	return errors.New("the workloads A to F do not delete")
}

func (binding) InitThread(ctx context.Context, _, _ int) context.Context { return ctx }
func (binding) CleanupThread(context.Context)                            {}
func (binding) Close() error                                             { return nil }
