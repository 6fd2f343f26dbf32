package escrow

import (
	"crypto/sha256"
	"encoding/hex"
	"strings"
)

// MaxKeyLen is the maximum length of a budget's key, in bytes.
const MaxKeyLen = 1024

// hashedKeyPrefix is the prefix of keys that are the hash of a client's key.
const hashedKeyPrefix = "long-key:sha256:"

// KeyOf maps a key supplied by a client to the key used in the log: the key itself, or its hash if
// it is longer than MaxKeyLen. Keys that look like such a hash are hashed too, so a client cannot
// address the budget of a long key without knowing that key. KeyOf is therefore not idempotent:
// call it exactly once, where the key enters the system.
func KeyOf(name string) string {
	if len(name) < len(hashedKeyPrefix)+2*sha256.Size {
		// Nearly all keys are shorter than a hashed key. This fast path is small enough to be
		// inlined.
		return name
	}
	return keyOfLong(name)
}

func keyOfLong(name string) string {
	if len(name) <= MaxKeyLen && !strings.HasPrefix(name, hashedKeyPrefix) {
		return name
	}
	sum := sha256.Sum256([]byte(name))
	return hashedKeyPrefix + hex.EncodeToString(sum[:])
}
