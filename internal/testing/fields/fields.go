// Package fields tests that a conversion between two types does not drop a field.
package fields

import (
	"encoding/json"
	"maps"
	"reflect"
	"slices"
	"strings"
	"testing"
)

// CheckConversion changes each exported field of a source value, one at a time, and fails the test if the
// JSON encoding of the converted value stays the same. It descends into structs, pointers, slices and maps
// of pointers, so the source may be a protobuf message. newSource returns a new copy of the value to
// start from.
//
// omitted maps the paths of the fields that the conversion is meant to drop, such as "Record.Note", to the
// reasons. The test also fails if one of those fields is not dropped, or does not exist. The path of a struct
// stands for all of its fields that are dropped.
func CheckConversion[Source, Result any](t testing.TB, newSource func() *Source, convert func(*Source) Result, omitted map[string]string) {
	t.Helper()
	encode := func(source *Source) string {
		text, err := json.Marshal(convert(source))
		if err != nil {
			t.Fatal(err)
		}
		return string(text)
	}
	dropped := make(map[string]bool)
	ChangeEach(t, newSource, func(field string, before, after *Source) {
		if encode(before) != encode(after) {
			return
		}
		path := field
		for omitted[path] == "" && strings.Contains(path, ".") {
			path = path[:strings.LastIndexByte(path, '.')]
		}
		dropped[path] = true
		if omitted[path] == "" {
			t.Errorf("the conversion drops the field %s of %T", field, (*Source)(nil))
		}
	})
	for _, path := range slices.Sorted(maps.Keys(omitted)) {
		if !dropped[path] {
			t.Errorf("the field %s is listed as omitted, but it is converted or does not exist", path)
		}
	}
}

// ChangeEach calls check once for each field that CheckConversion would change, with the path of the field and
// two source values that differ only in that field.
func ChangeEach[Source any](t testing.TB, newSource func() *Source, check func(path string, before, after *Source)) {
	t.Helper()
	for _, f := range listLeaves(reflect.TypeFor[Source](), nil) {
		before, after := newSource(), newSource()
		f.reach(reflect.ValueOf(before))
		change(t, f.reach(reflect.ValueOf(after)))
		check(f.path, before, after)
	}
}

// Advise logs where a new field must be added, if the test has failed by its end.
func Advise(t testing.TB, where string) {
	t.Helper()
	t.Cleanup(func() {
		t.Helper()
		if t.Failed() {
			t.Logf("If the field is new, add it to %s. See the recipes in docs/changing-the-code.md.", where)
		}
	})
}

// A leaf is a field that is changed as a whole.
type leaf struct {
	path    string // the names of the fields that lead to the leaf, joined by dots
	indexes []int  // the indexes of those fields in their structs
}

// listLeaves returns the leaves of a struct type. A field whose type is that of an enclosing struct is a leaf.
func listLeaves(structType reflect.Type, enclosing []reflect.Type) (leaves []leaf) {
	enclosing = append(slices.Clip(enclosing), structType)
	for i := range structType.NumField() {
		field := structType.Field(i)
		if !field.IsExported() {
			continue
		}
		inner := field.Type
		for inner.Kind() == reflect.Pointer || inner.Kind() == reflect.Slice || inner.Kind() == reflect.Map {
			inner = inner.Elem()
		}
		if inner.Kind() != reflect.Struct || slices.Contains(enclosing, inner) {
			leaves = append(leaves, leaf{field.Name, []int{i}})
			continue
		}
		for _, f := range listLeaves(inner, enclosing) {
			leaves = append(leaves, leaf{field.Name + "." + f.path, append([]int{i}, f.indexes...)})
		}
	}
	return leaves
}

// reach returns the leaf within v, and creates the values that contain it.
func (f leaf) reach(v reflect.Value) reflect.Value {
	for _, i := range f.indexes {
		v = element(v).Field(i)
	}
	return v
}

// element follows pointers, the first elements of slices, and the elements of maps with the zero key from v. It
// creates those that are missing.
func element(v reflect.Value) reflect.Value {
	switch {
	case v.Kind() == reflect.Pointer:
		if v.IsNil() {
			v.Set(reflect.New(v.Type().Elem()))
		}
		return element(v.Elem())
	case v.Kind() == reflect.Slice:
		if v.Len() == 0 {
			v.Set(reflect.MakeSlice(v.Type(), 1, 1))
		}
		return element(v.Index(0))
	case v.Kind() == reflect.Map && v.Type().Elem().Kind() == reflect.Pointer:
		if v.IsNil() {
			v.Set(reflect.MakeMap(v.Type()))
		}
		key := reflect.Zero(v.Type().Key())
		if !v.MapIndex(key).IsValid() {
			v.SetMapIndex(key, reflect.New(v.Type().Elem().Elem()))
		}
		return element(v.MapIndex(key))
	}
	return v
}

// change gives a leaf another value.
func change(t testing.TB, v reflect.Value) {
	t.Helper()
	v = element(v)
	switch {
	case v.Kind() == reflect.Struct: // The leaf has an enclosing type, and creating its element has changed it.
	case v.Kind() == reflect.Bool:
		v.SetBool(!v.Bool())
	case v.Kind() == reflect.String:
		v.SetString(v.String() + "x")
	case v.CanInt():
		v.SetInt(v.Int() + 1)
	case v.CanUint():
		v.SetUint(v.Uint() + 1)
	case v.CanFloat():
		v.SetFloat(v.Float() + 1)
	default:
		t.Fatalf("cannot change a value of the type %v", v.Type())
	}
}
