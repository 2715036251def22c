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
func JSON[V any]() Codec[V] { return Codec[V]{Encode: encodeJSON[V], Decode: decodeJSON[V]} }

func encodeJSON[V any](value V) ([]byte, error) {
	// Only a pointer lets the encoder find methods with pointer receivers, such as those of big.Int.
	encoded, err := json.Marshal(&value)
	if err != nil {
		return nil, err
	}
	if err := checkEncodable(reflect.ValueOf(&value), 0); err != nil {
		return nil, err
	}
	_, err = scanJSON(encoded)
	return encoded, err
}

func decodeJSON[V any](stored []byte) (V, error) {
	var value V
	// The decoder would ignore the bytes after the first value.
	if !json.Valid(stored) {
		return value, json.Unmarshal(stored, &value)
	}
	numbers, err := scanJSON(stored)
	if err != nil {
		return value, err
	}

	decoder := json.NewDecoder(bytes.NewReader(stored))
	decoder.UseNumber()
	if err := decoder.Decode(&value); err != nil || len(numbers) == 0 {
		return value, err
	}

	// Only V knows which numbers it has rounded, and its encoding shows them. Without one, nothing is written back.
	encoded, err := json.Marshal(&value)
	if err != nil || bytes.Equal(encoded, stored) {
		return value, nil
	}
	encodedNumbers, err := scanJSON(encoded)
	if err != nil {
		return value, err
	}
	return value, checkNotRounded(numbers, encodedNumbers)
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

// scanJSON returns the numbers of valid JSON. It fails if the decoder would drop a member or change a string.
func scanJSON(data []byte) (numbers []string, _ error) {
	if err := checkText(data); err != nil {
		return nil, err
	}

	var openObjects []map[string]bool
	for rest := string(data); rest != ""; {
		token := rest[:tokenLength(rest)]
		rest = strings.TrimLeft(rest[len(token):], " \t\r\n")
		switch first := token[0]; {
		case first == '{':
			openObjects = append(openObjects, map[string]bool{})
		case first == '}':
			openObjects = openObjects[:len(openObjects)-1]
		case startsNumber(first):
			numbers = append(numbers, token)
		case first == '"' && hasHalfSurrogatePair(token):
			return nil, errors.New("a string has half of a surrogate pair")
		case strings.HasPrefix(rest, ":"):
			names := openObjects[len(openObjects)-1]
			name := unquote(token)
			if names[name] {
				return nil, fmt.Errorf("an object has the name %.40s twice", token)
			}
			names[name] = true
		}
	}
	return numbers, nil
}

func startsNumber(first byte) bool { return first == '-' || ('0' <= first && first <= '9') }

// tokenLength returns the length of the number or string with which valid JSON continues, or else 1.
func tokenLength(text string) int {
	if startsNumber(text[0]) {
		return len(text) - len(strings.TrimLeft(text, "0123456789+-.eE"))
	}
	if text[0] != '"' {
		return 1
	}

	index := 1
	for ; text[index] != '"'; index++ {
		if text[index] == '\\' {
			index++
		}
	}
	return index + 1
}

func unquote(token string) (text string) {
	if !strings.Contains(token, `\`) || json.Unmarshal([]byte(token), &text) != nil {
		return token[1 : len(token)-1]
	}
	return text
}

// jsonEscape matches a surrogate pair, half of one as a submatch, or the start of any other escape sequence.
var jsonEscape = regexp.MustCompile(`(?i)\\ud[89ab]..\\ud[c-f]..|(\\ud[89a-f])|\\.`)

func hasHalfSurrogatePair(token string) bool {
	if !strings.Contains(token, `\ud`) && !strings.Contains(token, `\uD`) {
		return false
	}
	isHalf := func(match []string) bool { return match[1] != "" }
	return slices.ContainsFunc(jsonEscape.FindAllStringSubmatch(token, -1), isHalf)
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
