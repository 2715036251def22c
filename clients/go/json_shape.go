package fulcrum

import (
	"bytes"
	"encoding"
	"encoding/json"
	"math"
	"reflect"
	"slices"
	"time"
)

// A float keeps each decimal number of at most this many digits.
const float32Digits, float64Digits = 6, 15

// A type with one of these methods can do anything to a number.
var conversions = []reflect.Type{
	reflect.TypeFor[json.Marshaler](), reflect.TypeFor[json.Unmarshaler](),
	reflect.TypeFor[encoding.TextMarshaler](), reflect.TypeFor[encoding.TextUnmarshaler](),
}

// jsonShape is what a type shows about the decoding of its values. It saves most of them the check for rounding.
type jsonShape struct {
	// digits is the length of the numbers that every part of the type keeps or rejects.
	digits       int
	hasInterface bool
}

func shapeOf(root reflect.Type) jsonShape {
	shape := jsonShape{digits: math.MaxInt}
	shape.add(root, map[reflect.Type]bool{reflect.TypeFor[time.Time](): true})
	return shape
}

func (s *jsonShape) add(part reflect.Type, seen map[reflect.Type]bool) {
	if seen[part] {
		return
	}
	seen[part] = true
	if slices.ContainsFunc(conversions, reflect.PointerTo(part).Implements) {
		s.digits = 0
	}

	switch part.Kind() {
	case reflect.Float32:
		s.digits = min(s.digits, float32Digits)
	case reflect.Float64:
		s.digits = min(s.digits, float64Digits)
	case reflect.Interface:
		s.hasInterface = true
	case reflect.Pointer, reflect.Slice, reflect.Array, reflect.Map:
		s.add(part.Elem(), seen)
	case reflect.Struct:
		for field := range part.Fields() {
			s.add(field.Type, seen)
		}
	}
}

// keeps reports whether the type certainly does not round a number. An integer drops the sign of -0.
func (s jsonShape) keeps(number []byte) bool {
	digits, isNegative := bytes.CutPrefix(number, []byte("-"))
	if isNegative && len(bytes.Trim(digits, "0.")) == 0 {
		return false
	}
	return len(digits) <= s.digits && bytes.IndexByte(digits, 'e') < 0 && bytes.IndexByte(digits, 'E') < 0
}
