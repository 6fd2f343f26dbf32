package check

import (
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/jepsen/history"
)

// conservation checks I2. The work is done while the log is replayed.
func conservation(x *Case, p *problems) {
	p.take(x.Replayed.oracle.conserve)
	asks := 0
	for _, all := range x.Replayed.Effects {
		for _, e := range all {
			asks += len(e.cmd.Leases)
		}
	}
	p.noteEvidence(asks)
	p.stat("entries", "%d", len(x.Replayed.Steps))
	p.stat("asks settled", "%d", asks)
	p.stat("windows", "%d", len(x.Replayed.Windows))
}

// acknowledged checks I3.
func acknowledged(x *Case, p *problems) {
	for _, o := range x.lost {
		p.add(place(o), "the exchange %v was acknowledged at index %d, where the log does not have it",
			requestOf(o.Exchange), o.Reply.Index)
	}
	for _, e := range x.orphans {
		p.add(Problem{At: e.at, Index: e.index, Client: e.cmd.EdgeID},
			"entry %d holds exchange %v, which was refused or never sent", e.index, RequestID{e.cmd.EdgeID, e.cmd.Incarnation, e.cmd.Seq})
	}
	ok, unknown, effective := 0, 0, 0
	for _, o := range x.ops {
		if o.Kind != history.KindExchange {
			continue
		}
		e := x.effectOf[o]
		switch {
		case o.Outcome == history.OK:
			ok++
		case o.Outcome == history.Info:
			unknown++
			if e != nil {
				effective++
			}
		}
		if e != nil {
			x.compare(o, e, p)
		}
	}
	p.noteEvidence(ok)
	p.stat("acknowledged", "%d", ok)
	p.stat("unknown outcomes", "%d, of which %d took effect", unknown, effective)
	if x.unseen > 0 {
		p.stat("acknowledged in gaps of the log", "%d", x.unseen)
	}
}

func place(o *history.Op) Problem {
	at := Problem{At: o.At, Client: o.Client, Op: o.Op}
	if o.Reply != nil {
		at.Index = o.Reply.Index
	}
	if o.PublicReply != nil {
		at.Index = o.PublicReply.Index
	}
	return at
}

// compare checks that the log has an exchange as it was sent and, if the client received a reply,
// with the same responses.
func (x *Case) compare(o *history.Op, e *effect, p *problems) {
	c := x.History.Client(o.Client)
	at := place(o)
	if len(o.Exchange.Requests) != len(e.cmd.Leases) {
		p.add(at, "%d asks were sent, entry %d has %d", len(o.Exchange.Requests), e.index, len(e.cmd.Leases))
		return
	}
	for i := range e.cmd.Leases {
		sent := o.Exchange.Requests[i]
		b := c.Budget(sent.Key)
		want := fsm.LeaseRequest{
			Policy:      b.Policy,
			Key:         b.Key,
			Window:      sent.Window,
			Used:        sent.Used,
			Returned:    sent.Returned,
			Need:        sent.Need,
			Want:        sent.Want,
			Expect:      sent.Expect,
			TypicalCost: sent.Cost,
			Leave:       sent.Leave,
		}
		if e.cmd.Leases[i] != want {
			p.add(at, "ask %d was sent as %+v, entry %d has %+v", i, want, e.index, e.cmd.Leases[i])
		}
	}
	if o.Outcome != history.OK {
		return
	}
	r := o.Reply
	if r.Clock != e.now {
		p.add(at, "the reply says that the clock was %d, at entry %d it was %d", r.Clock, e.index, e.now)
	}
	if r.Session != uint64(e.result.Session) {
		p.add(at, "the reply is for session %d, entry %d is of %d", r.Session, e.index, e.result.Session)
	}
	for i := range e.result.Leases {
		got, want := r.Responses[i], toLeaseResponse(&e.result.Leases[i])
		if refused := want.Problem != ""; refused != (got.Problem != "") || !refused && got != want {
			p.add(at, "ask %d was answered %+v, entry %d grants %+v", i, got, e.index, want)
		}
	}
}

// toLeaseResponse puts a response of the state machine into the words of the wire. The
// reasons of problems have other names there.
func toLeaseResponse(a *fsm.LeaseResponse) history.LeaseResponse {
	if a.Err != nil {
		return history.LeaseResponse{Problem: a.Err.Error()}
	}
	return history.LeaseResponse{
		Start: a.Window.Start, End: a.Window.End, Granted: a.Granted, TTL: a.TTL, Limit: a.Limit, Left: a.Left, Retry: a.RetryAfter,
	}
}

// repeats reports violations of I4, which the oracle finds while the log is replayed.
func repeats(x *Case, p *problems) {
	p.take(x.Replayed.oracle.repeat)
	sent, effective := 0, x.repeated()
	for _, o := range x.ops {
		if o.Repeat != 0 {
			sent++
		}
	}
	p.noteEvidence(effective)
	p.stat("requests sent again", "%d", sent)
	p.stat("requests that took effect again", "%d", effective)
}

// repeated counts the effects of requests that had one before.
func (x *Case) repeated() (n int) {
	for _, all := range x.Replayed.Effects {
		n += len(all) - 1
	}
	return n
}
