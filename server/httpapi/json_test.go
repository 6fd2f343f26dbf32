package httpapi

import (
	"encoding/json"
	"maps"
	"net/http"
	"reflect"
	"slices"
	"testing"

	"github.com/danielgtaylor/huma/v2"
)

// FuzzDecodeBody checks, for the type of every body, that decoding never panics, and that a body that is accepted gets the
// values that encoding/json would give it. A body that scan accepts must have the same result in the general decoder.
func FuzzDecodeBody(f *testing.F) {
	for _, text := range []string{
		`{"policy": "p", "key": "k"}`,
		`{"policy": "p", "key": "\u00e9\"", "cost": 3, "plan": "pro", "any_of": true, "also": [{"policy": "q", "key": ""}]}`,
		`{"policy": "p", "key": "k", "ttl_ms": 1000, "also": [{"policy": "q", "key": "k", "cost": 9007199254740991, "final": true}]}`,
		`{"policy": "p", "changes": [{"key": "k", "weight": 2.5, "period_end_ms": 31, "blocked": false, "note": ""}]}`,
		`{"policy": "p", "key": "k", "limit": 5, "expires_at_ms": 0}`, `{"policy": "p", "key": "k", "amount": 1e2}`,
		`{"policy": "p", "key": "k", "amount": 1, "charged_at_ms": 900000000000}`,
		`{"costs": [0, 1]}`, `{"cost": 0}`, `{"costs": [null]}`, `{"id": "x"}`, `{"policy": "p", "key": "k", "also": [null]}`, `null`, `[]`,
		`{"policy": "p", "key": "k", "key": "j"}`, `{"policy": "p", "Key": "k"}`, `{"policy": "", "key": "k"}`, `{"policy": "p", "key": 1}`,
		`{"policy": "p", "key": "\ud800\u0041"}`, "{\"policy\": \"p\", \"key\": \"\xff\"}", "{\"policy\": \"p\", \"key\": \"\t\"}",
		`{"policy": "p", "key": -7, "also": [{"policy": "q", "key": 18446744073709551617}]}`, `{"policy": "p", "key": 1.0}`,
		`{"policy": "p", "key": "k"} x`, `{"policy": "p", "key": "k",}`, `{"policy": "p", "key": "k", "cost": 01}`,
		`{"policy": "p", "changes": [{"key": "k", "weight": 1e999}]}`, `{"policy": "p", "key": "k", "weight": 1e999}`,
	} {
		f.Add([]byte(text))
	}
	doc := new(Server).addOperations(http.NewServeMux()).OpenAPI()
	registry := doc.Components.Schemas
	var bodies []reflect.Type
	for path, item := range doc.Paths {
		if item.Post == nil || item.Post.RequestBody.Content[yamlType] != nil {
			continue
		}
		schema := item.Post.RequestBody.Content["application/json"].Schema
		typ := registry.TypeFromRef(schema.Ref)
		full, err := json.Marshal(valueWithAllFields(registry, schema))
		if p := newBodyDecoder(registry, typ).decode(full, reflect.New(typ).Elem()); err != nil || p != nil {
			f.Errorf("%s refuses %s: %v, %v", path, full, err, p)
		}
		f.Add(full)
		checkNulls(f, registry, schema)
		checkScan(f, registry, schema)
		bodies = append(bodies, typ)
	}
	f.Fuzz(func(t *testing.T, data []byte) {
		for _, typ := range bodies {
			decoder, got, want := newBodyDecoder(registry, typ), reflect.New(typ), reflect.New(typ)
			scanAndCompare(t, decoder, typ, data)
			if decoder.decode(data, got.Elem()) != nil {
				continue
			}
			if err := json.Unmarshal(data, want.Interface()); err != nil {
				t.Fatalf("%v has accepted %q, which encoding/json refuses: %v", typ, data, err)
			}
			setDefaults(t, want.Elem())
			if !reflect.DeepEqual(got.Interface(), want.Interface()) {
				t.Fatalf("decoding %q: got %+v, want %+v", data, got.Elem(), want.Elem())
			}
		}
	})
}

// UnmarshalJSON lets FuzzDecodeBody compare chargeTime.bind with encoding/json.
func (t *chargeTime) UnmarshalJSON(data []byte) error {
	var text string
	if json.Unmarshal(data, &text) == nil && text == "now" {
		t.isNow = true
		return nil
	}
	return json.Unmarshal(data, &t.ms)
}

// UnmarshalJSON does the same for chargedKey.bind.
func (k *chargedKey) UnmarshalJSON(data []byte) error {
	if json.Unmarshal(data, (*string)(k)) == nil {
		return nil
	}
	if string(data) == "-0" {
		data = data[1:]
	}
	return json.Unmarshal(data, (*json.Number)(k))
}

