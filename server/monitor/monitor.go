// Package monitor records decisions, as the ThrottleKit contract defines it:
// counts of the current window, the keys that are requested and denied most,
// latencies, and the newest denials. Each node has a Hub. The Reports of all
// nodes are merged into one Snapshot of the cluster.
//
// Recording never changes a decision or makes it fail. It is bounded in time
// and memory.
//
// Reports and snapshots carry keys, which may be personal data. What the Hub
// writes for Prometheus carries none.
package monitor

import (
	"strings"
	"unicode/utf8"

	"github.com/tkcoord/tkcoord/strategy"
)

// Constants of the contract.
const (
	WindowMs          = 60_000 // length in ms of the windows that are counted; they begin at multiples of it
	MaxTopKeys        = 10     // keys in a list of the most frequent ones
	MaxRecentDenials  = 200    // denials that are kept
	MaxLatencySamples = 256    // latencies that are kept for each policy
)

// Bounds of a Hub.
const (
	// MaxPolicies bounds the policies that have counts of their own. Others are
	// counted together under the name Other.
	MaxPolicies = 500
	// MaxKeyLen is how many bytes of a key are kept. Longer keys that begin with the same
	// bytes are counted as one.
	MaxKeyLen = 256
	// MaxWatchers bounds how many may watch a Hub at once.
	MaxWatchers = 256
)

// OtherPolicies is the name under which policies beyond MaxPolicies are counted
// together.
const OtherPolicies = "other"

// Kind says by which call the requests of a policy are decided.
type Kind uint8

const (
	Limiter  Kind = iota // Check
	Admitter             // Admit
)

func (k Kind) String() string {
	if k == Admitter {
		return "admitter"
	}
	return "limiter"
}

// A Lane says which limit of a policy denied an admission.
type Lane uint8

const (
	None Lane = iota // admitted, or not an admission
	Rate
	Concurrency
	Cost
	Policy // denied as a whole, not by one of the limits

	lanes = int(Policy)
)

var laneNames = [...]string{"", "rate", "concurrency", "cost", "policy"}

// Lanes are all lanes that can deny, in the contract's order.
var Lanes = [lanes]Lane{Rate, Concurrency, Cost, Policy}

// String returns the contract's name of a lane, "" for None.
func (l Lane) String() string {
	if int(l) >= len(laneNames) {
		return ""
	}
	return laneNames[l]
}

// LaneOf returns the lane with a name, or None.
func LaneOf(name string) Lane {
	for _, l := range Lanes {
		if name == l.String() {
			return l
		}
	}
	return None
}

// A Denial is one denied request.
type Denial struct {
	At       int64 // cluster clock, Unix ms
	Policy   string
	Key      string // at most MaxKeyLen bytes of it
	Lane     Lane
	Decision strategy.Decision
	Node     string // the node that decided; "" is this one
}

// truncateKey returns a copy of the first MaxKeyLen bytes of a key. It never ends within
// a character.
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
