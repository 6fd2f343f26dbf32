package cli

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"reflect"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/server/httpapi/jsonv1"
)

// A keyLine is one line of an export or an import. It is encoded as a keyLineText.
type keyLine struct {
	Key *string `json:"key"`
	// Shortened is true if Key is the shortened form of a long key.
	Shortened bool `json:"shortened,omitempty"`

	jsonv1.KeyRecord

	// An export has neither of these fields. EventTime is a string or a number, as for --event-time.
	Unset     bool             `json:"unset,omitempty"`
	EventTime *json.RawMessage `json:"event_time,omitempty"`
}

// keyLineText is the type of a keyLine whose times are in RFC 3339. It is derived, so that an export has every field of a record.
var keyLineText = withTimesAsText(reflect.TypeFor[keyLine]())

// timeSuffix ends the JSON name of each field of a record that has a time in Unix ms. The name in a line lacks the suffix.
const timeSuffix = "_ms"

// withTimesAsText returns a type like t, in which each field whose JSON name has the timeSuffix is a string.
func withTimesAsText(t reflect.Type) reflect.Type {
	if t.Kind() == reflect.Map {
		return reflect.MapOf(t.Key(), withTimesAsText(t.Elem()))
	}
	if t.Kind() != reflect.Struct {
		return t
	}
	var fields []reflect.StructField
	for f := range t.Fields() {
		f.Type = withTimesAsText(f.Type)
		if name, isTime := strings.CutSuffix(jsonName(f.Tag), timeSuffix); isTime {
			f.Type, f.Tag = reflect.TypeFor[string](), reflect.StructTag(`json:"`+name+`,omitempty"`)
		}
		fields = append(fields, f)
	}
	return reflect.StructOf(fields)
}

func jsonName(tag reflect.StructTag) string {
	name, _, _ := strings.Cut(tag.Get("json"), ",")
	return name
}

// copyLine copies between a value and one of the type that withTimesAsText has derived from it, in either direction. to must be
// zero. Only the parsing of a time can fail.
func copyLine(to, from reflect.Value) (err error) {
	switch {
	case to.Type() == from.Type():
		to.Set(from)
	case to.Kind() == reflect.String:
		to.SetString(formatMillis(reflect.Indirect(from).Int()))
	case from.Kind() == reflect.Map:
		to.Set(reflect.MakeMap(to.Type()))
		for entry := from.MapRange(); entry.Next(); {
			element := reflect.New(to.Type().Elem()).Elem()
			err = cmp.Or(err, copyLine(element, entry.Value()))
			to.SetMapIndex(entry.Key(), element)
		}
	default:
		for i := range from.NumField() {
			err = cmp.Or(err, copyField(to, from, i))
		}
	}
	return err
}

// copyField is like copyLine for the field i of two structs.
func copyField(to, from reflect.Value, i int) error {
	target, source := to.Field(i), from.Field(i)
	if source.IsZero() {
		return nil
	}
	isTimeAsText := source.Kind() == reflect.String && target.Kind() != reflect.String
	if !isTimeAsText {
		return copyLine(target, source)
	}
	at, err := parseLineTime(jsonName(from.Type().Field(i).Tag), source.String())
	if target.Kind() == reflect.Pointer {
		target.Set(reflect.ValueOf(&at))
	} else {
		target.SetInt(at)
	}
	return err
}

// newKeyLine returns the line of an export for the record of a stored key, as a pointer to a keyLineText.
func newKeyLine(key string, r jsonv1.KeyRecord) any {
	line := reflect.New(keyLineText)
	_ = copyLine(line.Elem(), reflect.ValueOf(keyLine{Key: &key, Shortened: escrow.IsShortened(key), KeyRecord: r}))
	return line.Interface()
}

// lineFields returns the names of the fields of a record in a line.
func lineFields() (names []string) {
	for _, part := range fsm.RecordParts() {
		for _, path := range part.Paths() {
			names = append(names, strings.TrimSuffix(path, timeSuffix))
		}
	}
	return names
}

// parseKeyLine parses one line of an import. The nodes check the ranges of its values.
func parseKeyLine(text []byte) (*tkcoordv1.KeyChange, error) {
	if !utf8.Valid(text) {
		return nil, errors.New("want valid UTF-8")
	}
	decoded := reflect.New(keyLineText)
	decoder := json.NewDecoder(bytes.NewReader(text))
	decoder.DisallowUnknownFields()
	err := decoder.Decode(decoded.Interface())
	mistyped, isMistyped := errors.AsType[*json.UnmarshalTypeError](err)
	switch {
	case isMistyped && mistyped.Field != "":
		field := strings.TrimPrefix(mistyped.Field, "KeyRecord.")
		return nil, fmt.Errorf("%s: got the %s, want a value of the type %v", field, mistyped.Value, mistyped.Type.Kind())
	case isMistyped, err == nil && decoder.InputOffset() != int64(len(text)):
		return nil, errors.New("want one JSON object")
	case err != nil:
		return nil, errors.New(strings.TrimPrefix(err.Error(), "json: "))
	}
	var l keyLine
	err = copyLine(reflect.ValueOf(&l).Elem(), decoded.Elem())
	if l.Key == nil {
		return nil, errors.New("the field key is missing")
	}
	if err != nil {
		return nil, err
	}
	c := l.ToChange()
	if hasFields := len(c.UpdateMask.Paths) > 0; hasFields == l.Unset {
		return nil, errors.New(`want either fields of a record, such as limit or plan, or "unset": true`)
	}
	c.Key, c.Shortened, c.Unset, c.AllowEnded = *l.Key, l.Shortened, l.Unset, true
	if l.EventTime != nil {
		c.EventTimeMs, err = parseEventTime("event_time", strings.Trim(string(*l.EventTime), `"`))
	}
	return c, err
}

// parseLineTime converts a time of an import to Unix ms, and "" to 0.
func parseLineTime(field, text string) (int64, error) {
	if text == "" {
		return 0, nil
	}
	at, err := time.Parse(time.RFC3339, text)
	if err != nil || at.UnixMilli() < 1 {
		return 0, fmt.Errorf("%s: got %q, want a time after 1970 in RFC 3339, such as 2040-01-31T00:00:00Z", field, text)
	}
	return at.UnixMilli(), nil
}
