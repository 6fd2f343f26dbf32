package fsm

import "strings"

// A keyText has all keys of a shard in one piece of memory. With a string for each, the garbage
// collector would spend most of its time on them. It only grows, so a copy of it can be read meanwhile.
type keyText struct {
	text string           // what is in room
	room *strings.Builder // nil before the first key
}

// A keySpan is where a key begins in the text, and in its lowest bits how long it is.
type keySpan uint64

const keyLenBits = 24

func (k keySpan) start() int { return int(k >> keyLenBits) }
func (k keySpan) len() int   { return int(k & (1<<keyLenBits - 1)) }

// newKeyText returns an empty one with room for so many bytes, and half as many more.
func newKeyText(bytes int) keyText {
	t := keyText{room: new(strings.Builder)}
	t.room.Grow(max(64, bytes+bytes/2))
	return t
}

func (t *keyText) textOf(k keySpan) string { return t.text[k.start():][:k.len()] }

func (t *keyText) fits(key []byte) bool { return t.room != nil && len(t.text)+len(key) <= t.room.Cap() }

// keep appends a key that fits.
func (t *keyText) keep(key []byte) keySpan {
	t.room.Write(key)
	return t.kept()
}

func (t *keyText) keepString(key string) keySpan {
	t.room.WriteString(key)
	return t.kept()
}

func (t *keyText) kept() keySpan {
	start := len(t.text)
	t.text = t.room.String()
	return keySpan(start)<<keyLenBits | keySpan(len(t.text)-start)
}
