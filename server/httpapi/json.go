package httpapi

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"reflect"
	"unicode/utf8"

	"github.com/danielgtaylor/huma/v2"
)

// maxValues bounds the fields and elements of a body. Each takes far more memory than text, above all if it
// causes a validation error. The largest batch of keys has less than half as many.
const maxValues = 30_000

// A bodyDecoder decodes the JSON bodies of one type. huma would parse each text twice, once to validate it and once to
// fill in the type. A bodyDecoder parses it once, lets huma validate the result, and copies that into the type.
type bodyDecoder struct {
	registry huma.Registry
	schema   *huma.Schema
	fields   []scannedField
}

// newBodyDecoder adds the schema of a struct type to registry, and returns a decoder for that type.
func newBodyDecoder(registry huma.Registry, t reflect.Type) *bodyDecoder {
	ref := registry.Schema(t, true, "")
	return &bodyDecoder{registry, ref, scannedFieldsOf(t, registry.SchemaFromRef(ref.Ref))}
}

// decode stores the body data in target, which must be the zero value of the decoder's type.
func (d *bodyDecoder) decode(data []byte, target reflect.Value) *Problem {
	if d.scan(data, target) {
		return nil
	}
	target.SetZero()
	return d.decodeAny(data, target)
}

// decodeAny is the general form of decode. It defines which bodies are valid, and reports all errors.
func (d *bodyDecoder) decodeAny(data []byte, target reflect.Value) *Problem {
	const location = "body"
	value, err := parseStrictly(data)
	if err != nil {
		return problemWith(http.StatusBadRequest, Violation{location, err.Error()})
	}
	var checked validation
	checked.path.Push(location)
	huma.Validate(d.registry, d.schema, &checked.path, huma.ModeWriteToServer, value, &checked.result)
	if violations := checked.violations(); len(violations) > 0 {
		return problemWith(http.StatusUnprocessableEntity, violations...)
	}
	if v := bind(target, value); v != nil {
		return problemWith(http.StatusUnprocessableEntity, *v.within(location))
	}
	return nil
}

// A validation is the state of huma.Validate.
type validation struct {
	path   huma.PathBuffer
	result huma.ValidateResult
}

// violations returns the errors that the validation has found. Unlike those of huma, they have a
// bounded size, and do not repeat the request's values.
func (v *validation) violations() []Violation {
	return convertAll(v.result.Errors, func(err error) Violation {
		detail, _ := errors.AsType[*huma.ErrorDetail](err) // Validate reports no other errors.
		return violationOf(detail)
	})
}

// parseStrictly parses a JSON text, with numbers as json.Number. It refuses the texts that encoding/json would silently
// alter, such as {"cost": 1, "cost": -1}.
func parseStrictly(data []byte) (value any, _ error) {
	fields, values := countFields(data)
	if values > maxValues {
		return nil, fmt.Errorf("the body has more than %d values", maxValues)
	}
	decoder := json.NewDecoder(bytes.NewReader(data))
	decoder.UseNumber()
	if err := decoder.Decode(&value); err != nil {
		return nil, fmt.Errorf("the body is not valid JSON: %w", err)
	}
	if len(bytes.Trim(data[decoder.InputOffset():], " \t\r\n")) > 0 {
		return nil, errors.New("the body has text after its JSON value")
	}
	if !utf8.Valid(data) {
		return nil, errors.New("the body is not valid UTF-8")
	}
	if err := checkFields(value, &fields); err != nil {
		return nil, err
	}
	if fields != 0 {
		return nil, errors.New("an object has the same field twice")
	}
	return value, nil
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
		case inString:
		case c == ':':
			fields++
		case c == ',', c == '[', c == '{':
			values++
		}
	}
	return fields, values
}

// checkFields subtracts the number of fields in v from fields, which lets the caller detect duplicates. It returns an error for
// a number beyond the range of a float64.
func checkFields(v any, fields *int) error {
	switch v := v.(type) {
	case json.Number:
		if _, err := v.Float64(); err != nil {
			return fmt.Errorf("the number %.64s is out of range", v)
		}
	case []any:
		for _, element := range v {
			if err := checkFields(element, fields); err != nil {
				return err
			}
		}
	case map[string]any:
		*fields -= len(v)
		for _, value := range v {
			if err := checkFields(value, fields); err != nil {
				return err
			}
		}
	}
	return nil
}
