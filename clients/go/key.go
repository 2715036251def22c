package fulcrum

import (
	"fmt"
	"reflect"
	"strconv"
	"strings"
	"unicode/utf8"
)

const (
	bytesTag   = "\x02"
	textTag    = "\x03"
	integerTag = "\x04"
	terminator = "\x00"
	// An integer is stored with this offset, as this many hexadecimal digits.
	integerOffset = 1 << 63
	integerDigits = 16
)

var (
	escaper   = strings.NewReplacer("\x00", "\x01\x01", "\x01", "\x01\x02", "{", "|\x01", "|", "|\x02", "}", "|\x03")
	unescaper = strings.NewReplacer("\x01\x01", "\x00", "\x01\x02", "\x01", "|\x01", "{", "|\x02", "|", "|\x03", "}")
)

// PartitionKey is the part of a tuple that selects the shard group.
type PartitionKey struct{ Part any }

// Partition marks one part of a tuple as the partition key. Keys with the same partition key are in one shard group.
func Partition(part any) PartitionKey { return PartitionKey{part} }

// Key encodes a tuple as a key, a prefix or a bound. Keys sort like their tuples, and no part can affect another one.
//
// A part is a string, a slice or array of bytes, an integer, or the [Partition] of one of these. A string that is not
// UTF-8 counts as bytes. Key panics on a second partition key and on other types, including uint and uint64. No value of
// a permitted type causes a panic.
func Key(parts ...any) string {
	var key strings.Builder
	hasPartition := false
	for _, part := range parts {
		partition, isPartition := part.(PartitionKey)
		switch {
		case !isPartition:
			key.WriteString(encodePart(part))
		case hasPartition:
			panic("fulcrum: a key has at most one Partition")
		default:
			hasPartition = true
			key.WriteString("{" + encodePart(partition.Part) + "}")
		}
	}
	return key.String()
}

func encodePart(part any) string {
	value := reflect.ValueOf(part)
	switch value.Kind() {
	case reflect.String:
		if !utf8.ValidString(value.String()) {
			return encodePart([]byte(value.String()))
		}
		return textTag + escaper.Replace(value.String()) + terminator
	case reflect.Int, reflect.Int8, reflect.Int16, reflect.Int32, reflect.Int64:
		return fmt.Sprintf("%s%016x", integerTag, uint64(value.Int())+integerOffset)
	case reflect.Uint8, reflect.Uint16, reflect.Uint32:
		return encodePart(int64(value.Uint()))
	case reflect.Slice, reflect.Array:
		if value.Type().Elem() == reflect.TypeFor[byte]() {
			bytes := make([]byte, value.Len())
			reflect.Copy(reflect.ValueOf(bytes), value)
			return bytesTag + escaper.Replace(string(bytes)) + terminator
		}
	}
	panic(fmt.Sprintf("fulcrum: a part of a key has the type %T; use a string, bytes or a signed integer", part))
}

// Parts decodes the result of [Key]. Each part is a string, a []byte, an int64 or a [PartitionKey]. It fails with
// [ErrInvalid] if the key is not a tuple.
func Parts(key string) ([]any, error) {
	parts := make([]any, 0, 4)
	hasPartition := false
	for rest := key; rest != "" || len(parts) == 0; {
		inner, isPartition := strings.CutPrefix(rest, "{")
		var part any
		if part, rest = decodePart(inner); part == nil {
			return nil, notTuple(key)
		}
		if isPartition {
			if hasPartition || !strings.HasPrefix(rest, "}") {
				return nil, notTuple(key)
			}
			part, rest, hasPartition = Partition(part), rest[1:], true
		}
		parts = append(parts, part)
	}
	return parts, nil
}

func notTuple(key string) error {
	return newError(ErrInvalid, "INVALID", "the key %q is not a tuple; only keys from Key have parts", key)
}

// decodePart returns the first part and the text after it. The part is nil unless it has the encoding of [Key].
func decodePart(text string) (any, string) {
	if digits, ok := strings.CutPrefix(text, integerTag); ok && len(digits) >= integerDigits {
		number, err := strconv.ParseUint(digits[:integerDigits], 16, 64)
		if err != nil || strings.ContainsAny(digits[:integerDigits], "ABCDEF") {
			return nil, ""
		}
		return int64(number - integerOffset), digits[integerDigits:]
	}

	part, rest, isTerminated := strings.Cut(text, terminator)
	if !isTerminated || part == "" {
		return nil, ""
	}
	tag, plain := part[:1], part[1:]
	if strings.ContainsAny(plain, "\x01{|}") {
		if plain = unescaper.Replace(plain); escaper.Replace(plain) != part[1:] {
			return nil, ""
		}
	}

	if tag == textTag && utf8.ValidString(plain) {
		return plain, rest
	}
	if tag == bytesTag {
		return []byte(plain), rest
	}
	return nil, ""
}
