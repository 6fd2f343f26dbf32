package frontends

import (
	"fmt"
	"maps"
	"reflect"
	"slices"
	"strings"
)

// fields has the values of a response by their paths, such as "parts[1].allowed". Each value is a bool, an int64 or a
// string. A front end returns only the fields that its API has.
type fields map[string]any

// idField is the ID of a reservation. The reference does not predict it.
const idField = "id"

// estimateField is true if a decision says that its remaining units are an estimate. The reference does not predict it.
const estimateField = "remaining_is_estimate"

// fieldsOf returns the fields of a struct, under the names of their JSON tags. The path of a slice has its length.
func fieldsOf(v any) fields {
	f := fields{}
	f.add("", reflect.ValueOf(v))
	return f
}

func (f fields) add(path string, v reflect.Value) {
	switch v.Kind() {
	case reflect.Struct:
		for i := range v.NumField() {
			f.add(strings.TrimPrefix(path+"."+v.Type().Field(i).Tag.Get("json"), "."), v.Field(i))
		}
	case reflect.Slice:
		f[path] = int64(v.Len())
		for i := range v.Len() {
			f.add(fmt.Sprintf("%s[%d]", path, i), v.Index(i))
		}
	case reflect.Bool:
		f[path] = v.Bool()
	case reflect.String:
		f[path] = v.String()
	default:
		f[path] = v.Int()
		if v.Int() > unlimited/2 { // Under fixed windows, what remains of no limit falls with the key's usage.
			f[path] = int64(unlimited)
		}
	}
}

// lastName returns the last name in a path, such as "allowed" or "costs".
func lastName(path string) string {
	name, _, _ := strings.Cut(path[strings.LastIndex(path, ".")+1:], "[")
	return name
}

// with adds a field to f, unless f is nil, and returns f.
func (f fields) with(path string, value any) fields {
	if f != nil {
		f[path] = value
	}
	return f
}

// only removes the fields whose paths do not begin with prefix, and returns f.
func (f fields) only(prefix string) fields {
	maps.DeleteFunc(f, func(path string, _ any) bool { return !strings.HasPrefix(path, prefix) })
	return f
}

// without removes the fields with the given last name, and returns f.
func (f fields) without(name string) fields {
	maps.DeleteFunc(f, func(path string, _ any) bool { return lastName(path) == name })
	return f
}

// String lists the fields that are not zero.
func (f fields) String() string {
	var all []string
	for _, path := range slices.Sorted(maps.Keys(f)) {
		if !reflect.ValueOf(f[path]).IsZero() || path == "allowed" {
			all = append(all, fmt.Sprintf("%s=%v", path, f[path]))
		}
	}
	return "{" + strings.Join(all, " ") + "}"
}