// scanAndCompare reports whether scan accepts data. If it does, the general decoder must accept data with the same result.
func scanAndCompare(t testing.TB, decoder *bodyDecoder, typ reflect.Type, data []byte) bool {
	scanned, decoded := reflect.New(typ).Elem(), reflect.New(typ).Elem()
	if !decoder.scan(data, scanned) {
		return false
	}
	if p := decoder.decodeAny(data, decoded); p != nil || !reflect.DeepEqual(scanned.Interface(), decoded.Interface()) {
		t.Fatalf("%q: scan returns %+v, but the general decoder returns %+v, %v", data, scanned, decoded, p)
	}
	return true
}

// checkScan checks that scan and the general decoder agree on flat bodies: those with the required fields and one more, and
// those with all fields but one. It fails if a schema gets a rule about several fields, which scan would not apply.
func checkScan(f *testing.F, registry huma.Registry, ref *huma.Schema) {
	typ, schema := registry.TypeFromRef(ref.Ref), registry.SchemaFromRef(ref.Ref)
	all := valueWithAllFields(registry, schema).(map[string]any)
	maps.DeleteFunc(all, func(name string, _ any) bool {
		return schema.Properties[name].Type == huma.TypeArray || schema.Properties[name].Type == huma.TypeObject
	})
	objects := []map[string]any{all}
	for one := range all {
		few, most := maps.Clone(all), maps.Clone(all)
		maps.DeleteFunc(few, func(name string, _ any) bool { return name != one && !slices.Contains(schema.Required, name) })
		delete(most, one)
		objects = append(objects, few, most)
	}
	decoder := newBodyDecoder(registry, typ)
	for _, object := range objects {
		text, _ := json.Marshal(object)
		if !scanAndCompare(f, decoder, typ, text) && decoder.decodeAny(text, reflect.New(typ).Elem()) == nil {
			f.Fatalf("%v: scan leaves the plain body %s to the general decoder", typ, text)
		}
	}
}

// checkNulls checks that each optional field of a body may be null, unless it is an amount, and that each optional list may be empty.
func checkNulls(f *testing.F, registry huma.Registry, ref *huma.Schema) {
	typ, schema := registry.TypeFromRef(ref.Ref), registry.SchemaFromRef(ref.Ref)
	for name, field := range schema.Properties {
		isAccepted := func(value any) bool {
			object := valueWithAllFields(registry, schema).(map[string]any)
			object[name] = value
			text, err := json.Marshal(object)
			f.Add(text)
			return err == nil && newBodyDecoder(registry, typ).decode(text, reflect.New(typ).Elem()) == nil
		}
		isOptional := !slices.Contains(schema.Required, name)
		// A settlement without cost needs costs, so null cannot stand for another amount there.
		isAmount := name == "permits" || name == "for_ms" || name == "cost" && typ != reflect.TypeFor[SettleRequest]()
		if got := isAccepted(nil); got != (isOptional && !isAmount) {
			f.Errorf("%v accepts null for %s: %t", typ, name, got)
		}
		mayBeEmpty := isOptional || name == "checks" // All checks of a batch may have been canceled.
		if field.Type == huma.TypeArray && isAccepted([]any{}) != mayBeEmpty {
			f.Errorf("%v accepts an empty list for %s: %t", typ, name, !mayBeEmpty)
		}
	}
}

// valueWithAllFields returns a valid value of a schema in which no field is absent, and no list or map is empty.
func valueWithAllFields(registry huma.Registry, s *huma.Schema) any {
	switch {
	case s.Ref != "":
		return valueWithAllFields(registry, registry.SchemaFromRef(s.Ref))
	case len(s.Enum) > 0:
		return s.Enum[0]
	case s.Maximum != nil && *s.Maximum == 0:
		return 0
	case s.Minimum != nil:
		return max(1, *s.Minimum)
	case s.Type == "": // Only a selfBinder has no type, and each accepts this value.
		return chargedNow
	case s.Type == huma.TypeArray:
		return []any{valueWithAllFields(registry, s.Items)}
	case s.Type != huma.TypeObject:
		return map[string]any{huma.TypeString: "x", huma.TypeBoolean: true, huma.TypeInteger: 1, huma.TypeNumber: 1}[s.Type]
	}
	object := make(map[string]any)
	for name, field := range s.Properties {
		object[name] = valueWithAllFields(registry, field)
	}
	if element, isMap := s.AdditionalProperties.(*huma.Schema); isMap {
		object["Per-10s"] = valueWithAllFields(registry, element)
	}
	return object
}

// setDefaults gives each field within v that is zero the value of its tag "default".
func setDefaults(t *testing.T, v reflect.Value) {
	switch v.Kind() {
	case reflect.Slice:
		for i := range v.Len() {
			setDefaults(t, v.Index(i))
		}
	case reflect.Struct:
		for i := range v.NumField() {
			setDefaults(t, v.Field(i))
			if text := v.Type().Field(i).Tag.Get("default"); text != "" && v.Field(i).IsZero() {
				if err := json.Unmarshal([]byte(text), v.Field(i).Addr().Interface()); err != nil {
					t.Fatal(err)
				}
			}
		}
	}
}
