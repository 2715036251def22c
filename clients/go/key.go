package fulcrum

import (
	"encoding/hex"
	"fmt"
	"math"
	"reflect"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"
	"uuid"
)

const (
	bytesTag   = "\x02"
	textTag    = "\x03"
	integerTag = "\x04"
	floatTag   = "\x05"
	boolTag    = "\x06"
	uuidTag    = "\x07"
	timeTag    = "\x08"
	terminator = "\x00"
	signBit    = 1 << 63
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

// UUID is a UUID in a tuple. Convert other types of UUIDs to it, as in UUID(id): without that, they count as bytes.
type UUID [16]byte

// String returns the usual form with hyphens.
func (id UUID) String() string { return uuid.UUID(id).String() }

// Key encodes a tuple as a key, a prefix or a bound. Keys sort like their tuples, and no part can affect another one.
//
// A part is a string, a slice or array of bytes, an integer, a float, a bool, a [UUID], a [time.Time], or the
// [Partition] of one of these. A string that is not UTF-8 counts as bytes. A time is rounded down to a microsecond. All
// floats sort after all integers, so write a constant score as 10.0.
//
// Key panics on a second partition key and on other types, including uint and uint64. Of the permitted types, only NaN
// and a time outside the years 1 to 9999 of UTC cause a panic. Check input for them.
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
	switch part := part.(type) {
	case UUID:
		return uuidTag + hex.EncodeToString(part[:])
	case time.Time:
		if !isInTimeRange(part) {
			panic(fmt.Sprintf("fulcrum: the time %v in a key is out of range; use the years 1 to 9999 of UTC", part))
		}
		return fmt.Sprintf("%s%016x", timeTag, uint64(part.UnixMicro())+integerOffset)
	}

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
	case reflect.Float32, reflect.Float64:
		return fmt.Sprintf("%s%016x", floatTag, orderedBits(value.Float()))
	case reflect.Bool:
		if value.Bool() {
			return boolTag + "01"
		}
		return boolTag + "00"
	case reflect.Slice, reflect.Array:
		if value.Type().Elem() == reflect.TypeFor[byte]() {
			bytes := make([]byte, value.Len())
			reflect.Copy(reflect.ValueOf(bytes), value)
			return bytesTag + escaper.Replace(string(bytes)) + terminator
		}
	}
	const kinds = "a string, bytes, a signed integer, a float, a bool, a UUID or a time.Time"
	panic(fmt.Sprintf("fulcrum: a part of a key has the type %T; use %s", part, kinds))
}

// orderedBits flips all bits of a negative float, because they grow with its magnitude. -0 counts as 0.
func orderedBits(number float64) uint64 {
	if math.IsNaN(number) {
		panic("fulcrum: NaN in a key has no order; use a number")
	}
	if number < 0 {
		return ^math.Float64bits(number)
	}
	return math.Float64bits(number) | signBit
}

// isInTimeRange reports whether the time types of all packages can hold a time.
func isInTimeRange(at time.Time) bool { return at.UTC().Year() >= 1 && at.UTC().Year() <= 9999 }

// Parts decodes the result of [Key]. Each part is a string, a []byte, an int64, a float64, a bool, a [UUID], a
// [time.Time] in UTC or a [PartitionKey]. It fails with [ErrInvalid] if the key is not a tuple.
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
	if text >= integerTag {
		rest := strings.TrimLeft(text[1:], "0123456789abcdef")
		return decodeDigits(text[:1], text[1:len(text)-len(rest)]), rest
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

// decodeDigits returns nil unless a tag and lower-case hexadecimal digits are the encoding of a part.
func decodeDigits(tag, digits string) any {
	if tag == boolTag && (digits == "00" || digits == "01") {
		return digits == "01"
	}
	if tag == uuidTag && len(digits) == 2*len(UUID{}) {
		return UUID(uuid.MustParse(digits))
	}
	if len(digits) != integerDigits {
		return nil
	}

	ordered, _ := strconv.ParseUint(digits, 16, 64)
	switch tag {
	case integerTag:
		return int64(ordered - integerOffset)
	case timeTag:
		if at := time.UnixMicro(int64(ordered - integerOffset)).UTC(); isInTimeRange(at) {
			return at
		}
	case floatTag:
		bits := ordered ^ signBit
		if ordered < signBit {
			bits = ^ordered
		}
		// -0 would encode as another key.
		if number := math.Float64frombits(bits); !math.IsNaN(number) && bits != signBit {
			return number
		}
	}
	return nil
}
