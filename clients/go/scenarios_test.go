package fulcrum_test

// Runs the scenarios that all packages share. internals/packages.md describes their format.

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"iter"
	"os"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"fulcrum.example/fulcrum"
)

type object = map[string]any

// step has the fields of a step, after the references in them were resolved.
type step struct {
	Do, In, Name, Save, Key, Value, Add, Holder string
	Prefix, Start, End, After, Snapshot         string
	Client, Limit, Count, Size                  int
	Reverse, Blind, Eventually, Plain           bool
	KeysOnly                                    bool   `json:"keys_only"`
	KeepExpiry                                  bool   `json:"keep_expiry"`
	AllowTorn                                   bool   `json:"allow_torn"`
	TTL                                         int    `json:"ttl_ms"`
	Within                                      int    `json:"within_ms"`
	AtLeast                                     *int64 `json:"at_least"`
	AtMost                                      *int64 `json:"at_most"`
	By                                          int64
	If, Level, Values                           any
	Accept                                      []any
	Keys, Keyspaces                             []string
	Options                                     *fulcrum.KeyspaceSpec
	Steps, Meanwhile                            []object
	Expect                                      object
}

type scenario struct {
	clients   []*fulcrum.Client
	saved     map[string]object
	locks     map[string]*fulcrum.Lock
	watches   map[string]*fulcrum.Watch[string]
	snapshots map[string]*fulcrum.Snapshot
	followers map[string]func() (fulcrum.Entry[string], error, bool)
}

func TestScenarios(t *testing.T) {
	var file struct {
		Keyspaces map[string]*fulcrum.KeyspaceSpec
		Scenarios map[string][]object
	}
	check(json.Unmarshal(must(os.ReadFile("../scenarios.json")), &file))
	equal(t, len(file.Scenarios) > 0, true)
	for name, spec := range file.Keyspaces {
		must(db.CreateKeyspace(ctx, name, spec))
	}

	clients := []*fulcrum.Client{connect(t, fulcrum.Config{}), connect(t, fulcrum.Config{})}
	for name, steps := range file.Scenarios {
		t.Run(name, func(t *testing.T) {
			// Megabytes of values delay the other calls of an unoptimised cluster beyond their deadlines.
			if !slices.ContainsFunc(steps, func(step object) bool { return step["size"] != nil }) {
				t.Parallel()
			}
			s := scenario{
				clients, map[string]object{}, map[string]*fulcrum.Lock{}, map[string]*fulcrum.Watch[string]{},
				map[string]*fulcrum.Snapshot{}, map[string]func() (fulcrum.Entry[string], error, bool){},
			}
			if err := s.run(within(t, 2*patience), steps, nil); err != nil {
				t.Fatal(err)
			}
		})
	}
}

// convert passes a value through JSON.
func convert[T any](value any) (converted T) {
	decoder := json.NewDecoder(strings.NewReader(string(must(json.Marshal(value)))))
	decoder.DisallowUnknownFields()
	check(decoder.Decode(&converted))
	return converted
}

func (s scenario) resolve(value any) any {
	switch value := value.(type) {
	case string:
		if name, field, ok := strings.Cut(value, "."); ok && strings.HasPrefix(name, "$") {
			return s.saved[name[1:]][field]
		}
	case object:
		resolved := object{}
		for name, each := range value {
			resolved[name] = s.resolve(each)
		}
		return resolved
	}
	return value
}

func (s scenario) run(ctx context.Context, steps []object, tx *fulcrum.Tx) error {
	for _, written := range steps {
		current := convert[step](s.resolve(written))
		err := s.step(ctx, current, tx)
		for end := time.Now().Add(30 * time.Second); err != nil && current.Eventually && time.Now().Before(end); {
			time.Sleep(20 * time.Millisecond)
			err = s.step(ctx, current, tx)
		}
		if err != nil {
			return fmt.Errorf("%v: %w", written, err)
		}
	}
	return nil
}

