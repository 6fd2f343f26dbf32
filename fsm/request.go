package fsm

import (
	"encoding/binary"
	"unicode/utf8"

	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// This file has helpers for the commands that serve the ThrottleKit contract. Unlike an Exchange,
// those commands have no sequence numbers: each one is executed as often as it appears in the log,
// unless it is wrapped in an Idempotent or a Sequenced.

// Size limits for the commands that serve the ThrottleKit contract.
const (
	MaxLeaseIDs   = 4096 // in one Heartbeat
	MaxLeaseIDLen = 64   // bytes; no valid lease ID is longer
)

// validateRequest checks the policy name, key and amount of a request. field is the name of the
// amount in errors.
func validateRequest(name, key, field string, amount int64) error {
	if err := checkPolicyName(name); err != nil {
		return err
	}
	if err := checkKey("key", key); err != nil {
		return err
	}
	return checkAmount(field, amount)
}

// checkPolicyName checks only the length of the name, because the ThrottleKit contract requires the
// error "unknown policy" for other invalid names.
func checkPolicyName(name string) error {
	if len(name) > policy.MaxNameLen {
		return fieldError("policy", abbreviate(name), "the name of a policy, at most %d bytes", policy.MaxNameLen)
	}
	return nil
}

// checkKey checks the length and the encoding of a key. The ThrottleKit contract allows an empty
// key.
func checkKey(field, key string) error {
	if len(key) > MaxKeyLen || !utf8.ValidString(key) {
		return fieldError(field, abbreviate(key), "at most %d bytes of valid UTF-8", MaxKeyLen)
	}
	return nil
}

func checkAmount(field string, n int64) error {
	if n < 1 || n > strategy.MaxCost {
		return fieldError(field, n, "1 to %d", int64(strategy.MaxCost))
	}
	return nil
}

func checkLeaseID(field, id string) error {
	if len(id) > MaxLeaseIDLen {
		return fieldError(field, abbreviate(id), "at most %d bytes", MaxLeaseIDLen)
	}
	return nil
}

func appendAmount(b []byte, name, key string, n int64) []byte {
	b = appendString(b, name)
	b = appendString(b, key)
	return binary.AppendUvarint(b, uint64(n))
}

func (r *reader) key() []byte { return r.bytes(MaxKeyLen) }

// amount reads a cost or a number of credits in [1, strategy.MaxCost].
func (r *reader) amount() int64 {
	n := int64(r.count(strategy.MaxCost))
	if n < 1 {
		r.fail("an amount is 0")
	}
	return n
}

func checkMaxDelay(ms int64) error {
	if ms < 0 || ms > strategy.MaxQueue {
		return fieldError("max_delay_ms", ms, "0 to %d", strategy.MaxQueue)
	}
	return nil
}

// An amountView is a decoded FleetLease. policy and key point into the entry.
type amountView struct {
	policy, key []byte
	n           int64
}

func (r *reader) amountView() (v amountView) {
	v.policy, v.key, v.n = r.bytes(policy.MaxNameLen), r.key(), r.amount()
	return v
}

func (r *reader) nonce() (n [16]byte) {
	copy(n[:], r.fixed(len(n)))
	return n
}

func (r *reader) leaseID() []byte { return r.bytes(MaxLeaseIDLen) }

func (r *reader) policyName() string { return r.string(policy.MaxNameLen) }
