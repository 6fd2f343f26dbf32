package escrow

import (
	"crypto/sha256"
	"encoding/base64"
	"unicode/utf8"
)

const (
	// MaxKeyLen is the maximum length of a key in the log and in the state, in bytes. KeyOf shortens
	// longer keys.
	MaxKeyLen = 80
	// KeyPrefixLen is the number of bytes at the start of a key that KeyOf always keeps.
	KeyPrefixLen = 48
	// keyHashLen is the number of bytes of SHA-256 in a shortened key. They take 27 characters.
	keyHashLen = 20
)

// KeyOf maps a key supplied by a client to the key that the cluster stores, so that a key's memory
// does not depend on its length. A key of up to MaxKeyLen bytes stays as it is. A longer key becomes
// its first KeyPrefixLen bytes, extended to the end of a UTF-8 sequence, followed by "#" and 160 bits
// of the SHA-256 of the whole key in base64url.
//
// KeyOf is idempotent, so the SDK, a region and the root can each apply it to the same request. A
// shortened key is therefore a second name of the same budget. Nobody can compute that name without
// knowing the whole key.
func KeyOf(name string) string {
	if len(name) <= MaxKeyLen { // This fast path is small enough to be inlined.
		return name
	}
	return shortenKey(name)
}

func shortenKey(name string) string {
	n := KeyPrefixLen
	for n < KeyPrefixLen+utf8.UTFMax-1 && !utf8.RuneStart(name[n]) {
		n++
	}
	sum := sha256.Sum256([]byte(name))
	short := append(append(make([]byte, 0, MaxKeyLen), name[:n]...), '#')
	return string(base64.RawURLEncoding.AppendEncode(short, sum[:keyHashLen]))
}
