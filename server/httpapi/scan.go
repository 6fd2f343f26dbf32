package httpapi

import (
	"bytes"
	"encoding/json"
	"reflect"
	"slices"
	"strings"
	"unicode/utf8"

	"github.com/danielgtaylor/huma/v2"
	"github.com/tidwall/gjson"
)

// maxScannedBody bounds the bodies that scan reads, in bytes, and so the depth of gjson's recursion.
const maxScannedBody = 2 << 10

// A scannedField is a field of a body's type, together with its rules.
type scannedField struct {
	boundField
	schema     *huma.Schema
	isRequired bool
}

// scannedFieldsOf returns the fields of the struct type t, whose schema is object.
func scannedFieldsOf(t reflect.Type, object *huma.Schema) []scannedField {
	return convertAll(fieldsOf(t), func(f boundField) scannedField {
		return scannedField{f, object.Properties[f.name], slices.Contains(object.Required, f.name)}
	})
}

// scan decodes the most common kind of body without building a map: a small, valid object of strings
// without escapes, numbers and booleans. It has no rules of its own, because it validates and binds
// each value as decodeAny does. For any other body, scan returns false and may have changed target.
func (d *bodyDecoder) scan(data []byte, target reflect.Value) bool {
	if !isPlainJSON(data) {
		return false
	}
	object := gjson.ParseBytes(data)
	if !object.IsObject() {
		return false
	}
	isPresent := make([]bool, len(d.fields))
	var v validation
	for name, member := range object.ForEach {
		i := slices.IndexFunc(d.fields, func(f scannedField) bool { return f.name == name.Str })
		if i < 0 || isPresent[i] {
			return false
		}
		isPresent[i] = true
		value := scalarOf(&member)
		if value == nil {
			return false
		}
		huma.Validate(d.registry, d.fields[i].schema, &v.path, huma.ModeWriteToServer, value, &v.result)
		if len(v.result.Errors) > 0 || bind(target.FieldByIndex(d.fields[i].index), value) != nil {
			return false
		}
	}
	for i, f := range d.fields {
		switch {
		case isPresent[i]:
		case f.isRequired:
			return false
		case f.fallback != nil && bind(target.FieldByIndex(f.index), f.fallback) != nil:
			return false
		}
	}
	return true
}

// isPlainJSON reports whether data is a small and valid JSON text without escapes. Parsers differ in
// how they treat some escapes, such as half of a surrogate pair.
func isPlainJSON(data []byte) bool {
	if len(data) > maxScannedBody || bytes.IndexByte(data, '\\') >= 0 {
		return false
	}
	return utf8.Valid(data) && gjson.ValidBytes(data)
}

// scalarOf returns a string, a number or a boolean as parseStrictly does, and nil for any other value.
func scalarOf(value *gjson.Result) any {
	switch value.Type {
	case gjson.String:
		return strings.Clone(value.Str) // The node's statistics keep keys, and must not keep the whole body.
	case gjson.Number:
		return json.Number(value.Raw)
	case gjson.True, gjson.False:
		return value.Type == gjson.True
	}
	return nil
}
