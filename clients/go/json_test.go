package fulcrum_test

import (
	"encoding/json"
	"errors"
	"math"
	"math/big"
	"os"
	"slices"
	"strings"
	"testing"
	"time"

	"fulcrum.example/fulcrum"
)

const rejected = "rejected"

func rewrite[V any](stored string) string {
	codec := fulcrum.JSON[V]()
	value, err := codec.Decode([]byte(stored))
	if err != nil {
		return rejected
	}
	return string(must(codec.Encode(value)))
}

func TestJSONMatchesTheSharedVectors(t *testing.T) {
	var vectors struct {
		Kept    [][]string
		Limited []struct {
			JSON   string
			KeptBy []string `json:"kept_by"`
		}
	}
	check(json.Unmarshal(must(os.ReadFile("../values.json")), &vectors))
	equal(t, len(vectors.Kept) > 0 && len(vectors.Limited) > 0, true)
	type doubles = map[string][]float64
	nest := func(text string) string { return `{"n":[` + text + `]}` }

	for _, spellings := range vectors.Kept {
		for _, stored := range spellings {
			equal(t, rewrite[any](nest(stored)), nest(stored))
			encoded := rewrite[doubles](nest(stored))
			if !slices.ContainsFunc(spellings, func(one string) bool { return nest(one) == encoded }) {
				t.Errorf("%s became %s", stored, encoded)
			}
		}
	}
	for _, vector := range vectors.Limited {
		for _, stored := range []string{vector.JSON, nest(vector.JSON)} {
			want := rejected
			if slices.Contains(vector.KeptBy, "go") {
				want = stored
			}
			equal(t, rewrite[any](stored), want)
			equal(t, rewrite[doubles](stored), rejected)
		}
	}
}

func TestATypeMayRenameOmitAndAddFieldsButNotRoundThem(t *testing.T) {
	type item struct {
		Price float32 `json:"price,omitempty"`
		Stock int     `json:"stock"`
	}
	equal(t, rewrite[item](`{"id": 123456789012345678901, "PRICE": 0.10}`), `{"price":0.1,"stock":0}`)
	for _, price := range []string{"16777217", "0.123456789", "1e-400", "1e60"} {
		equal(t, rewrite[item](`{"price":`+price+`,"stock":16777217}`), rejected)
	}
	equal(t, rewrite[big.Int](" 18446744073709551617"), "18446744073709551617")
	equal(t, rewrite[string](`"\ud83d\uDE00"`), `"😀"`)
	equal(t, rewrite[string]("\"\xff\""), rejected)
}

// widened stores a float32, and writes it as a float64.
type widened float32

func (w widened) MarshalJSON() ([]byte, error) { return json.Marshal(float64(w)) }

func TestShortNumbersAreCheckedIfAPartOfTheTypeCanChangeThem(t *testing.T) {
	type tree struct {
		Children map[string][]*tree `json:"c,omitempty"`
		Weight   float32            `json:"w,omitempty"`
		Extra    any                `json:"x,omitempty"`
	}
	equal(t, rewrite[tree](`{"c":{"a":[{"w":1234.5,"x":1.10}]}}`), `{"c":{"a":[{"w":1234.5,"x":1.10}]}}`)
	equal(t, rewrite[tree](`{"c":{"a":[{"w":16777217}]}}`), rejected)
	equal(t, rewrite[tree](`{"c":{"a":[],"b":[{"w":1}],"a":[]}}`), rejected)
	equal(t, rewrite[[]widened]("[0.1]"), rejected)
	equal(t, rewrite[int]("-0"), rejected)
}

func TestDecodingARecordAllocatesLittleMoreThanTheStandardLibrary(t *testing.T) {
	type user struct {
		ID   int64
		Name string
		At   time.Time
	}
	stored := []byte(`{"ID": 1234567890123456789, "Name": "Ada", "At": "2026-01-02T03:04:05Z"}`)
	decode := fulcrum.JSON[user]().Decode
	own := testing.AllocsPerRun(100, func() { must(decode(stored)) })
	standard := testing.AllocsPerRun(100, func() { check(json.Unmarshal(stored, new(user))) })
	if own > standard+8 {
		t.Errorf("got %v allocations, and the standard library has %v", own, standard)
	}
}

type caseless struct{ name string }

func (c caseless) MarshalText() ([]byte, error) { return []byte(strings.ToLower(c.name)), nil }

func TestJSONKeepsTheBytesAndTheDecodingOfVersion1(t *testing.T) {
	type record struct {
		Name  string
		List  []int
		Map   map[string]int
		Hash  [2]byte
		Wait  time.Duration
		Count int  `json:",omitempty"`
		Flag  bool `json:",string"`
	}
	const want = `{"Name":"\u003c","List":null,"Map":null,"Hash":[1,0],"Wait":5,"Flag":"true"}`
	equal(t, rewrite[record](`{"name":"a","NAME":"<","hash":[1],"wait":5,"Count":0,"flag":"true"}`), want)
	equal(t, rewrite[any](`{"b":1,"a":null}`), `{"a":null,"b":1}`)
	equal(t, rewrite[*record]("null"), "null")
}

func TestJSONRejectsValuesThatItWouldChange(t *testing.T) {
	encode := fulcrum.JSON[any]().Encode
	for _, value := range []any{
		math.NaN(), float32(math.Inf(1)), func() {}, "\xff", map[string]int{"\xff": 1}, errors.New("opaque"),
		*big.NewInt(7), map[caseless]int{{"a"}: 1, {"A"}: 2}, struct{ Name string }{"\xff"},
		json.RawMessage(`{"a":1,"a":2}`), json.RawMessage(`"\ud83d"`),
	} {
		if encoded, err := encode(map[string]any{"n": []any{value}}); err == nil {
			t.Errorf("a %T became %s", value, encoded)
		}
	}

	type cached struct {
		Err  error `json:"-"`
		hits int
	}
	must(encode([]any{nil, "\ufffd", []byte{0xff}, time.Now(), big.NewInt(7), struct{}{}, cached{errors.New(""), 1}}))
}
