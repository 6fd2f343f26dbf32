// Package monitor records decisions for the Monitor service of the ThrottleKit contract: the counts
// of the current window, the most requested and most denied keys, latencies, and recent denials.
// Each node has a Hub. The Reports of all nodes are merged into one Snapshot of the cluster.
// A Hub also keeps the traffic of the last minutes, for the console; see Recent. For support staff,
// it keeps the denials of each key; see KeyDenials.
//
// Recording never changes a decision or makes it fail, and it takes bounded time and memory.
//
// Reports and snapshots contain keys, which may be personal data. The Prometheus output of a Hub
// contains no keys.
//
// This package is not a stable API.
package monitor

import (
	"strings"
	"unicode/utf8"

	"github.com/tkcoord/tkcoord/policy/strategy"
)

// The ThrottleKit contract fixes these constants.
const (
	// WindowMs is the length in ms of the windows in which decisions are counted. Windows start at
	// multiples of WindowMs.
	WindowMs = 60_000
	// MaxTopKeys is the maximum length of a list of the most frequent keys.
	MaxTopKeys = 10
	// MaxRecentDenials is how many recent denials are kept.
	MaxRecentDenials = 200
	// MaxLatencySamples is how many latency samples are kept for each policy.
	MaxLatencySamples = 256
)

// These constants bound the memory of a Hub.
const (
	// MaxPolicies is how many policies are counted separately. Further policies are counted
	// together under the name OtherPolicies.
	MaxPolicies = 500
	// MaxKeyLen is how many bytes of a key are kept. Longer keys that share those bytes are counted
	// as one key.
	MaxKeyLen = 256
)

// OtherPolicies is the name under which the policies beyond MaxPolicies are counted together.
const OtherPolicies = "other"

// A Kind identifies the RPC that decides the requests of a policy.
type Kind uint8

const (
	Limiter  Kind = iota // decided by Check
	Admitter             // decided by Admit
)

func (k Kind) String() string {
	if k == Admitter {
		return "admitter"
	}
	return "limiter"
}

// A Lane identifies which limit of a policy denied an Admit request. The term comes from the
// ThrottleKit contract.
type Lane uint8

const (
	None Lane = iota // The request was admitted, or was not an Admit request.
	Rate
	Concurrency
	Cost
	Policy // The policy as a whole denied the request, not one of its limits.

	// lanes is the number of lanes other than None.
	lanes = int(Policy)
)

var laneNames = [...]string{"", "rate", "concurrency", "cost", "policy"}

// Lanes lists all lanes except None, in the order of the ThrottleKit contract.
var Lanes = [lanes]Lane{Rate, Concurrency, Cost, Policy}

// String returns the lane's name in the ThrottleKit contract, or "" for None.
func (l Lane) String() string {
	if int(l) >= len(laneNames) {
		return ""
	}
	return laneNames[l]
}

// LaneOf returns the lane with the given name, or None if there is no such lane.
func LaneOf(name string) Lane {
	for _, l := range Lanes {
		if name == l.String() {
			return l
		}
	}
	return None
}

// ReasonCounts holds a number of refused requests for each strategy.Reason. It includes the requests
// that a fail policy refused, which are not denials and are left out of all other counts.
type ReasonCounts [strategy.NumReasons]int64

// Denied returns the number of requests that their policies denied.
func (c *ReasonCounts) Denied() (sum int64) {
	for reason, n := range c {
		if !strategy.Reason(reason).Undecided() {
			sum = saturatingAdd(sum, n)
		}
	}
	return sum
}

func (c *ReasonCounts) add(other *ReasonCounts) {
	for reason, n := range other {
		c[reason] = saturatingAdd(c[reason], n)
	}
}

// byName returns the counts that are not 0, by the name of their reason.
func (c *ReasonCounts) byName() map[string]int64 {
	counts := make(map[string]int64)
	for reason, n := range c {
		if n > 0 {
			counts[strategy.Reason(reason).String()] = n
		}
	}
	return counts
}

// A Denial is one denied request.
type Denial struct {
	// At is the time of the denial on the cluster clock, in Unix ms.
	At     int64
	Policy string
	// Key is truncated to MaxKeyLen bytes.
	Key      string
	Lane     Lane
	Decision strategy.Decision
	// Node is the node that denied the request, or "" for this node.
	Node string
}

// truncateKey returns at most the first MaxKeyLen bytes of key, without splitting a UTF-8
// character. A truncated key is copied, so that it does not keep the long key in memory.
func truncateKey(key string) string {
	if len(key) <= MaxKeyLen {
		return key
	}
	n := MaxKeyLen
	for n > MaxKeyLen-utf8.UTFMax && !utf8.RuneStart(key[n]) {
		n--
	}
	return strings.Clone(key[:n])
}
