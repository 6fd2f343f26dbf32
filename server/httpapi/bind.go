package httpapi

import (
	"encoding/json"
	"fmt"
	"reflect"
	"strconv"
	"strings"
	"sync"
)

// A boundField is a field of a request's type, which may belong to an embedded struct.
type boundField struct {
	name  string
	index []int
	// fallback is the number in the field's tag "default", or nil.
	fallback any
	// acceptsNull is true if null is the same as an absent field. That holds for the optional fields without the tag
	// null:"refuse". The tag marks an amount for which an absent field selects another amount, because JavaScript
	// encodes NaN as null.
	acceptsNull bool
	isOptional  bool
}

// boundFields caches the result of fieldsOf for each type.
var boundFields sync.Map

// fieldsOf returns the fields of a struct type that have a JSON name.
func fieldsOf(t reflect.Type) []boundField {
	if fields, ok := boundFields.Load(t); ok {
		return fields.([]boundField)
	}
	var fields []boundField
	for _, f := range reflect.VisibleFields(t) {
		name, options, _ := strings.Cut(f.Tag.Get("json"), ",")
		if name == "" {
			continue
		}
		field := boundField{name: name, index: f.Index, isOptional: options == "omitempty"}
		field.acceptsNull = field.isOptional && f.Tag.Get("null") != "refuse"
		if text := f.Tag.Get("default"); text != "" {
			field.fallback = json.Number(text)
		}
		fields = append(fields, field)
	}
	boundFields.Store(t, fields)
	return fields
}

// A selfBinder is a value that has several forms in JSON. Its schema accepts any value, so its method does the validation.
type selfBinder interface {
	// bind stores a result of parseStrictly in the receiver, or says which forms are valid.
	bind(value any) *Violation
}

// bind stores a result of parseStrictly in target, and gives absent fields their defaults. The value must be valid under the
// schema of target's type. bind then fails only for:
//   - a name that is not in snake_case, which the validation has matched with a field of another spelling;
//   - a null that must not stand for an absent field, which the validation lets pass;
//   - an invalid value of a selfBinder;
//   - a number that JSON Schema counts as an integer although it is not written as one, because it may have been rounded.
func bind(target reflect.Value, value any) *Violation {
	if target.Kind() == reflect.Pointer {
		target.Set(reflect.New(target.Type().Elem()))
		target = target.Elem()
	}
	if binder, ok := reflect.TypeAssert[selfBinder](target.Addr()); ok {
		return binder.bind(value)
	}
	switch value := value.(type) {
	case map[string]any:
		if target.Kind() == reflect.Map {
			return bindMap(target, value)
		}
		return bindObject(target, value)
	case []any:
		target.Set(reflect.MakeSlice(target.Type(), len(value), len(value)))
		for i, element := range value {
			if v := bind(target.Index(i), element); v != nil {
				return v.within(fmt.Sprintf("[%d]", i))
			}
		}
	case json.Number:
		return bindNumber(target, value)
	case string:
		target.SetString(value)
	case bool:
		target.SetBool(value)
	}
	return nil
}

func bindMap(target reflect.Value, object map[string]any) *Violation {
	target.Set(reflect.MakeMapWithSize(target.Type(), len(object)))
	for name, value := range object {
		element := reflect.New(target.Type().Elem()).Elem()
		v := bind(element, value)
		// An empty object removes its entry, which a limit of NaN, encoded as null, must not do.
		if isEmptiedByNull := element.IsZero() && hasNull(value); v == nil && isEmptiedByNull {
			v = &Violation{Message: "expected a field that sets an exception, or {} to remove the entry"}
		}
		if v != nil {
			return v.within(fmt.Sprintf(".%.64s", name))
		}
		target.SetMapIndex(reflect.ValueOf(name), element)
	}
	return nil
}

// hasNull reports whether value is an object with a field that is null.
func hasNull(value any) bool {
	object, _ := value.(map[string]any)
	for _, field := range object {
		if field == nil {
			return true
		}
	}
	return false
}

// snakeCase has the characters of which the names of fields are made.
const snakeCase = "abcdefghijklmnopqrstuvwxyz_"

func bindObject(target reflect.Value, object map[string]any) *Violation {
	for name := range object {
		if strings.Trim(name, snakeCase) != "" {
			return &Violation{Message: fmt.Sprintf("there is no field %.64q: names are in snake_case", name)}
		}
	}
	for _, f := range fieldsOf(target.Type()) {
		value, isPresent := object[f.name]
		if isNull := isPresent && value == nil; isNull && !f.acceptsNull {
			return &Violation{Location: "." + f.name, Message: f.describeRefusedNull()}
		}
		if value == nil {
			value = f.fallback
		}
		if value == nil {
			continue
		}
		if v := bind(target.FieldByIndex(f.index), value); v != nil {
			return v.within("." + f.name)
		}
	}
	return nil
}

// describeRefusedNull returns the message for a null that the field does not accept.
func (f *boundField) describeRefusedNull() string {
	const message = "expected a value instead of null"
	switch {
	case f.fallback != nil:
		return fmt.Sprintf("%s: omit the field to get the default of %v", message, f.fallback)
	case f.isOptional:
		return message + ": omit the field if it has no value"
	}
	return message
}

func bindNumber(target reflect.Value, number json.Number) *Violation {
	if target.CanFloat() {
		x, _ := number.Float64() // The validation has parsed the number.
		target.SetFloat(x)
		return nil
	}
	n, err := strconv.ParseInt(string(number), 10, target.Type().Bits())
	if err != nil {
		return &Violation{Message: "expected an integer without a decimal point or an exponent"}
	}
	target.SetInt(n)
	return nil
}

// within prepends a step to the location of v, and returns v.
func (v *Violation) within(step string) *Violation {
	v.Location = step + v.Location
	return v
}