func (s scenario) step(ctx context.Context, current step, tx *fulcrum.Tx) error {
	client := s.clients[max(current.Client, 1)-1]
	keyspace := fulcrum.Typed(client.Keyspace(cmp.Or(current.In, "main")), fulcrum.Text)

	if current.Plain {
		tx = nil
	}
	var result object
	var err error
	if tx != nil {
		result, err = s.callInTransaction(ctx, current, keyspace.In(tx), tx)
	} else if current.Snapshot != "" {
		result, err = callInSnapshot(ctx, current, keyspace.At(s.snapshots[current.Snapshot]))
	} else {
		result, err = s.call(ctx, current, client, keyspace)
	}

	failure, isOurs := errors.AsType[*fulcrum.Error](err)
	switch {
	case err != nil && (tx != nil || !isOurs):
		return err
	case errors.Is(err, fulcrum.ErrLeaseLost):
		result = object{"applied": !failure.NothingApplied(), "lock_lost": true}
	case errors.Is(err, fulcrum.ErrConditionFailed):
		result = withExpiry(object{"applied": false, "lock_lost": false}, failure.ExpiresAt)
		if failure.CurrentVersion != 0 {
			result["version"] = failure.CurrentVersion
		}
	case err != nil:
		result = object{"error": failure.Code, "nothing_applied": failure.NothingApplied(), "message": err.Error()}
	}

	result = convert[object](result)
	s.saved[current.Save] = result
	if !matches(result, current.Expect) {
		return fmt.Errorf("the result is %v", result)
	}
	return nil
}

func matches(result, expected object) bool {
	for field, want := range expected {
		if bound, ok := want.(object); ok {
			if number, _ := result[field].(float64); number <= bound["above"].(float64) {
				return false
			}
		} else if !reflect.DeepEqual(result[field], want) {
			return false
		}
	}
	return result["error"] == expected["error"]
}

func levelOf(level any) fulcrum.Level {
	if bound, ok := level.(float64); ok {
		return fulcrum.Bounded(time.Duration(bound) * time.Millisecond)
	}
	names := map[any]fulcrum.Level{
		"linearizable": fulcrum.Linearizable, "session": fulcrum.Session, "eventual": fulcrum.Eventual,
	}
	return names[level]
}

func (s step) readOptions() (options []fulcrum.ReadOption) {
	if s.Level != nil {
		options = append(options, levelOf(s.Level))
	}
	if s.AllowTorn {
		options = append(options, fulcrum.AllowTorn())
	}
	var accepted []fulcrum.Level
	for _, level := range s.Accept {
		accepted = append(accepted, levelOf(level))
	}
	if accepted != nil {
		options = append(options, fulcrum.Accept(time.Duration(s.Within)*time.Millisecond, accepted...))
	}
	return options
}

func (s step) ttl() time.Duration { return time.Duration(s.TTL) * time.Millisecond }

func (s step) writeOptions() (options []fulcrum.WriteOption) {
	if s.TTL != 0 {
		options = append(options, fulcrum.TTL(s.ttl()))
	}
	if s.KeepExpiry {
		options = append(options, fulcrum.KeepExpiry())
	}
	if s.AtLeast != nil {
		options = append(options, fulcrum.AtLeast(*s.AtLeast))
	}
	if s.AtMost != nil {
		options = append(options, fulcrum.AtMost(*s.AtMost))
	}
	if s.Blind {
		options = append(options, fulcrum.Blind())
	}
	switch s.If {
	case nil:
		return options
	case "absent":
		return append(options, fulcrum.IfAbsent())
	case "exists":
		return append(options, fulcrum.IfExists())
	default:
		return append(options, fulcrum.IfVersion(uint64(s.If.(float64))))
	}
}

func (s step) keys() fulcrum.Range {
	return fulcrum.Range{
		Prefix: s.Prefix, Start: s.Start, End: s.End, Limit: s.Limit, Reverse: s.Reverse, KeysOnly: s.KeysOnly,
		After: s.After,
	}
}

