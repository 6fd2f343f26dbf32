package httpapi

import (
	"encoding/json"
	"errors"
	"fmt"
	"strings"
	"unicode/utf8"
)

// maxValues bounds the fields and elements of a body. Each takes far more memory than text, above all if it
// causes a validation error. The largest batch of keys has less than half as many.
const maxValues = 30_000

// unmarshalStrictly is json.Unmarshal for request bodies. huma calls it twice: first with a *any,
// whose value it validates, and then with the body's type. The first call refuses all texts for
// which the two values could differ, such as {"cost": 1, "Cost": -1}, and those that json.Unmarshal
// would silently alter.
func unmarshalStrictly(data []byte, v any) error {
	fields, values := countFields(data)
	if values > maxValues {
		return fmt.Errorf("the body has more than %d values", maxValues)
	}
	generic, ok := v.(*any)
	err := json.Unmarshal(data, v)
	if wrong, isType := errors.AsType[*json.UnmarshalTypeError](err); isType && wrong.Field != "" {
		return fmt.Errorf("%s: got the %s, want an integer without a decimal point or an exponent", wrong.Field, wrong.Value)
	}
	if err != nil || !ok {
		return err
	}
	if !utf8.Valid(data) {
		return errors.New("the body is not valid UTF-8")
	}
	if err := checkFields(*generic, &fields); err != nil {
		return err
	}
	if fields != 0 {
		return errors.New("an object has the same field twice")
	}
	return nil
}

// countFields returns the number of fields in all objects of a JSON text, and about the number of
// its values.
func countFields(data []byte) (fields, values int) {
	inString := false
	for i := 0; i < len(data); i++ {
		switch c := data[i]; {
		case c == '"':
			inString = !inString
		case inString && c == '\\':
			i++
		case !inString && c == ':':
			fields++
		case !inString && (c == ',' || c == '[' || c == '{'):
			values++
		}
	}
	return fields, values
}

// checkFields subtracts the number of fields in v from fields. It refuses names that json.Unmarshal might
// match with a field of another spelling, and null, which is what JavaScript makes of a cost of NaN.
func checkFields(v any, fields *int) error {
	switch v := v.(type) {
	case []any:
		for _, element := range v {
			if err := checkFields(element, fields); err != nil {
				return err
			}
		}
	case map[string]any:
		*fields -= len(v)
		for name, value := range v {
			if strings.ContainsFunc(name, func(r rune) bool { return r != '_' && (r < 'a' || r > 'z') }) {
				return fmt.Errorf("there is no field %.64q: names are in snake_case", name)
			}
			if value == nil {
				return fmt.Errorf("the field %.64q is null: give it a value, or leave it out", name)
			}
			if err := checkFields(value, fields); err != nil {
				return err
			}
		}
	}
	return nil
}
