package main

import (
	"context"
	"errors"
	"fmt"

	"fulcrum.example/fulcrum"
	clientv3 "go.etcd.io/etcd/client/v3"
)

type fulcrumStore struct{ keyspace *fulcrum.Keyspace[[]byte] }

// openFulcrum creates a keyspace with the default settings: the mode sync, 3 replicas and 8 groups.
func openFulcrum(router string) (store, error) {
	ctx, cancel := limit(context.Background())
	defer cancel()
	db, err := fulcrum.New(fulcrum.Config{Routers: []string{router}})
	if err != nil {
		return nil, err
	}
	keyspace, err := db.EnsureKeyspace(ctx, "ycsb", nil)
	if err != nil {
		return nil, err
	}

	// The count waits until every group has a primary.
	_, err = keyspace.Count(ctx, fulcrum.Range{})
	return fulcrumStore{keyspace}, err
}

func (s fulcrumStore) get(ctx context.Context, key string) ([]byte, error) {
	entry, err := s.keyspace.Get(ctx, key)
	return entry.Value, err
}

func (s fulcrumStore) put(ctx context.Context, key string, value []byte) error {
	_, err := s.keyspace.Put(ctx, key, value)
	return err
}

func (s fulcrumStore) scan(ctx context.Context, start string, limit int) (values [][]byte, _ error) {
	for entry, err := range s.keyspace.Scan(ctx, fulcrum.Range{Start: start, Limit: limit}) {
		if err != nil {
			return nil, err
		}
		values = append(values, entry.Value)
	}
	return values, nil
}

type etcdStore struct{ client *clientv3.Client }

// openEtcd uses only the leader, so that no member forwards requests.
func openEtcd(members []string) (store, error) {
	ctx, cancel := limit(context.Background())
	defer cancel()
	client, err := clientv3.New(clientv3.Config{Endpoints: members})
	if err != nil {
		return nil, err
	}

	// The read waits for a leader.
	if _, err := client.Get(ctx, "ready"); err != nil {
		return nil, err
	}
	for _, member := range members {
		if status, err := client.Status(ctx, member); err == nil && status.Leader == status.Header.MemberId {
			client.SetEndpoints(member)
			return etcdStore{client}, nil
		}
	}
	return nil, errors.New("no member is the leader")
}

func (s etcdStore) get(ctx context.Context, key string) ([]byte, error) {
	found, err := s.client.Get(ctx, key)
	if err != nil {
		return nil, err
	}
	if len(found.Kvs) == 0 {
		return nil, fmt.Errorf("the key %q has no value", key)
	}
	return found.Kvs[0].Value, nil
}

func (s etcdStore) put(ctx context.Context, key string, value []byte) error {
	_, err := s.client.Put(ctx, key, string(value))
	return err
}

func (s etcdStore) scan(ctx context.Context, start string, limit int) (values [][]byte, _ error) {
	found, err := s.client.Get(ctx, start, clientv3.WithFromKey(), clientv3.WithLimit(int64(limit)))
	if err != nil {
		return nil, err
	}
	for _, pair := range found.Kvs {
		values = append(values, pair.Value)
	}
	return values, nil
}
