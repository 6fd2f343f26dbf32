package cli

import (
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/jsonv1"
)

// A keyLine is one line of an export or an import. Its times are in RFC 3339.
type keyLine struct {
	Key *string `json:"key"`
	// Shortened is true if Key is the shortened form of a long key.
	Shortened bool `json:"shortened,omitempty"`

	Plan          *string               `json:"plan,omitempty"`
	PlanExpiresAt string                `json:"plan_expires_at,omitempty"`
	Unlimited     *bool                 `json:"unlimited,omitempty"`
	Limit         *int64                `json:"limit,omitempty"`
	Burst         *int64                `json:"burst,omitempty"`
	Weight        *float64              `json:"weight,omitempty"`
	Blocked       *bool                 `json:"blocked,omitempty"`
	BlockedUntil  string                `json:"blocked_until,omitempty"`
	BlockNote     *string               `json:"block_note,omitempty"`
	ExpiresAt     string                `json:"expires_at,omitempty"`
	Windows       map[string]windowLine `json:"windows,omitempty"`
	BillingDay    *int32                `json:"billing_day,omitempty"`
	Note          *string               `json:"note,omitempty"`

	// An export has neither of these fields. EventTime is a string or a number, as for --event-time.
	Unset     bool             `json:"unset,omitempty"`
	EventTime *json.RawMessage `json:"event_time,omitempty"`
}

// A windowLine is the exception for one window in a keyLine.
type windowLine struct {
	Unlimited bool   `json:"unlimited,omitempty"`
	Limit     *int64 `json:"limit,omitempty"`
	Burst     *int64 `json:"burst,omitempty"`
	ExpiresAt string `json:"expires_at,omitempty"`
}

// newKeyLine returns the line of an export for the record of a stored key.
func newKeyLine(key string, r jsonv1.KeyRecord) keyLine {
	l := keyLine{
		Key: &key, Shortened: escrow.IsShortened(key), Plan: r.Plan, PlanExpiresAt: formatMillis(valueOf(r.PlanExpiresAtMs)),
		Unlimited: r.Unlimited, Limit: r.Limit, Burst: r.Burst, Weight: r.Weight, ExpiresAt: formatMillis(valueOf(r.ExpiresAtMs)),
		Blocked: r.Blocked, BlockedUntil: formatMillis(valueOf(r.BlockedUntilMs)), BlockNote: r.BlockNote,
		BillingDay: r.BillingDay, Note: r.Note, Windows: map[string]windowLine{},
	}
	for name, w := range r.Windows {
		l.Windows[name] = windowLine{w.Unlimited, w.Limit, w.Burst, formatMillis(w.ExpiresAtMs)}
	}
	return l
}

// parseKeyLine parses one line of an import. The nodes check the ranges of its values.
func parseKeyLine(text []byte) (*tkcoordv1.KeyChange, error) {
	if !utf8.Valid(text) {
		return nil, errors.New("want valid UTF-8")
	}
	var l keyLine
	decoder := json.NewDecoder(bytes.NewReader(text))
	decoder.DisallowUnknownFields()
	err := decoder.Decode(&l)
	mistyped, isMistyped := errors.AsType[*json.UnmarshalTypeError](err)
	switch {
	case isMistyped && mistyped.Field != "":
		return nil, fmt.Errorf("%s: got the %s, want a value of the type %v", mistyped.Field, mistyped.Value, mistyped.Type)
	case isMistyped, err == nil && decoder.InputOffset() != int64(len(text)):
		return nil, errors.New("want one JSON object")
	case err != nil:
		return nil, errors.New(strings.TrimPrefix(err.Error(), "json: "))
	case l.Key == nil:
		return nil, errors.New("the field key is missing")
	}
	r, err := l.parseRecord()
	if err != nil {
		return nil, err
	}
	c := r.ToChange()
	if hasFields := len(c.UpdateMask.Paths) > 0; hasFields == l.Unset {
		return nil, errors.New(`want either fields of a record, such as limit or plan, or "unset": true`)
	}
	c.Key, c.Shortened, c.Unset, c.AllowEnded = *l.Key, l.Shortened, l.Unset, true
	if l.EventTime != nil {
		c.EventTimeMs, err = parseEventTime("event_time", strings.Trim(string(*l.EventTime), `"`))
	}
	return c, err
}

// parseRecord returns the fields of the record that the line has.
func (l *keyLine) parseRecord() (r jsonv1.KeyRecord, err error) {
	parseTime := func(field, text string) *int64 {
		at, bad := parseLineTime(field, text)
		err = cmp.Or(err, bad)
		if at == 0 {
			return nil
		}
		return &at
	}
	r = jsonv1.KeyRecord{
		Plan: l.Plan, PlanExpiresAtMs: parseTime("plan_expires_at", l.PlanExpiresAt),
		Unlimited: l.Unlimited, Limit: l.Limit, Burst: l.Burst, Weight: l.Weight, ExpiresAtMs: parseTime("expires_at", l.ExpiresAt),
		Blocked: l.Blocked, BlockedUntilMs: parseTime("blocked_until", l.BlockedUntil), BlockNote: l.BlockNote,
		BillingDay: l.BillingDay, Note: l.Note, Windows: map[string]jsonv1.WindowException{},
	}
	for name, w := range l.Windows {
		r.Windows[name] = jsonv1.WindowException{
			Unlimited: w.Unlimited, Limit: w.Limit, Burst: w.Burst, ExpiresAtMs: valueOf(parseTime("expires_at", w.ExpiresAt)),
		}
	}
	return r, err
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
