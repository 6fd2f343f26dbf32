package escrow

import (
	"crypto/sha256"
	"encoding/base64"
	"unicode/utf8"
)

const (
	// MaxWholeKeyLen is the length in bytes of the longest key that is stored as it is. KeyOf shortens longer keys.
	MaxWholeKeyLen = 80
	// KeyPrefixLen and KeySuffixLen are the numbers of bytes at the start and at the end of a key that KeyOf always keeps.
	KeyPrefixLen, KeySuffixLen = 48, 24
	// MaxKeyLen is the maximum length of a key in the log and in the state, in bytes.
	MaxKeyLen = minShortenedLen + 2*(utf8.UTFMax-1)

	// keyHashLen is the number of bytes of SHA-256 in a shortened key, and encodedHashLen their length in base64.
	keyHashLen, encodedHashLen = 20, 27
	minShortenedLen            = KeyPrefixLen + 1 + encodedHashLen + 1 + KeySuffixLen
)

// KeyOf maps a key that a client has supplied to the key that the cluster stores, so that a key's memory
// does not depend on its length. A key of up to MaxWholeKeyLen bytes stays as it is. A longer key becomes
// its first KeyPrefixLen bytes, 160 bits of its SHA-256 in base64url between two "#", and its last
// KeySuffixLen bytes. Both ends are extended to whole UTF-8 sequences.
//
// A shortened key is itself longer than MaxWholeKeyLen. A client that supplies the shortened form of
// another key therefore gets a different key, and so KeyOf must be applied exactly once.
func KeyOf(name string) string {
	if len(name) <= MaxWholeKeyLen { // This fast path is small enough to be inlined.
		return name
	}
	return shortenKey(name)
}

func shortenKey(name string) string {
	head, tail := KeyPrefixLen, len(name)-KeySuffixLen
	for head < KeyPrefixLen+utf8.UTFMax-1 && !utf8.RuneStart(name[head]) {
		head++
	}
	for tail > len(name)-KeySuffixLen-(utf8.UTFMax-1) && !utf8.RuneStart(name[tail]) {
		tail--
	}
	sum := sha256.Sum256([]byte(name))
	short := append(append(make([]byte, 0, MaxKeyLen), name[:head]...), '#')
	short = append(base64.RawURLEncoding.AppendEncode(short, sum[:keyHashLen]), '#')
	return string(append(short, name[tail:]...))
}

// IsShortened reports whether key, which is a result of KeyOf, stands for a longer key.
func IsShortened[K string | []byte](key K) bool { return len(key) > MaxWholeKeyLen }

// StoredKey returns the key that the cluster stores for the fields key and shortened of a request. If
// shortened is true, key is a result of KeyOf already.
func StoredKey(key string, shortened bool) string {
	if shortened {
		return key
	}
	return KeyOf(key)
}

// LooksShortened reports whether key has the form of a shortened key. A client can choose such a key, so only tools
// that decide no real requests may rely on the result.
func LooksShortened(key string) bool {
	if len(key) < minShortenedLen || len(key) > MaxKeyLen {
		return false
	}
	for head := KeyPrefixLen; head < KeyPrefixLen+utf8.UTFMax; head++ {
		if key[head] == '#' && key[head+1+encodedHashLen] == '#' {
			return true
		}
	}
	return false
}
