package transport

import "time"

// Timing records when a command passed each stage of the log, for tracing. The times are from
// time.Now in this process, not from the cluster clock.
type Timing struct {
	Queued    time.Time // the command was added to the Proposer's queue
	Submitted time.Time // the command's entry was submitted to Raft
	Committed time.Time // a majority has the entry, and this node began to apply it
	Applied   time.Time // this node finished applying the entry
	Commands  int       // number of commands in the entry
	Bytes     int       // size of the entry
}

// A submission records the time and the size of an entry when it is submitted to Raft.
type submission struct {
	at              time.Time
	commands, bytes int
}

// timing returns the Timing of call c in the submitted entry. Committed and Applied are zero if the
// replica no longer retains the entry's times.
func (s *submission) timing(c *call, t applyTimes) *Timing {
	return &Timing{
		Queued:    time.Unix(0, c.queued),
		Submitted: s.at,
		Committed: t.begun,
		Applied:   t.ended,
		Commands:  s.commands,
		Bytes:     s.bytes,
	}
}

// keptTimes is the number of recent entries whose applyTimes are retained. It must be at least the
// number of entries in flight.
const keptTimes = 64

// applyTimes records when this node began and finished applying an entry.
type applyTimes struct {
	index        uint64
	begun, ended time.Time
}

// timesOf returns the applyTimes of an entry that this process proposed, or the zero value if they
// are no longer retained.
func (r *Replica) timesOf(index uint64) applyTimes {
	r.mu.RLock()
	defer r.mu.RUnlock()
	if t := r.times[index%keptTimes]; t.index == index {
		return t
	}
	return applyTimes{}
}
