package cow

import "strings"

// A keyText has all keys of a shard in one piece of memory. With a string for each, the garbage
// collector would spend most of its time on them. It only grows, so a copy of it can be read meanwhile.
type keyText struct{ text strings.Builder }

// A keySpan is where a key begins in the text, and in its lowest bits how long it is.
type keySpan uint64

const keyLenBits = 24

func (k keySpan) start() int { return int(k >> keyLenBits) }
func (k keySpan) len() int   { return int(k & (1<<keyLenBits - 1)) }

// reset begins an empty text with room for so many bytes, and half as many more.
func (t *keyText) reset(bytes int) {
	t.text.Reset()
	t.text.Grow(64 + bytes + bytes/2)
}

func (k keySpan) in(text string) string { return text[k.start():][:k.len()] }

func (t *keyText) fits(key []byte) bool { return t.text.Len()+len(key) <= t.text.Cap() }

// nextSpan returns that of the key that is written next.
func (t *keyText) nextSpan(bytes int) keySpan {
	return keySpan(t.text.Len())<<keyLenBits | keySpan(bytes)
}
