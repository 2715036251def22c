package fulcrum

import (
	"bytes"
	"encoding"
	"encoding/json"
	"errors"
	"fmt"
	"reflect"
	"regexp"
	"slices"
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

func encodeJSON[V any](value V) ([]byte, error) {
	// Only a pointer lets the encoder find methods with pointer receivers, such as those of big.Int.
	encoded, err := json.Marshal(&value)
	if err != nil {
		return nil, err
	}
	if err := checkEncodable(reflect.ValueOf(&value), 0); err != nil {
		return nil, err
	}
	return encoded, scanJSON(encoded, func([]byte) {})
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

// maxJSONDepth is the limit of the decoder. It also ends cycles of embedded structs, which the encoder ignores.
const maxJSONDepth = 10_000

// checkEncodable finds what the encoder changes without an error.
func checkEncodable(value reflect.Value, depth int) error {
	if depth > maxJSONDepth {
		return errors.New("the value is nested too deeply")
	}
	if !value.IsValid() || encodesItself(value) {
		return nil
	}

	var members []reflect.Value
	switch value.Kind() {
	case reflect.String:
		return checkText([]byte(value.String()))
	case reflect.Pointer, reflect.Interface:
		return checkEncodable(value.Elem(), depth+1)
	case reflect.Slice, reflect.Array:
		if value.Type().Elem().Kind() == reflect.Uint8 {
			return nil
		}
		for index := range value.Len() {
			members = append(members, value.Index(index))
		}
	case reflect.Map:
		for key, member := range value.Seq2() {
			members = append(members, key, member)
		}
	case reflect.Struct:
		return checkFields(value, depth)
	}

	for _, member := range members {
		if err := checkEncodable(member, depth+1); err != nil {
			return err
		}
	}
	return nil
}

func checkFields(value reflect.Value, depth int) error {
	isOpaque := value.NumField() > 0
	for field, member := range value.Fields() {
		isVisible := field.IsExported() || (field.Anonymous && reflect.Indirect(member).Kind() == reflect.Struct)
		isOpaque = isOpaque && !isVisible
		if !isVisible || field.Tag.Get("json") == "-" {
			continue
		}
		if err := checkEncodable(member, depth+1); err != nil {
			return err
		}
	}
	if isOpaque && !value.IsZero() {
		return fmt.Errorf("JSON would store a %v as {}, because it exports no field", value.Type())
	}
	return nil
}

func encodesItself(value reflect.Value) bool {
	receiver := value.Type()
	if value.CanAddr() && receiver.Kind() != reflect.Pointer {
		receiver = reflect.PointerTo(receiver)
	}
	return receiver.Implements(reflect.TypeFor[json.Marshaler]()) ||
		receiver.Implements(reflect.TypeFor[encoding.TextMarshaler]())
}

// scanJSON visits the numbers of valid JSON. It fails if the decoder would drop a member or change a string.
func scanJSON(data []byte, visit func(number []byte)) error {
	if err := checkText(data); err != nil {
		return err
	}

	// names has the members of all open objects, and firstNames has the start of each object in it.
	names := make([][]byte, 0, 32)
	firstNames := make([]int, 0, 8)
	var lastString []byte
	for rest := data; len(rest) > 0; {
		token := rest[:tokenLength(rest)]
		rest = rest[len(token):]
		switch first := token[0]; {
		case first == '"':
			if lastString = token; hasHalfSurrogatePair(token) {
				return errors.New("a string has half of a surrogate pair")
			}
		case first == ':':
			names = append(names, unquote(lastString))
		case first == '{':
			firstNames = append(firstNames, len(names))
		case first == '}':
			start := firstNames[len(firstNames)-1]
			if err := checkDistinct(names[start:]); err != nil {
				return err
			}
			names, firstNames = names[:start], firstNames[:len(firstNames)-1]
		case startsNumber(first):
			visit(token)
		}
	}
	return nil
}

func checkDistinct(names [][]byte) error {
	slices.SortFunc(names, bytes.Compare)
	for index := 1; index < len(names); index++ {
		if bytes.Equal(names[index-1], names[index]) {
			return fmt.Errorf("an object has the name %.40q twice", string(names[index]))
		}
	}
	return nil
}

func startsNumber(first byte) bool { return first == '-' || ('0' <= first && first <= '9') }

// tokenLength returns the length of the number or string with which valid JSON continues, or else 1.
func tokenLength(text []byte) int {
	index := 1
	if startsNumber(text[0]) {
		for index < len(text) && (startsNumber(text[index]) || strings.IndexByte("+.eE", text[index]) >= 0) {
			index++
		}
		return index
	}
	if text[0] != '"' {
		return 1
	}

	for ; text[index] != '"'; index++ {
		if text[index] == '\\' {
			index++
		}
	}
	return index + 1
}

func unquote(token []byte) []byte {
	if bytes.IndexByte(token, '\\') >= 0 {
		var text string
		if json.Unmarshal(token, &text) == nil {
			return []byte(text)
		}
	}
	return token[1 : len(token)-1]
}

// jsonEscape matches a surrogate pair, half of one as a submatch, or the start of any other escape sequence.
var jsonEscape = regexp.MustCompile(`(?i)\\ud[89ab]..\\ud[c-f]..|(\\ud[89a-f])|\\.`)

func hasHalfSurrogatePair(token []byte) bool {
	hasEscape := bytes.IndexByte(token, '\\') >= 0
	if !hasEscape || (!bytes.Contains(token, []byte(`\ud`)) && !bytes.Contains(token, []byte(`\uD`))) {
		return false
	}
	isHalf := func(match [][]byte) bool { return len(match[1]) > 0 }
	return slices.ContainsFunc(jsonEscape.FindAllSubmatch(token, -1), isHalf)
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
