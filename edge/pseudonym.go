package edge

import (
	"crypto/hmac"
	"crypto/sha256"
	"encoding/hex"
)

// Pseudonym returns a replacement for a key that must not be revealed to the cluster: the key's
// HMAC-SHA-256 under secret, as 64 lower-case hex digits. All edges that use the same secret derive
// the same pseudonym from a key.
func Pseudonym(secret []byte, key string) string {
	h := hmac.New(sha256.New, secret)
	h.Write([]byte(key)) // never fails
	return hex.EncodeToString(h.Sum(nil))
}