func enumName(value fmt.Stringer) any {
	name := strings.ToLower(value.String()[strings.LastIndex(value.String(), "_")+1:])
	if name == "unspecified" {
		return nil
	}
	return name
}

func withExpiry(result object, expiresAt time.Time) object {
	result["expires"], result["expires_at_ms"] = !expiresAt.IsZero(), expiresAt.UnixMilli()
	return result
}

func entryResult(entry fulcrum.Entry[string], err error) (object, error) {
	if errors.Is(err, fulcrum.ErrNotFound) {
		return nil, nil
	}
	var asked any = entry.Receipt.GetAsked().GetBoundedMs()
	if level := entry.Receipt.GetAsked(); level != nil && level.GetBoundedMs() == 0 {
		message := level.ProtoReflect()
		asked = message.WhichOneof(message.Descriptor().Oneofs().Get(0)).Name()
	}
	return withExpiry(object{
		"value": entry.Value, "version": entry.Version, "asked": asked,
		"mode": enumName(entry.Receipt.GetMode()), "lowered": enumName(entry.Receipt.GetLowered()),
	}, entry.ExpiresAt), err
}

func writeResult(written fulcrum.Written, err error) (object, error) {
	mode, copies := enumName(written.Receipt.GetMode()), len(written.Receipt.GetAcknowledgedBy())
	return object{
		"applied": true, "version": written.Version, "existed": written.Existed, "siblings": written.Siblings,
		"mode": mode, "copies": copies, "key": written.Key,
	}, err
}

func rowsResult(entries []fulcrum.Entry[string], err error) (object, error) {
	keys, values := []string{}, []string{}
	for _, entry := range entries {
		keys, values = append(keys, entry.Key), append(values, entry.Value)
	}
	return object{"keys": keys, "values": values}, err
}

func valuesResult(entries []*fulcrum.Entry[string], err error) (object, error) {
	values := make([]any, len(entries))
	for index, entry := range entries {
		if entry != nil {
			values[index] = entry.Value
		}
	}
	return object{"values": values}, err
}

// unpad checks the size of the values, and removes their padding.
func unpad(entries []*fulcrum.Entry[string], size int) error {
	for _, entry := range entries {
		if entry == nil || size == 0 {
			continue
		}
		if len(entry.Value) != size {
			return fmt.Errorf("the value of %s has %d bytes", entry.Key, len(entry.Value))
		}
		entry.Value = strings.TrimRight(entry.Value, ".")
	}
	return nil
}

func collect[V any](scan iter.Seq2[fulcrum.Entry[V], error]) (entries []fulcrum.Entry[V], _ error) {
	for entry, err := range scan {
		if err != nil {
			return nil, err
		}
		entries = append(entries, entry)
	}
	return entries, nil
}

func callInSnapshot(ctx context.Context, current step, keyspace fulcrum.SnapshotKeyspace[string]) (object, error) {
	switch current.Do {
	case "get":
		return entryResult(keyspace.Get(ctx, current.Key))
	case "get_many":
		return valuesResult(keyspace.GetMany(ctx, current.Keys))
	case "scan":
		return rowsResult(collect(keyspace.Scan(ctx, current.keys())))
	case "count":
		count, err := keyspace.Count(ctx, current.keys())
		return object{"count": count}, err
	}
	return nil, errors.New("unknown call")
}

