package fulcrum_test

import (
	"encoding/hex"
	"encoding/json"
	"math"
	"os"
	"strconv"
	"testing"
	"time"
	"uuid"

	"fulcrum.example/fulcrum"
)

type vectorPart struct {
	Bytes, Text, Int, Float, UUID *string
	Bool                          *bool
	Time                          *time.Time
	Partition                     *vectorPart
}

func (p vectorPart) value() any {
	switch {
	case p.Bytes != nil:
		return must(hex.DecodeString(*p.Bytes))
	case p.Text != nil:
		return *p.Text
	case p.Int != nil:
		return must(strconv.ParseInt(*p.Int, 10, 64))
	case p.Float != nil:
		return must(strconv.ParseFloat(*p.Float, 64))
	case p.Bool != nil:
		return *p.Bool
	case p.UUID != nil:
		return fulcrum.UUID(uuid.MustParse(*p.UUID))
	case p.Time != nil:
		return *p.Time
	default:
		return fulcrum.Partition(p.Partition.value())
	}
}

func TestKeysMatchTheSharedVectors(t *testing.T) {
	var vectors struct {
		Ascending []struct {
			Parts []vectorPart
			Hex   string
		}
		NotTuples []string `json:"not_tuples"`
	}
	check(json.Unmarshal(must(os.ReadFile("../keys.json")), &vectors))
	equal(t, len(vectors.Ascending) > 0 && len(vectors.NotTuples) > 0, true)

	previous := ""
	for _, vector := range vectors.Ascending {
		var parts []any
		for _, part := range vector.Parts {
			parts = append(parts, part.value())
		}
		key := fulcrum.Key(parts...)
		equal(t, hex.EncodeToString([]byte(key)), vector.Hex)
		equal(t, must(fulcrum.Parts(key)), parts)
		equal(t, previous < key, true)
		previous = key
	}
	for _, other := range vectors.NotTuples {
		fails(t, errOf(fulcrum.Parts(string(must(hex.DecodeString(other))))), fulcrum.ErrInvalid)
	}
}

func TestKeysAcceptNamedTypesAndAnyString(t *testing.T) {
	type name string
	key := fulcrum.Key(name("a"), uint8(7), [2]byte{1, 2}, "\xff")
	equal(t, must(fulcrum.Parts(key)), []any{"a", int64(7), []byte{1, 2}, []byte{0xff}})
}

func TestEqualValuesGiveOneKey(t *testing.T) {
	early := time.Unix(0, -1).In(time.FixedZone("", 3600))
	equal(t, fulcrum.Key(math.Copysign(0, -1), float32(9.5), early), fulcrum.Key(0.0, 9.5, time.UnixMicro(-1)))
}

func TestAUUIDOfAnotherPackageStaysBytes(t *testing.T) {
	id := uuid.Max()
	equal(t, fulcrum.Key(id), fulcrum.Key(id[:]))
}

func TestKeysRejectOtherTypes(t *testing.T) {
	one := fulcrum.Partition(1)
	for _, parts := range [][]any{
		{math.NaN()}, {time.Time{}.Add(-1)}, {time.Unix(1<<62, 0)},
		{nil}, {uint64(1)}, {[]string{"a"}}, {one, one}, {fulcrum.Partition(one)},
	} {
		func() {
			defer func() { equal(t, recover() != nil, true) }()
			fulcrum.Key(parts...)
		}()
	}
}

func TestEachKeyWithPartsIsTheEncodingOfThem(t *testing.T) {
	pieces := []string{
		"\x00", "\x01", "\x02", "\x03", "{", "|", "}", "a", "\xff", "\x03a\x00", "\x04800000000000000a", "\x04800000000000000A",
	}
	tuples := 0
	var extend func(key string, length int)
	extend = func(key string, length int) {
		if parts, err := fulcrum.Parts(key); err == nil {
			equal(t, fulcrum.Key(parts...), key)
			tuples++
		}
		for _, piece := range pieces {
			if length > 0 {
				extend(key+piece, length-1)
			}
		}
	}
	extend("", 4)
	equal(t, tuples > 100, true)
}
