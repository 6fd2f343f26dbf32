package decisionlog

import (
	"bytes"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"time"

	"github.com/tkcoord/tkcoord/edge"
)

// A line is the JSON form of an event. It has no error text, which may quote a key.
type line struct {
	Time string         `json:"time"`
	Op   edge.Operation `json:"op"`
	// A request has either one part, whose fields are inlined, or a list of them.
	*part
	Parts      []part `json:"parts,omitempty"`
	Pseudonyms bool   `json:"pseudonyms,omitempty"`

	Reservation string  `json:"reservation,omitempty"`
	TTL         int64   `json:"ttl_ms,omitempty"`
	Costs       []int64 `json:"costs,omitempty"`

	Allowed bool   `json:"allowed"`
	Shadow  bool   `json:"shadow,omitempty"`
	Reason  string `json:"reason,omitempty"`
	Source  string `json:"source,omitempty"`
}

type part struct {
	Policy string `json:"policy"`
	Key    string `json:"key"`
	Plan   string `json:"plan,omitempty"`
	Cost   int64  `json:"cost"`
	Final  bool   `json:"final,omitempty"`
}

// A droppedLine says how many decisions were dropped since the previous such line.
type droppedLine struct {
	Op    string `json:"op"`
	Count int64  `json:"count"`
}

// newLine converts an event. Keys are replaced with pseudonyms unless secret is empty.
func newLine(ev *edge.Event, secret []byte) *line {
	l := &line{
		Time: ev.Time.UTC().Format("2006-01-02T15:04:05.000Z"), Op: ev.Operation, Pseudonyms: len(secret) > 0,
		TTL: (ev.TTL + time.Millisecond - 1).Milliseconds(), Costs: ev.Costs, Allowed: ev.Allowed, Shadow: ev.Shadow,
	}
	for _, p := range ev.Parts {
		if l.Pseudonyms {
			p.Key = edge.Pseudonym(secret, p.Key)
		}
		l.Parts = append(l.Parts, part(p))
	}
	if len(l.Parts) == 1 {
		l.part, l.Parts = &l.Parts[0], nil
	}
	if ev.ReservationID != "" { // The ID itself would let a reader of the log settle the reservation.
		sum := sha256.Sum256([]byte(ev.ReservationID))
		l.Reservation = hex.EncodeToString(sum[:12])
	}
	if ev.Reason != edge.ReasonNone {
		l.Reason = ev.Reason.String()
	}
	if ev.Source != edge.NoSource {
		l.Source = ev.Source.String()
	}
	return l
}

// encode appends v to text as one line.
func encode(text *bytes.Buffer, v any) {
	_ = json.NewEncoder(text).Encode(v) // Every line can be encoded, and a bytes.Buffer does not fail.
}
