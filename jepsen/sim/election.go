package sim

import "time"

// An election is what a process knows about who leads. Terms and votes are on the
// disk.
type election struct {
	role    role
	leader  int           // -1 if it knows none
	quiet   time.Duration // when it stands, unless it gets a message from a leader before
	votes   int
	commit  uint64
	next    [replicas]uint64
	match   [replicas]uint64
	sending [replicas]time.Duration // when the message under way may be given up, 0 for none
	awaits  [replicas]uint64        // its number, 0 once the follower has replied
	contact [replicas]time.Duration // last reply in this term
}

type role int

const (
	follower role = iota
	candidate
	leader
)

const majority = replicas/2 + 1

func (n *node) awaitElection() {
	n.quiet = n.w.now + span(n.w.rnd, n.w.cfg.election, 2*n.w.cfg.election)
}

// watchElection stands for election whenever nothing was received for long enough.
func (n *node) watchElection() {
	n.after(max(n.quiet-n.w.now, time.Millisecond), func() {
		if n.role == leader {
			n.awaitElection()
		} else if n.w.now >= n.quiet {
			n.campaign()
		}
		n.watchElection()
	})
}

// campaign begins a term of its own and asks for votes.
func (n *node) campaign() {
	n.awaitElection()
	n.term, n.vote = n.term+1, n.id+1
	n.role, n.leader, n.votes = candidate, -1, 1
	term, last, lastTerm := n.term, n.last(), n.lastTerm()
	n.w.record("stand", n.id, int64(term), int64(last), int64(lastTerm))
	n.fsync(func() {
		for _, to := range n.w.nodes {
			if to != n {
				n.sendTo(to, func() { to.handleVoteRequest(n, term, last, lastTerm) })
			}
		}
	})
}

// observeTerm takes over a newer term.
func (n *node) observeTerm(term uint64) {
	if term > n.term {
		n.term, n.vote = term, 0
		n.becomeFollower(-1)
	}
}

// becomeFollower ends a candidacy or a leadership.
func (n *node) becomeFollower(whom int) {
	if n.role == leader {
		n.w.record("deposed", n.id, int64(n.term), int64(n.commit), int64(n.last()))
		n.stopLeading()
	}
	n.role, n.leader = follower, whom
}

func (n *node) handleVoteRequest(from *node, term, last, lastTerm uint64) {
	n.observeTerm(term)
	mine := n.lastTerm()
	current := lastTerm > mine || lastTerm == mine && last >= n.last()
	if term < n.term || !current || n.vote != 0 && n.vote != from.id+1 {
		return
	}
	n.vote = from.id + 1
	n.awaitElection()
	// NB: the vote is on the disk before it is given.
	n.fsync(func() {
		n.sendTo(from, func() { from.handleVote(term) })
	})
}

// handleVote counts a vote. Messages may come twice; with three replicas two votes
// decide, and of a voter's two the second finds a leader.
func (n *node) handleVote(term uint64) {
	if n.role != candidate || n.term != term {
		return
	}
	n.votes++
	if n.votes < majority {
		return
	}
	n.role, n.leader = leader, n.id
	for i := range n.next {
		n.next[i], n.match[i], n.sending[i], n.awaits[i], n.contact[i] = n.last()+1, 0, 0, 0, n.w.now
	}
	n.w.record("elected", n.id, int64(term), int64(n.commit), int64(n.last()))
	n.append(&entry{term: term, barrier: true})
	n.heartbeat(term)
}

// heartbeat keeps followers from standing, sends again what got lost, and steps
// down when a majority was silent for too long.
func (n *node) heartbeat(term uint64) {
	if n.role != leader || n.term != term {
		return
	}
	responded := 1
	for i, to := range n.w.nodes {
		if to == n {
			continue
		}
		if n.w.now-n.contact[i] < n.w.cfg.election {
			responded++
		}
		if n.sending[i] > n.w.now {
			n.sendHeartbeat(to)
		} else {
			n.replicate(to, true)
		}
	}
	if responded < majority {
		n.becomeFollower(-1)
		return
	}
	n.after(n.w.cfg.election/5, func() { n.heartbeat(term) })
}

// sendHeartbeat tells a follower who leads while a larger message is under way or lost.
func (n *node) sendHeartbeat(to *node) {
	match := n.match[to.id]
	if t, known := n.termAt(match); known || match == 0 {
		term, commit := n.term, min(n.commit, match)
		n.sendTo(to, func() { to.handleAppend(n, 0, term, match, t, nil, commit) })
	}
}
