// Package history records the operations of a run's clients and their results. Each client appends
// to its own file as it runs. The reader merges the files and validates that the recording is
// consistent.
//
// A file is a sequence of JSON lines: first a Header, then key names, calls, returns, and sums of
// admissions and denials. A call is written to the operating system before its request is sent, so
// even a client that is killed leaves no operation unrecorded. The outcome of a call is unknown if
// the call has no return, or if it returned Info.
//
// Operations are recorded individually. Admissions are too numerous for that, so they are summed
// exactly for each budget, window and time bucket of a few milliseconds, together with the times of
// the first and the last admission. This loses nothing that the checkers need: limits apply to the
// sums, and only the last admission of a window matters for the time by which the window must have
// ended. A client that is killed loses the sums of its open time buckets. That can only make the
// totals too small, so it may hide a violation that lasted a few milliseconds, but it cannot
// produce a false one.
//
// This package is not a stable API.
package history

import (
	"github.com/tkcoord/tkcoord/escrow"
)

// A Time is a reading of the machine's CLOCK_MONOTONIC in nanoseconds. All processes of a run are
// on one machine and share this clock, even those that have clock faults injected.
type Time int64

// Never is the return of an operation that did not return.
const Never Time = 1<<63 - 1

// A Header is the first record of each file.
type Header struct {
	Version int    `json:"version"`
	Client  string `json:"client"` // unique in a run
	Role    string `json:"role"`
	// Edge is the identity under which it asks. A client that starts again has a
	// new name and may have the same identity.
	Edge  string `json:"edge,omitempty"`
	Began Time   `json:"began"`
}

// Roles of clients.
const (
	RoleEdge     = "edge"     // the SDK: admits, and is checked against what it was granted
	RoleDirect   = "direct"   // speaks the protocol by hand
	RoleAdmin    = "admin"    // changes policies and keys
	RolePublic   = "public"   // calls the public contract
	RoleShop     = "shop"     // the SDK: keeps books of paid requests
	RoleResource = "resource" // checks fencing tokens, and asks no node
)

// Roles of the clients of a black-box run, which say how their requests reach the cluster.
const (
	RoleSDK         = "SDK"          // embeds the Go SDK
	RoleHTTP        = "HTTP"         // calls the HTTP API of the nodes
	RoleEdgeProcess = "tkcoord edge" // calls the HTTP API of an edge process
)

// Version of the format.
const Version = 1

// Kinds of operations.
const (
	KindExchange = "exchange"
	KindPolicies = "policies"
	KindPublic   = "public"
	KindKey      = "key"
)

// An Outcome classifies how an operation ended.
type Outcome string

const (
	OK   Outcome = "ok"   // it took effect, and Return has its response
	Fail Outcome = "fail" // it certainly had no effect
	Info Outcome = "info" // unknown: it may take effect, now or later
)

// A Call records an operation that is about to be sent.
type Call struct {
	Op int64 `json:"op"` // unique in the file
	// Lane tells apart what one client does at a time: operations of one lane
	// follow each other. A repeated message has a lane of its own.
	Lane     int            `json:"lane,omitempty"`
	At       Time           `json:"at"`
	Kind     string         `json:"kind"`
	Target   string         `json:"to,omitempty"` // whom it was sent to
	Exchange *Exchange      `json:"exchange,omitempty"`
	Policies *PolicyChanges `json:"policies,omitempty"`
	Public   *Public        `json:"public,omitempty"`
	Key      *KeyChange     `json:"key,omitempty"`
	// Repeat names the operation whose message this one repeats, byte by byte; -1
	// is one that is sent at the same time.
	Repeat int64 `json:"repeat,omitempty"`
}

// A Return records the result of an operation.
type Return struct {
	Op      int64        `json:"op"`
	At      Time         `json:"at"`
	Outcome Outcome      `json:"is"`
	Error   string       `json:"error,omitempty"`
	Reply   *Reply       `json:"reply,omitempty"` // of an exchange that is OK
	Version uint64       `json:"version,omitempty"`
	Public  *PublicReply `json:"public,omitempty"` // of a public call that is OK
	// Adjusted is the number of units that a top-up has added, or that a reset or a refund has given back.
	Adjusted escrow.Credits `json:"adjusted,omitempty"`
	// PausedUntil is when a pause ends, on the cluster clock.
	PausedUntil escrow.Millis `json:"paused_until,omitempty"`
}

// An Exchange is a request to the Edge service.
type Exchange struct {
	Edge        string         `json:"edge"`
	Incarnation uint64         `json:"inc"`
	Session     uint64         `json:"session,omitempty"`
	Seq         uint64         `json:"seq"`
	Requests    []LeaseRequest `json:"asks,omitempty"`
}

