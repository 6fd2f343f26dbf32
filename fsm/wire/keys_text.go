package wire

import (
	"cmp"
	"fmt"
	"math"
	"reflect"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
)

// A RecordText is the value of a plain part of a key record that consists of text, such as the note.
type RecordText struct {
	// Label is the name of the field, with spaces between its words.
	Label, Text string
}

// RecordTexts returns the texts that are not empty in r, which may be nil. The CLI and the console show them as they are.
func RecordTexts(r *tkcoordv1.KeyRecord) (texts []RecordText) {
	message := r.ProtoReflect()
	for _, part := range fsm.RecordParts() {
		for _, path := range part.Paths() {
			field := message.Descriptor().Fields().ByName(protoreflect.Name(path))
			isText := field != nil && field.Kind() == protoreflect.StringKind
			if isText && part.IsPlain() && message.Has(field) {
				texts = append(texts, RecordText{strings.ReplaceAll(path, "_", " "), message.Get(field).String()})
			}
		}
	}
	return texts
}

// DescribeKeyChange lists the values that a change sets, and the parts that it clears, for the audit log.
func DescribeKeyChange(c *fsm.KeyChange) string {
	r := &c.Record
	var words []string
	add := func(fields fsm.KeyFields, cleared string, values ...string) {
		if c.Fields&fields != 0 {
			words = append(words, cmp.Or(joinWords(values...), cleared))
		}
	}
	event := describeValue("event_time", c.EventTime)
	if c.IsUnset() {
		return joinWords("unset", event)
	}
	add(fsm.FieldPlan, "plan=none", describeValue("plan", unquoted(r.Plan)))
	add(fsm.FieldPlan|fsm.FieldPlanExpiry, "", describeValue("plan_expires", r.PlanExpiresAt))
	if r.PlanExpiresAt == 0 && c.ExpiresIn == 0 {
		add(fsm.FieldPlanExpiry, "plan_expires=never")
	}
	if c.OnlyIfUnlimited {
		add(fsm.FieldLimit, "unlimited=false")
	} else {
		add(fsm.FieldLimit, "limit=none", describeException("", r.Size, r.ExpiresAt))
	}
	add(fsm.FieldOtherWindows, "windows=none")
	for _, w := range r.Windows {
		add(fsm.FieldWindows, w.Window+".limit=none", describeException(w.Window+".", w.Size, w.ExpiresAt))
	}
	add(fsm.PlanAndExceptions|fsm.FieldPlanExpiry, "", describeValue("expires", durationOf(c.ExpiresIn)))
	add(fsm.FieldUnblock, "unblock")
	blocked := cmp.Or(describeValue("blocked", durationOf(c.BlockFor)), describeValue("blocked", r.BlockedUntil))
	add(fsm.FieldBlock, "", blocked, describeValue("block_note", r.BlockNote))
	for _, part := range fsm.RecordParts() {
		if part.IsPlain() {
			add(part.Fields, part.Name+"=none", describePlainPart(part, r))
		}
	}
	return joinWords(cmp.Or(joinWords(words...), "ignored"), event)
}

// describePlainPart lists the values of a plain part of r.
func describePlainPart(part *fsm.RecordPart, r *fsm.KeyRecord) (text string) {
	part.ForEachValue(r, func(path string, value any) {
		text = joinWords(text, describeValue(strings.TrimSuffix(path, "_ms"), value))
	})
	return text
}

// describeException lists the values of an exception, each with the given prefix.
func describeException(prefix string, s policy.Size, expiresAt clock.Millis) string {
	return joinWords(describeValue(prefix+"unlimited", s.Unlimited), describeValue(prefix+"limit", s.Limit),
		describeValue(prefix+"burst", s.Burst), describeValue(prefix+"weight", weightToFloat(s.Weight)),
		describeValue(prefix+"expires", expiresAt))
}

// An unquoted is a name that describeValue does not put in quotes.
type unquoted string

// describeValue returns name=value, or "" if the value is zero. It takes a clock.Millis for an instant.
func describeValue(name string, value any) string {
	if reflect.ValueOf(value).IsZero() {
		return ""
	}
	switch v := value.(type) {
	case string:
		return fmt.Sprintf("%s=%q", name, v)
	case clock.Millis:
		if v == fsm.Forever {
			return name + "=forever"
		}
		return name + "=" + time.UnixMilli(int64(v)).UTC().Format(time.RFC3339)
	}
	return fmt.Sprintf("%s=%v", name, value)
}

// durationOf converts a span in ms, and returns the longest duration if the span is longer.
func durationOf(span clock.Millis) time.Duration {
	return time.Duration(min(span, math.MaxInt64/clock.Millis(time.Millisecond))) * time.Millisecond
}

// joinWords joins the words that are not empty with spaces. It may modify words.
func joinWords(words ...string) string {
	return strings.Join(slices.DeleteFunc(words, func(word string) bool { return word == "" }), " ")
}
