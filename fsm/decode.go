package fsm

import (
	"fmt"

	"github.com/tkcoord/tkcoord/clock"
)

// An Entry is a decoded log entry.
type Entry struct {
	Format   Format
	Stamp    clock.Millis
	Proposer uint64
	Commands []Command
}

// Decode decodes a log entry, for tools that inspect a log. It checks the encoding as Apply does,
// but not the conditions that depend on the state, such as the cluster version. The result shares
// no memory with the entry.
func Decode(entry []byte) (Entry, error) {
	h, r, err := openEntry(entry)
	if err != nil {
		return Entry{}, err
	}
	e := Entry{Format: h.format, Stamp: h.stamp, Proposer: h.proposer}
	for range h.count {
		c, err := r.decodeCommand()
		if err != nil {
			return Entry{}, err
		}
		e.Commands = append(e.Commands, c)
	}
	if len(r.buf) > 0 {
		return Entry{}, fmt.Errorf("%w: %d bytes follow its last command", errCorrupt, len(r.buf))
	}
	return e, nil
}