func (s scenario) callInTransaction(
	ctx context.Context, current step, keyspace fulcrum.TxKeyspace[string], tx *fulcrum.Tx,
) (object, error) {
	switch current.Do {
	case "get":
		return entryResult(keyspace.Get(ctx, current.Key))
	case "scan":
		return rowsResult(keyspace.Scan(ctx, current.keys()))
	case "put":
		options := current.writeOptions()
		if current.If != nil {
			check(keyspace.Require(current.Key, options[len(options)-1]))
			options = options[:len(options)-1]
		}
		return nil, keyspace.Put(current.Key, current.Value, options...)
	case "delete":
		return nil, keyspace.Delete(current.Key)
	case "delete_range":
		deleted, err := keyspace.DeleteRange(ctx, current.keys())
		return object{"deleted": deleted}, err
	case "increment":
		return nil, keyspace.Increment(current.Key, current.By, current.writeOptions()...)
	case "append":
		return nil, keyspace.Append(current.Prefix, current.Value, current.writeOptions()...)
	case "fence":
		return nil, tx.Fence(s.locks[current.Name])
	}
	return nil, errors.New("unknown call")
}

func (s scenario) call(
	ctx context.Context, current step, client *fulcrum.Client, keyspace *fulcrum.Keyspace[string],
) (object, error) {
	key := current.Key
	isWhole := true
	reading := fulcrum.WithReceipts(ctx, func(receipt *fulcrum.Receipt) { isWhole = isWhole && receipt.Whole })
	withWhole := func(result object, err error) (object, error) {
		result["whole"] = isWhole
		return result, err
	}

	switch current.Do {
	case "get":
		return entryResult(keyspace.Get(ctx, key, current.readOptions()...))
	case "put":
		return writeResult(keyspace.Put(ctx, key, current.Value, current.writeOptions()...))
	case "delete":
		return writeResult(keyspace.Delete(ctx, key, current.writeOptions()...))
	case "increment":
		counter, expiresAt, err := keyspace.IncrementWithExpiry(ctx, key, current.By, current.writeOptions()...)
		return withExpiry(object{"applied": true, "counter": counter}, expiresAt), err
	case "append":
		return writeResult(keyspace.Append(ctx, current.Prefix, current.Value, current.writeOptions()...))
	case "append_many":
		keys, err := keyspace.AppendMany(ctx, current.Prefix, convert[[]string](current.Values), current.writeOptions()...)
		return object{"keys": keys}, err
	case "touch":
		exists, err := keyspace.Touch(ctx, key, current.ttl())
		return object{"exists": exists}, err
	case "get_many":
		entries, err := keyspace.GetMany(reading, current.Keys, current.readOptions()...)
		return withWhole(valuesResult(entries, cmp.Or(err, unpad(entries, current.Size))))
	case "ensure_keyspace":
		return nil, errOf(client.EnsureKeyspace(ctx, current.In, current.Options))
	case "put_many":
		values := convert[map[string]string](current.Values)
		for key, value := range values {
			values[key] += strings.Repeat(".", max(current.Size-len(value), 0))
		}
		return nil, keyspace.PutMany(ctx, values, current.writeOptions()...)
	case "delete_many":
		return nil, keyspace.DeleteMany(ctx, current.Keys)
	case "scan":
		return withWhole(rowsResult(collect(keyspace.Scan(reading, current.keys(), current.readOptions()...))))
	case "count":
		count, err := keyspace.Count(ctx, current.keys(), current.readOptions()...)
		return object{"count": count}, err
	case "delete_range":
		deleted, err := keyspace.DeleteRange(ctx, current.keys())
		return object{"deleted": deleted.Deleted}, err
	case "siblings":
		siblings, err := keyspace.Siblings(ctx, key)
		slices.SortFunc(siblings.Entries, func(a, b fulcrum.Entry[string]) int { return cmp.Compare(a.Value, b.Value) })
		result, err := rowsResult(siblings.Entries, err)
		if len(siblings.Entries) > 0 {
			result["written_at_ms"] = siblings.Entries[0].WrittenAt.UnixMilli()
		}
		return result, err
	case "update":
		return writeResult(keyspace.Update(ctx, key, func(values []string) (string, error) {
			return strings.Join(slices.Sorted(slices.Values(append(values, current.Add))), "+"), nil
		}, current.writeOptions()...))
	case "snapshot":
		snapshot, err := client.Snapshot(ctx, current.Keyspaces...)
		s.snapshots[current.Name] = snapshot
		return nil, err
	case "close":
		return nil, s.snapshots[current.Name].Close()
	case "transaction":
		return s.transact(ctx, current, client)
	}
	return s.callByName(ctx, current, keyspace)
}

