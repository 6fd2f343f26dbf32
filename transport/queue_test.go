package transport

import (
	"strings"
	"testing"
)

// Each letter of a queue is a call. Upper case has high priority, k has MaxKeys keys, b has nearly
// MaxBytes bytes, s is single, and a is abandoned.
func TestCommandQueueBatches(t *testing.T) {
	cfg := &ProposerConfig{MaxCommands: 4, MaxBytes: 100, MaxKeys: 2 * extraKeysDivisor}
	for _, c := range []struct{ name, queue, want string }{
		{"high priority overtakes", "ccccccR", "Rccc ccc"},
		{"high priority leaves half of an entry", "RRRRRRcccc", "RRcc RRcc RR"},
		{"keys bound an entry", "kkcR", "Rk k c"},
		{"each priority has its own keys", "KKcc", "Kcc K"},
		{"a large normal call is not starved", "bRRRRRRR", "RRR b RRRR"},
		{"a few single calls overtake large ones", "kkcsss", "kss ks c"},
		{"single calls empty the queue", "ks", "ks"},
		{"abandoned calls take no room", "aaaaacccc", "cccc"},
	} {
		var q commandQueue
		for _, letter := range c.queue {
			kind := strings.ToLower(string(letter))
			x := &call{encoded: []byte{byte(letter)}, highPriority: kind != string(letter)}
			switch kind {
			case "k":
				x.keys = cfg.MaxKeys
			case "b":
				x.encoded = []byte(strings.Repeat("b", cfg.MaxBytes))
			case "s":
				x.isSingle = true
			case "a":
				x.state.Store(callAbandoned)
			}
			q.push(x)
		}
		var entries []string
		for !q.isEmpty() {
			var entry []byte
			for _, x := range q.takeBatch(cfg) {
				entry = append(entry, x.encoded[0])
			}
			entries = append(entries, string(entry))
			if backlogged := q.high.overflowed || q.normal.overflowed; backlogged == q.isEmpty() {
				t.Errorf("%s: after %v, the queue reports a backlog: %v", c.name, entries, backlogged)
			}
		}
		if got := strings.Join(entries, " "); got != c.want {
			t.Errorf("%s: entries %q, want %q", c.name, got, c.want)
		}
	}
}

func TestCommandQueueDropsAbandonedCalls(t *testing.T) {
	var q commandQueue
	for range 10_000 {
		x := new(call)
		q.push(x)
		x.state.Store(callAbandoned)
	}
	if n := len(q.normal.calls); n > 10 {
		t.Errorf("the queue keeps %d abandoned calls", n)
	}
}
