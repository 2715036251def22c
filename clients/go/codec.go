package fulcrum

import (
	"errors"
	"slices"
	"strconv"
	"time"
	"unicode/utf8"

	pb "fulcrum.example/fulcrum/fulcrumpb"
)

// Codec converts between values of the type V and the stored bytes.
type Codec[V any] struct {
	Encode func(V) ([]byte, error)
	Decode func([]byte) (V, error)
}

var (
	// Bytes leaves values as they are.
	Bytes = Codec[[]byte]{Encode: unchanged, Decode: unchanged}
	// Text stores strings as UTF-8, and rejects other bytes.
	Text = Codec[string]{
		Encode: func(text string) ([]byte, error) { return []byte(text), checkText([]byte(text)) },
		Decode: func(bytes []byte) (string, error) { return string(bytes), checkText(bytes) },
	}
)

func unchanged(bytes []byte) ([]byte, error) { return bytes, nil }

func checkText(bytes []byte) error {
	if !utf8.Valid(bytes) {
		return errors.New("the value is not UTF-8")
	}
	return nil
}

// Typed returns a handle of the same keyspace and session, whose values have the type of the codec. Its calls fail with
// [ErrCodec] if the codec rejects a value.
func Typed[V, Other any](keyspace *Keyspace[Other], codec Codec[V]) *Keyspace[V] {
	return &Keyspace[V]{requests: keyspace.requests, codec: codec}
}

// Entry is a key with its value.
type Entry[V any] struct {
	Key   string
	Value V
	// Version increases with every write of the key. It is 0 in leaderless keyspaces.
	Version uint64
	// ExpiresAt is zero if the value never expires.
	ExpiresAt time.Time
	// WrittenAt is when a leaderless replica accepted the write. It is zero in other keyspaces.
	WrittenAt time.Time
	// Receipt is that of the read. Only Get and Siblings set it. For other calls, see [WithReceipts].
	Receipt *Receipt
}

// Parts decodes the key. See [Parts].
func (e Entry[V]) Parts() ([]any, error) { return Parts(e.Key) }

// encode returns bytes of their own, because the caller or the codec can reuse its buffer before they are sent.
func (c Codec[V]) encode(key string, value V) ([]byte, error) {
	bytes, err := c.Encode(value)
	if err != nil {
		return nil, codecError(key, err, "cannot encode the value for %q (%v); nothing was written")
	}
	return slices.Clone(bytes), nil
}

// decode also returns the key and the version if the codec fails.
func (c Codec[V]) decode(key string, stored *pb.Value) (Entry[V], error) {
	entry := entryWithoutValue[V](key, stored)
	value, err := c.Decode(stored.GetValue())
	if err != nil {
		return entry, codecError(key, err, "cannot decode the value of %q (%v); read it with the codec Bytes")
	}
	entry.Value = value
	return entry, nil
}

// decodeOnly decodes the only value of a key.
func (c Codec[V]) decodeOnly(key string, values []*pb.Value) (Entry[V], error) {
	switch len(values) {
	case 0:
		return Entry[V]{Key: key}, notFound(key)
	case 1:
		return c.decode(key, values[0])
	default:
		return Entry[V]{Key: key}, conflict(key, values)
	}
}

// decodeMany decodes the only value of each key. A key without a value gets nil.
func (c Codec[V]) decodeMany(keys []string, values [][]*pb.Value) ([]*Entry[V], error) {
	entries := make([]*Entry[V], len(keys))
	for index, key := range keys {
		if len(values[index]) == 0 {
			continue
		}
		entry, err := c.decodeOnly(key, values[index])
		if err != nil {
			return nil, err
		}
		entries[index] = &entry
	}
	return entries, nil
}

func entryWithoutValue[V any](key string, stored *pb.Value) Entry[V] {
	return Entry[V]{
		Key: key, Version: stored.GetVersion(),
		ExpiresAt: timeOf(stored.GetExpiresAtMs()), WrittenAt: timeOf(stored.GetWrittenAtMs()),
	}
}

// timeOf converts milliseconds since the Unix epoch. 0 becomes the zero time.
func timeOf(ms uint64) time.Time {
	if ms == 0 {
		return time.Time{}
	}
	return time.UnixMilli(int64(ms))
}

// valuesOf returns the value or the siblings of a response.
func valuesOf(value *pb.Value, siblings []*pb.Value) []*pb.Value {
	if value == nil {
		return siblings
	}
	return []*pb.Value{value}
}

// notFound does without the package fmt, which would take longer than the read of a mirror.
func notFound(key string) error {
	return &Error{Code: "NOT_FOUND", kind: ErrNotFound, message: "the key " + strconv.Quote(key) + " has no value"}
}

func conflict(key string, values []*pb.Value) error {
	const format = "the key %q has %d siblings; read them with Siblings, or merge them with Update"
	return newError(ErrConflict, "CONFLICT", format, key, len(values))
}

func codecError(key string, cause error, format string) error {
	failure := newError(ErrCodec, "CODEC", format, key, cause).causedBy(cause)
	failure.Key = key
	return failure
}
