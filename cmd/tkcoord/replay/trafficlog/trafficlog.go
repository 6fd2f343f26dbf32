// Package trafficlog reads recorded requests from JSON lines and from the access logs of proxies, and
// puts them into the order of their times. docs/operators/changing-policies.md describes the formats.
//
// reader.go splits a log into lines, and container.go unwraps those of container logs. access.go and
// json.go find the fields of a line, and message.go recognizes the lines that are not requests.
// mapping.go turns the fields of an access log into a request, and order.go merges and sorts the
// requests.
package trafficlog

import (
	"fmt"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/policy"
)

// An Op says what a line of a log records.
type Op uint8

const (
	// Unspecified is like Meter under a token budget, and like Check under any other policy.
	Unspecified Op = iota
	Check
	// Meter is a check of an edge.Meter, which is admitted if any of the limit is left.
	Meter
	Reserve
	Settle
	// Acquire is a request under a concurrency limit.
	Acquire
	// Dropped is no request. It says that the recorder has dropped Request.Count decisions.
	Dropped
)

// A Verdict is the decision that a log has recorded for a request.
type Verdict uint8

const (
	NoVerdict Verdict = iota
	Allowed
	Denied // including a request that only shadow mode has admitted
)

// A Request is one line of a log. It shares no memory with the text of the line.
type Request struct {
	// At is the request's time in Unix ms.
	At clock.Millis
	Op Op
	// WholeSecond is true if the log gives the time without a fraction of a second.
	WholeSecond bool
	// Pseudonyms is true if the recorder has replaced the keys.
	Pseudonyms bool
	// AnyOf is true for a stack that is allowed if any of its parts is.
	AnyOf    bool
	Recorded Verdict

	// Parts has the request's charges. It is empty for a Settle, for a request with a Domain, and for
	// a line of an access log that lacks a field of its key.
	Parts []Part
	// Domain is not empty for a request to Envoy's rate limit service, which charges Count units for
	// each of the Descriptors.
	Domain      string
	Descriptors []policy.Descriptor
	Count       int64

	// Reservation links a Settle to its Reserve. It is empty if no reservation was made.
	Reservation string
	// TTL is the time to live of a Reserve in ms, or 0 for the default.
	TTL clock.Millis
	// Costs has the real costs of a Settle.
	Costs []int64
}

// A Part is the charge of a request under one policy.
type Part struct {
	// Key is the name that the cluster would know: valid UTF-8 of at most escrow.MaxKeyLen bytes.
	Policy, Key, Plan string
	Cost              int64 // at least 1
	Final             bool  // in a Reserve, true if Cost is not an estimate
}

// size estimates how many bytes of memory the request takes.
func (r *Request) size() int {
	n := 160 + len(r.Domain) + len(r.Reservation) + 8*len(r.Costs)
	for i := range r.Parts {
		n += 64 + len(r.Parts[i].Policy) + len(r.Parts[i].Key) + len(r.Parts[i].Plan)
	}
	for _, d := range r.Descriptors {
		n += 24
		for _, e := range d {
			n += 32 + len(e.Key) + len(e.Value)
		}
	}
	return n
}

// A Summary says how much of one log was understood. Its JSON form is stable.
type Summary struct {
	Log string `json:"log"`
	// Requests counts the lines that were read as a Request. Keyless counts those of them that are
	// charged nothing, because they lack a field of each key.
	Requests int64 `json:"requests"`
	Keyless  int64 `json:"keyless"`
	// Ignored counts the lines that are known to have no request, such as a proxy's error messages.
	Ignored int64 `json:"ignored"`
	// Malformed counts the lines that were not understood.
	Malformed int64 `json:"malformed"`
	// MissingFields has the fields that the Mapping names and that no request of the log has.
	MissingFields []string `json:"missing_fields,omitempty"`
}

// A LineError describes a malformed line. Reading can continue after it.
type LineError struct {
	Log  string `json:"log"`
	Line int64  `json:"line"` // counted from 1
	// Problem quotes any text that it takes from the line, so it is safe to print.
	Problem string `json:"problem"`
}

func (e *LineError) Error() string { return fmt.Sprintf("%s:%d: %s", e.Log, e.Line, e.Problem) }
