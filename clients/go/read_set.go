package fulcrum

import (
	"context"
	"slices"
	"sync"
)

// readSet has keys and ranges that an attempt has read. It is safe for concurrent use.
type readSet struct {
	mu     sync.Mutex
	keys   map[keyName]bool
	ranges []*coverage
}

// coverage has the keys that a read of a range has covered. A running scan extends them with each row.
type coverage struct {
	keyspace string
	mu       sync.Mutex
	keys     span
}

// set does nothing if c is nil.
func (c *coverage) set(keys span) {
	if c == nil {
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.keys = keys
}

func (c *coverage) contains(name keyName) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.keyspace == name.keyspace && c.keys.contains(name.key)
}

func (s *readSet) addKey(name keyName) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.keys == nil {
		s.keys = map[keyName]bool{}
	}
	s.keys[name] = true
}

func (s *readSet) addRange(covered *coverage) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.ranges = append(s.ranges, covered)
}

func (s *readSet) contains(name keyName) bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.keys[name] || slices.ContainsFunc(s.ranges, func(covered *coverage) bool { return covered.contains(name) })
}

// noteKeys notes a read on the enclosing attempts. A transaction passes itself as except.
func noteKeys(ctx context.Context, except *Tx, keyspace string, keys ...string) {
	for s := range enclosingScopes(ctx) {
		if s.tx == except {
			continue
		}
		for _, key := range keys {
			s.tx.plainReads.addKey(keyName{keyspace, key})
		}
	}
}

// noteRange is like noteKeys. Its result has no keys yet, and is nil without an enclosing attempt.
func noteRange(ctx context.Context, except *Tx, keyspace string) (covered *coverage) {
	for s := range enclosingScopes(ctx) {
		if s.tx == except {
			continue
		}
		if covered == nil {
			covered = &coverage{keyspace: keyspace}
		}
		s.tx.plainReads.addRange(covered)
	}
	return covered
}

// cover records that the function has read a range through the transaction.
func (tx *Tx) cover(ctx context.Context, keyspace string, keys span) {
	tx.checkedKeys.addRange(&coverage{keyspace: keyspace, keys: keys})
	noteRange(ctx, tx, keyspace).set(keys)
}

// findLostUpdate returns an error if a write can rest on a read that the commit does not check.
func (tx *Tx) findLostUpdate() error {
	for _, state := range tx.written {
		if tx.plainReads.contains(state.keyName) && !tx.checkedKeys.contains(state.keyName) && !state.hasBound() {
			const format = "the transaction writes %q in %q, which its function has read outside it, so a concurrent " +
				"update could be lost; nothing was applied; read through In(tx), or pass OutsideTransaction(ctx)"
			return invalid(format, state.key, state.keyspace)
		}
	}
	return nil
}
