package bubble

import (
	"bytes"
	"fmt"
	"slices"

	"github.com/hashicorp/raft"
	"github.com/tkcoord/tkcoord/jepsen/check"
	"github.com/tkcoord/tkcoord/jepsen/history"
	"github.com/tkcoord/tkcoord/jepsen/raftlog"
)

// A record is the history of one process of an edge, as a file in memory.
type record struct{ bytes.Buffer }

func (*record) Close() error { return nil }

// keep ends a record and keeps it.
func (c *cluster) keep(w *history.Writer, r *record) {
	if err := w.Close(); err != nil {
		c.violated("record: %v", err)
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.records = append(c.records, r)
}

// elsewhere lists the checkers that do not apply to a run in a bubble, or whose properties are
// checked while the run is in progress: liveness, process exits and faults.
var elsewhere = []string{"cluster time", "I10 liveness", "I12 logs", "traffic", "faults", "identity", "last write"}

// judge has the checkers of the fault suite judge the records and the committed log.
func (c *cluster) judge() {
	log := &raftlog.Log{Committed: c.applied(), Observed: c.digests}
	for i := uint64(1); i <= log.Committed; i++ {
		l := c.entry(i, log)
		if l == nil {
			c.violated("no two members have entry %d, and it was applied", i)
			return
		}
		log.Entries = append(log.Entries, raftlog.Entry{Index: i, Term: l.Term, Type: l.Type, Wall: l.AppendedAt.UnixNano(), Data: l.Data})
	}
	var all history.History
	for _, r := range c.records {
		h, err := history.Read(r)
		if err != nil {
			c.violated("a record cannot be read: %v", err)
			return
		}
		all = append(all, h)
		c.stats.Reserved += len(h.Reserved)
		for _, a := range h.Admitted {
			c.stats.Leased += int(a.Units)
		}
	}
	began := history.WallPair{Mono: 1, Wall: c.began.UnixNano()}
	ended := history.WallPair{Mono: c.time(), Wall: began.Wall + int64(c.time()) - 1}
	x := check.NewCase(check.Meta{
		Nodes: c.names(), Phases: c.phases, Wall: history.WallClock{began, ended}, Digests: c.compared,
	}, all, log, nil, nil)
	for _, k := range check.Checkers() {
		if slices.Contains(elsewhere, k.Name) {
			continue
		}
		for _, p := range k.Judge(x).Problems {
			c.violated("%s: %s", k.Name, p.Text)
		}
	}
	c.stats.Entries, c.stats.Windows = len(x.Replayed.Steps), len(x.Replayed.Windows)
	for _, s := range x.Replayed.Steps {
		if s.Jump != 0 {
			c.stats.Steps++
		}
	}
	c.stats.Leaders, c.stats.Restored = c.lines.led, c.lines.put
}

// entry returns a committed entry: the one that a majority has. What else was
// stored at its index was so by a minority only.
func (c *cluster) entry(i uint64, log *raftlog.Log) *raft.Log {
	var all []*raft.Log
	for _, m := range c.members {
		if l := m.disk.archive[i]; l != nil {
			all = append(all, l)
		}
	}
	for k, l := range all {
		for _, o := range all[k+1:] {
			if l.Term != o.Term {
				continue
			}
			if !bytes.Equal(l.Data, o.Data) || l.Type != o.Type {
				log.Conflicts = append(log.Conflicts, fmt.Sprintf("entry %d of term %d", i, l.Term))
			}
			return l
		}
	}
	return nil
}

// applied is the newest entry that any member's process applied.
func (c *cluster) applied() (index uint64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for i := range c.digests {
		index = max(index, i)
	}
	if c.compared != nil {
		index = max(index, c.compared.Index)
	}
	return max(index, c.acked.Load())
}