// A LeaseRequest is the part of an exchange that concerns one budget. Key is the number of a
// KeyName in the same file.
type LeaseRequest struct {
	Key      int            `json:"k"`
	Window   escrow.Millis  `json:"w,omitempty"`
	Used     escrow.Credits `json:"u,omitempty"`
	Returned escrow.Credits `json:"r,omitempty"`
	Need     escrow.Credits `json:"n,omitempty"`
	Want     escrow.Credits `json:"x,omitempty"`
	Expect   escrow.Credits `json:"d,omitempty"`
	Cost     escrow.Credits `json:"c,omitempty"` // of a typical request
	Leave    bool           `json:"leave,omitempty"`
}

// A Reply is the response to an exchange.
type Reply struct {
	Session   uint64          `json:"session"`
	Index     uint64          `json:"index"`
	Clock     escrow.Millis   `json:"clock"`
	Responses []LeaseResponse `json:"answers,omitempty"`
}

// A LeaseResponse is the response to one LeaseRequest.
type LeaseResponse struct {
	Problem string         `json:"problem,omitempty"` // reason, if it was refused
	Start   escrow.Millis  `json:"w,omitempty"`
	End     escrow.Millis  `json:"e,omitempty"`
	Granted escrow.Credits `json:"g,omitempty"`
	TTL     escrow.Millis  `json:"ttl,omitempty"`
	Limit   escrow.Credits `json:"l,omitempty"`
	Left    escrow.Credits `json:"left,omitempty"`
	Retry   escrow.Millis  `json:"retry,omitempty"`
}

// PolicyChanges is a request to change policies: new limits by policy name, and the names of
// policies to delete.
type PolicyChanges struct {
	Limits map[string]escrow.Credits `json:"limits,omitempty"`
	Delete []string                  `json:"delete,omitempty"`
}

// A KeyChange is a request to the Keys service. It has an idempotency key, and all of its attempts
// together are one operation.
type KeyChange struct {
	Policy string    `json:"policy"`
	Key    string    `json:"key"`
	Action KeyAction `json:"action"`
	Amount int64     `json:"n,omitempty"`
}

// A KeyAction says what a KeyChange does.
type KeyAction string

// The actions, with the meaning of KeyChange.Amount.
const (
	SetLimit KeyAction = "limit" // Amount is the key's new limit.
	Unset    KeyAction = "unset" // The key's record is removed.
	Block    KeyAction = "block" // Amount is the duration in ms, or 0 for a block without an end.
	Unblock  KeyAction = "unblock"
	TopUp    KeyAction = "topUp" // Amount is the number of units.
	Reset    KeyAction = "reset"
	Refund   KeyAction = "refund" // Amount is the number of units.
	Pause    KeyAction = "pause"  // Amount is the duration in ms.
)

// A KeyName assigns a number to a key of a policy, for use in later records of the same file.
type KeyName struct {
	Key    int    `json:"k"`
	Policy string `json:"policy"`
	Name   string `json:"name"`
}

// An Admitted record sums the admissions of one budget and window in one time bucket.
type Admitted struct {
	Key    int            `json:"k"`
	Window escrow.Millis  `json:"w"` // its start, as the edge knew it
	Units  escrow.Credits `json:"n"`
	Count  int64          `json:"c"`
	// First and Last are the times at which the edge read its clock to decide the first and the
	// last admission. Last is 0 if the time of an admission is unknown; see package workload.
	First Time `json:"f"`
	Last  Time `json:"l"`
	// Recorded is when the last admission was recorded. An edge that is paused after it has read its clock
	// may spend a credit that arrives in the meantime, so an admission can be later than Last.
	Recorded Time `json:"r,omitempty"`
}

// A Denied record counts the requests of one key and cost that an edge refused for one reason in
// one time bucket.
type Denied struct {
	Key int `json:"k"`
	// Reason is the name of a strategy.Reason, or one of NoCredits and NoDecision.
	Reason string         `json:"why"`
	Cost   escrow.Credits `json:"n"` // of each request
	Count  int64          `json:"c"`
	// First is the earliest time at which one of the requests returned, and Began is the latest time
	// at which one of them began.
	First Time `json:"f"`
	Began Time `json:"b"`
}

// Reasons in a Denied record for refusals that are outside G8.
const (
	NoCredits  = "no credits"  // TryAllow returned false
	NoDecision = "no decision" // the call returned an error
)

// A line of a file holds one of these.
type line struct {
	Head     *Header      `json:"head,omitempty"`
	Name     *KeyName     `json:"key,omitempty"`
	Call     *Call        `json:"call,omitempty"`
	Return   *Return      `json:"ret,omitempty"`
	Admitted *Admitted    `json:"adm,omitempty"`
	Denied   *Denied      `json:"den,omitempty"`
	Held     *SlotHold    `json:"held,omitempty"`
	Reserved *Reservation `json:"reserved,omitempty"`
	Stack    *ShadowStack `json:"stack,omitempty"`
	Visit    *Visit       `json:"visit,omitempty"`
	Request  *Request     `json:"req,omitempty"`
	Book     *BookEntry   `json:"book,omitempty"`
	Undone   *string      `json:"undo,omitempty"` // the idempotency key of an operation; see Op.IsUndone
	End      *Time        `json:"end,omitempty"`  // the client closed its record: nothing is missing
}
