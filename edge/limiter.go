package edge

import (
	"context"
	"strconv"
	"strings"
	"sync/atomic"
	"unicode/utf8"

	"github.com/tkcoord/tkcoord/escrow"
)

// A Limiter admits requests under one policy, with a separate budget for each key. Get one from
// [Edge.Limiter]. It is safe for concurrent use.
type Limiter struct {
	edge   *Edge
	policy string
	keys   *table
	// err, if not nil, makes all requests fail, for example because the policy name is too long.
	err error

	// batch has the limiter's batch settings. If it is nil, leases are sized from the demand
	// forecast.
	batch atomic.Pointer[Batch]
	// windowMillis is the length of the policy's fixed window, or 0 if it has none or that is unknown.
	windowMillis atomic.Int64
	// refillMillis is the refill time of the policy's strategy, or 0 if it has fixed windows or
	// that is unknown.
	refillMillis atomic.Int64
	// policyErr is the latest error that the cluster returned for the policy as a whole, or nil.
	policyErr atomic.Pointer[cachedError]
	// strict is true if the policy's credits are known not to be leasable.
	strict atomic.Bool

	// allChangedAt is when the edge last learned that any key of the policy may have changed, on the
	// edge's clock, or 0.
	allChangedAt atomic.Int64

	// failures records since when the strict checks under this policy have all been failing.
	failures failureStreak

	// admitted is the total number of units that the cluster admitted in strict checks.
	admitted atomic.Int64
	// These are the numbers of requests that were denied, that were denied but admitted by shadow
	// mode, and that the fail policy admitted and denied. PolicyStats reports them.
	denied, shadowed, failedOpen, failedClosed atomic.Int64

	// evictCursor is the index of the slot in the table keys at which the previous eviction scan
	// stopped. Edge.tablesMu guards it.
	evictCursor int
	// spent is the number of credits that were spent from leases that have since been replaced.
	// Edge.mu guards it.
	spent escrow.Credits
	// lastStatus is the keyStatus that internStatus returned most recently, kept so that other keys
	// can share it. Edge.mu guards it.
	lastStatus *keyStatus
}

const (
	maxPolicyName = 256 // bytes
	// maxLimiters bounds the number of limiters of an edge. It equals the maximum number of
	// policies in a cluster.
	maxLimiters = 10_000
)

// Allow reports whether a request for n units of the named key is admitted. It waits for the
// cluster if the edge has no credits. See [Key.Allow].
func (l *Limiter) Allow(ctx context.Context, key string, n int64) bool {
	if k := l.findWhole(key); k != nil {
		return k.Allow(ctx, n)
	}
	d, _ := l.check(ctx, key, n)
	return d.Allowed
}

// TryAllow is like Allow but never waits, so it can deny a request that is within the limit, such as the
// first request for a key. See [Key.TryAllow].
func (l *Limiter) TryAllow(key string, n int64) (bool, error) { return l.key(key).TryAllow(n) }

// Check is like Allow but returns the full decision and any error. See [Key.Check].
func (l *Limiter) Check(ctx context.Context, key string, n int64) (Decision, error) {
	if k := l.findWhole(key); k != nil {
		return k.Check(ctx, n)
	}
	return l.check(ctx, key, n)
}

// findWhole returns the named key, or nil if the edge does not have it or its name is shortened. A strict check of
// a long key needs the whole name, which a Key need not have.
func (l *Limiter) findWhole(name string) *Key {
	if len(name) > escrow.MaxWholeKeyLen {
		return nil
	}
	return l.keys.find(name)
}

// Policy returns the policy's name.
func (l *Limiter) Policy() string { return l.policy }

// Key returns the key with the given name, which may be any string. A name of more than 80 bytes is
// shortened with a hash; see escrow.KeyOf. Key fails with [ErrInvalid] if the name of the policy is
// invalid. The result remains usable even if the edge evicts the key, or has no room for it.
func (l *Limiter) Key(name string) (*Key, error) {
	if l.err != nil {
		return nil, l.err
	}
	k := l.key(name)
	if escrow.IsShortened(k.name) {
		k.wholeName.Store(new(strings.Clone(name)))
	}
	return k, nil
}

// key returns the key with the given name, and creates it if necessary.
func (l *Limiter) key(name string) *Key {
	if k := l.keys.find(escrow.KeyOf(name)); k != nil {
		return k
	}
	return l.edge.addKey(l, keyName(name))
}

// keyName returns the name under which the cluster stores the key that a caller has named. It must not be applied to its
// own result; see escrow.KeyOf.
func keyName(name string) string { return escrow.KeyOf(validName(name)) }

// validName returns name, in quoted form unless it is UTF-8, because protocol buffers carry nothing else.
func validName(name string) string {
	if utf8.ValidString(name) {
		return name
	}
	return strconv.Quote(name)
}

// maxSentKeyLen is the length in bytes of the longest key that a request carries in full.
const maxSentKeyLen = 4096

// sentKey returns the fields key and shortened of a request for the key that a caller has named. The node needs a long key in
// full to match it against some patterns.
func sentKey(name string) (key string, shortened bool) {
	name = validName(name)
	if len(name) > maxSentKeyLen {
		return escrow.KeyOf(name), true
	}
	return name, false
}
