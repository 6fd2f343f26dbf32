package cow

import "strings"

// A keyText stores all keys of a shard in one buffer. With one string per key, the garbage
// collector would spend most of its time on keys. The buffer is append-only, so a frozen view can
// read the existing keys while the table adds keys.
type keyText struct{ text strings.Builder }

// A keySpan locates a key in a keyText. Its low keyLenBits bits are the key's length, and the other
// bits are the key's offset.
type keySpan uint64

const keyLenBits = 24

func (k keySpan) start() int { return int(k >> keyLenBits) }
func (k keySpan) len() int   { return int(k & (1<<keyLenBits - 1)) }

// reset starts a new, empty buffer with capacity for 1.5 times the given number of bytes.
func (t *keyText) reset(bytes int) {
	t.text.Reset()
	t.text.Grow(64 + bytes + bytes/2)
}

// in returns the key that k locates in text, the contents of a keyText.
func (k keySpan) in(text string) string { return text[k.start():][:k.len()] }

// fits reports whether key can be appended without growing the buffer.
func (t *keyText) fits(key []byte) bool { return t.text.Len()+len(key) <= t.text.Cap() }

// nextSpan returns the span that a key of the given length gets if it is appended next.
func (t *keyText) nextSpan(bytes int) keySpan {
	return keySpan(t.text.Len())<<keyLenBits | keySpan(bytes)
}
