package fulcrum

import (
	"bytes"
	"encoding/json"
	"encoding/json/jsontext"
	jsonv2 "encoding/json/v2"
	"fmt"
	"reflect"
	"strconv"
	"strings"
)

// JSON stores values with [encoding/json]. JSON[int64] also reads counters.
//
// A number in a value of the type any becomes a [json.Number]. Decoding rejects a number that V would round, and text
// that is not Unicode. Encoding rejects NaN, infinities, strings that are not UTF-8, and structs whose fields are all
// unexported. Both reject an object that has a name twice.
func JSON[V any]() Codec[V] {
	shape := shapeOf(reflect.TypeFor[V]())
	return Codec[V]{Encode: encodeJSON[V], Decode: func(stored []byte) (V, error) { return decodeJSON[V](stored, shape) }}
}

// encodingOptions give the bytes of [json.Marshal], but reject what it would change or drop.
var encodingOptions = jsonv2.JoinOptions(
	json.DefaultOptionsV1(), json.ReportErrorsWithLegacySemantics(false),
	jsontext.AllowDuplicateNames(false), jsontext.AllowInvalidUTF8(false),
)

func encodeJSON[V any](value V) ([]byte, error) {
	// Only a pointer lets the encoder find methods with pointer receivers, such as those of big.Int.
	return jsonv2.Marshal(&value, encodingOptions)
}

func decodeJSON[V any](stored []byte, shape jsonShape) (V, error) {
	var value, none V
	if err := unmarshalJSON(stored, &value, shape); err != nil {
		return none, err
	}
	mayRound := false
	if err := scanJSON(stored, func(number []byte) { mayRound = mayRound || !shape.keeps(number) }); err != nil {
		return none, err
	}
	if !mayRound {
		return value, nil
	}

	// Only V knows which numbers it has rounded, and its encoding shows them. Without one, nothing is written back.
	encoded, err := json.Marshal(&value)
	if err != nil || bytes.Equal(encoded, stored) {
		return value, nil
	}
	var numbers [2][]string
	for index, text := range [][]byte{stored, encoded} {
		collect := func(number []byte) { numbers[index] = append(numbers[index], string(number)) }
		if err := scanJSON(text, collect); err != nil {
			return value, err
		}
	}
	return value, checkNotRounded(numbers[0], numbers[1])
}

// unmarshalJSON uses a Decoder only for json.Number, because it copies the text and ignores what follows a value.
func unmarshalJSON(stored []byte, target any, shape jsonShape) error {
	if !shape.hasInterface || !json.Valid(stored) {
		return json.Unmarshal(stored, target)
	}
	decoder := json.NewDecoder(bytes.NewReader(stored))
	decoder.UseNumber()
	return decoder.Decode(target)
}

// scanJSON visits the numbers of a text. It rejects a repeated name and invalid Unicode, which [json.Unmarshal] accepts.
func scanJSON(text []byte, visit numberVisitor) error { return jsonv2.Unmarshal(text, &visit) }

type numberVisitor func(number []byte)

func (visit numberVisitor) UnmarshalJSONFrom(decoder *jsontext.Decoder) error {
	for {
		if decoder.PeekKind() == jsontext.KindNumber {
			number, err := decoder.ReadValue()
			if err != nil {
				return err
			}
			visit(number)
		} else if _, err := decoder.ReadToken(); err != nil {
			return err
		}
		if decoder.StackDepth() == 0 {
			return nil
		}
	}
}

// checkNotRounded fails if the encoding has replaced a stored number with a nearly equal one. Positions do not count,
// because a type can rename, reorder, omit and add fields.
func checkNotRounded(stored, encoded []string) error {
	surplus := map[decimal]int{}
	for _, number := range stored {
		surplus[decimalOf(number)]--
	}
	for _, number := range encoded {
		surplus[decimalOf(number)]++
	}

	isNew := map[float32]bool{}
	for _, number := range encoded {
		if surplus[decimalOf(number)] > 0 {
			isNew[float32(nearestFloat(number, 32))] = true
			isNew[float32(nearestFloat(number, 64))] = true
		}
	}
	for _, number := range stored {
		exact := decimalOf(number)
		// The option omitempty leaves no trace of a number that has become 0.
		underflows := exact.digits != "" && nearestFloat(number, 64) == 0
		isReplaced := isNew[float32(nearestFloat(number, 32))] || isNew[float32(nearestFloat(number, 64))]
		if surplus[exact] < 0 && (underflows || isReplaced) {
			return fmt.Errorf("the type would round the number %.40s; use a wider type, or json.Number", number)
		}
	}
	return nil
}

// nearestFloat is infinite if the number is out of range.
func nearestFloat(number string, bits int) float64 {
	float, _ := strconv.ParseFloat(number, bits)
	return float
}

// decimal is the exact value of a number, which all its spellings share: 0.digits times 10 to the power of exponent.
type decimal struct {
	isNegative bool
	digits     string
	exponent   int64
}

func decimalOf(number string) decimal {
	mantissa, written, _ := strings.Cut(strings.ToLower(number), "e")
	whole, fraction, _ := strings.Cut(mantissa, ".")
	digits := strings.TrimLeft(whole+fraction, "-0")

	exact := decimal{isNegative: number[0] == '-', digits: strings.TrimRight(digits, "0")}
	if digits != "" {
		// The result is 0 without an exponent, and is clamped far beyond the range of floats.
		exponent, _ := strconv.ParseInt(written, 10, 32)
		exact.exponent = exponent + int64(len(digits)-len(fraction))
	}
	return exact
}