func (s scenario) transact(ctx context.Context, current step, client *fulcrum.Client) (object, error) {
	attempts := 0
	last := &fulcrum.Tx{}
	err := client.Transact(ctx, func(ctx context.Context, tx *fulcrum.Tx) error {
		last = tx
		if err := s.run(ctx, current.Steps, tx); err != nil {
			return err
		}
		if attempts++; attempts > 1 {
			return nil
		}
		return s.run(fulcrum.OutsideTransaction(ctx), current.Meanwhile, nil)
	})
	return object{"applied": true, "attempts": attempts, "appended_keys": last.AppendedKeys()}, err
}

// callByName runs the calls of locks, watches and followers.
func (s scenario) callByName(ctx context.Context, current step, keyspace *fulcrum.Keyspace[string]) (_ object, err error) {
	switch name := current.Name; current.Do {
	case "lock", "try_lock":
		acquire := keyspace.Lock
		if current.Do == "try_lock" {
			acquire = keyspace.TryLock
		}
		var holder []fulcrum.WriteOption
		if current.Holder != "" {
			holder = append(holder, fulcrum.Holder(current.Holder))
		}
		if s.locks[name], err = acquire(ctx, current.Key, holder...); err == nil {
			return object{"acquired": true, "token": s.locks[name].Token()}, nil
		}
		if errors.Is(err, fulcrum.ErrLocked) {
			return object{"acquired": false}, nil
		}
		return nil, err
	case "held_lock":
		held, err := keyspace.HeldLock(ctx, current.Key)
		if held == nil {
			return object{"token": nil}, err
		}
		isDefault := strings.HasSuffix(held.Holder, fmt.Sprintf(":%d", os.Getpid()))
		return object{"token": held.Token, "has_default_holder": isDefault}, nil
	case "locks":
		locks, err := keyspace.Locks(ctx)
		var keys, holders []string
		for _, held := range locks {
			keys, holders = append(keys, held.Key), append(holders, held.Holder)
		}
		return object{"keys": keys, "holders": holders}, err
	case "break_lock":
		return nil, keyspace.BreakLock(ctx, current.Key)
	case "unlock":
		if err := s.locks[name].Unlock(ctx); !errors.Is(err, fulcrum.ErrLeaseLost) {
			return nil, err
		}
		return nil, nil
	case "watch":
		s.watches[name], err = keyspace.Watch(ctx, fulcrum.WatchOptions{Prefix: current.Prefix, All: current.Prefix == "", IncludeCurrent: true})
		return nil, err
	case "follow":
		// The end of the scenario's context closes the watch.
		s.followers[name], _ = iter.Pull2(keyspace.Follow(ctx, current.Prefix, current.After))
		return nil, nil
	case "rows":
		entries := make([]fulcrum.Entry[string], current.Count)
		for index := 0; err == nil && index < len(entries); index++ {
			entries[index], err, _ = s.followers[name]()
		}
		return rowsResult(entries, err)
	case "events":
		var events []string
		for range current.Count {
			event, err := nextEvent(s.watches[name])
			if err != nil {
				return nil, err
			}
			if event.Kind == fulcrum.EventPut && !event.ExpiresAt.IsZero() {
				event.Value += fmt.Sprintf(" for %d ms", event.ExpiresAt.Sub(event.Time).Milliseconds())
			}
			events = append(events, strings.TrimSpace(fmt.Sprintln(event.Kind, event.Key, event.Value)))
		}
		return object{"events": events}, nil
	}
	return nil, errors.New("unknown call")
}
