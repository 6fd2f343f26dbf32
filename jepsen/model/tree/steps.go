package tree

import (
	"cmp"
	"errors"
	"fmt"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/escrow/region"
	"github.com/tkcoord/tkcoord/federation"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
)

// A kind of action is taken at one cluster, whose name is X in its text.
type kind struct {
	name, text string
	costs      func(b *Budget, i int) *int8 // nil if it is free
	may        func(s *State, i int) bool
	do         func(s *State, i int)
}

func anywhere(*State, int) bool     { return true }
func atRoot(_ *State, i int) bool   { return i == root }
func inRegion(_ *State, i int) bool { return i != root }

func byPlace(i int, ofRoot, ofRegion *int8) *int8 {
	if i == root {
		return ofRoot
	}
	return ofRegion
}

func requests(b *Budget, _ int) *int8 { return &b.Requests }
func returns(b *Budget, _ int) *int8  { return &b.Returns }
func restores(b *Budget, i int) *int8 { return byPlace(i, &b.RootRestores, &b.Restores) }

var kinds = append([]kind{
	{"tick", "time passes", func(b *Budget, _ int) *int8 { return &b.Ticks }, atRoot, (*State).tick},
	{"lease", "the edge of X spends what it has, and asks for a credit", nil, anywhere, func(s *State, i int) { s.lease(i, true, 1) }},
	{"renew", "the edge of X asks for more time", nil, (*State).holds, func(s *State, i int) { s.lease(i, false, 0) }},
	{"return", "the edge of X returns what it has", returns, (*State).holds, (*State).edgeReturns},
	{"ask", "X asks for a credit", requests, inRegion, func(s *State, i int) { s.sendRequest(i, true, 1) }},
	{"report", "X reports its totals", requests, func(s *State, i int) bool {
		return s.at(i).escrow.Granted > 0
	}, func(s *State, i int) { s.sendRequest(i, true, 0) }},
	{"sample", "X asks about nothing", requests, inRegion, func(s *State, i int) { s.sendRequest(i, false, 0) }},
	mail("serve", "the parent answers the newest request of X", 0, false), mail("receive", "X receives that response", 0, true),
	mail("serve-old", "the parent answers an older request of X", 1, false),
	mail("receive-old", "X receives the response to an older request", 1, true),
	{"give-back", "X gives back what it has not leased", returns, func(s *State, i int) bool {
		return spare(s.at(i).escrow) > 0
	}, func(s *State, i int) {
		s.commit(i, fsm.ReturnCredits{Returns: []fsm.CreditReturn{{Policy: thePolicy, Key: theKey}}})
	}},
	{"recall", "X receives a notice that recalls its credits", returns, func(s *State, i int) bool {
		return s.at(i).escrow.Unspent() > 0
	}, func(s *State, i int) {
		s.commit(i, fsm.ReturnCredits{Returns: []fsm.CreditReturn{{Policy: thePolicy, Key: theKey, Recall: escrow.RecallReturns}}})
	}},
	{"sweep", "X forgets what it may", nil, anywhere, (*State).sweep},
	{"elect", "X gets a new leader", func(b *Budget, i int) *int8 {
		return byPlace(i, &b.RootElections, &b.Elections)
	}, anywhere, (*State).elect},
	{"step", "the clock of X steps", func(b *Budget, i int) *int8 { return byPlace(i, &b.RootSteps, &b.Steps) }, anywhere, (*State).step},
	{"correct", "the period is corrected", func(b *Budget, _ int) *int8 { return &b.Corrections }, atRoot, func(s *State, _ int) {
		s.change(func(p *policy.Policy) { p.Cadence.Period = p.Cadence.Period%(2*tick) + tick })
	}},
	{"unreachable", "X considers its parent unreachable", func(b *Budget, _ int) *int8 { return &b.Outages }, inRegion,
		func(s *State, i int) {
			s.commit(i, fsm.ParentLost{Lost: fsm.LostContact})
		}},
	{"save", "a backup of X is taken", nil, func(s *State, i int) bool {
		return *restores(&s.Left, i) > 0 && s.Clusters[i].Backup == 0
	}, func(s *State, i int) {
		s.Clusters[i].Backup = s.Clusters[i].Machine
	}},
	{"restore", "X is restored", restores, func(s *State, i int) bool { return s.Clusters[i].Backup != 0 }, (*State).restore},
}, keyKinds...)

// mail returns the kind that delivers a request or its response. They stay under way, to come again.
func mail(name, text string, slot int, responseMessage bool) kind {
	if responseMessage {
		return kind{name, text, nil, func(s *State, i int) bool {
			return s.Clusters[i].Mail[slot].Response != 0
		}, func(s *State, i int) { s.receive(i, slot) }}
	}
	return kind{name, text, nil, func(s *State, i int) bool {
		return s.Clusters[i].Mail[slot].Request != 0
	}, func(s *State, i int) { s.serve(i, slot) }}
}

func spare(e fsm.EscrowState) escrow.Credits { return min(e.Granted-e.Returned, e.Free) }

// bootstrap makes the clusters, a tick before a window begins, and links them.
func (s *State) bootstrap() {
	w, settings := s.w, fsm.DefaultSettings()
	settings.Rates, settings.MaxLeaseTTL = clock.Rates{}, clock.Millis(w.MaxLeaseTTL)*w.tickLength()
	for i := range w.Regions + 1 {
		s.Clusters[i] = cluster{
			Machine: w.machines.save(fsm.New()), Clock: int32((begin/tick - 1) * w.tickLength()), Term: 1, Edge: edge{Incarnation: 1},
		}
		must(s.commit(i, fsm.Bootstrap{ClusterID: names[i], Settings: settings}).Err)
		if i != root {
			must(s.commit(w.parentOf(i), fsm.ChangeRegion{Action: fsm.AddRegion, Name: names[i]}).Err)
		}
		s.lease(i, false, 0)
	}
	p := policy.Policy{
		Name: thePolicy, Strategy: policy.FixedWindow, Limit: escrow.Credits(w.Limit), MaxKeys: 1,
		Leasing: policy.Leasing{ByNodes: true, Batch: 1}, FleetLeases: true,
		Cadence: escrow.Cadence{Kind: escrow.Fixed, Period: clock.Millis(w.Window) * tick},
	}
	if w.hasHomes() {
		p = w.firstDefinition().policy(w.Limit)
	}
	if w.Plan > 0 {
		p.Plans = policy.Sizes{thePlan: {Limit: int64(w.Plan)}}
	}
	must(s.commit(root, fsm.Policies{Put: []policy.Policy{p}}).Err)
	if w.Plan > 0 {
		change := fsm.KeyChange{Key: theKey, Fields: fsm.FieldPlan, Record: fsm.KeyRecord{Plan: thePlan}}
		must(s.commit(root, &fsm.SetKeys{Policy: thePolicy, Changes: []fsm.KeyChange{change}}).Err)
	}
	for round := range 4 {
		if round == 3 {
			s.tick(root)
		}
		for i := 1; i <= w.Regions; i++ {
			s.sendRequest(i, false, 0)
			s.deliver(i)
			if w.hasHomes() && s.lacksPolicies(i) {
				s.mirror(i)
			}
			s.lease(i, false, 0)
		}
	}
}

func (s *State) tick(int) { s.pass(int32(s.w.tickLength())) }

// pass lets a time in ms pass on all clocks.
func (s *State) pass(span int32) {
	s.Now += span
	for i := range s.w.Regions + 1 {
		s.Clusters[i].Clock += span
	}
}

func (s *State) elect(i int) {
	c := &s.Clusters[i]
	c.Clock = int32(s.at(i).now)
	if s.w.Rule != KeepsSample && i != root {
		c.Term++
	}
}

func (s *State) step(i int) {
	to := s.Clusters[i].Clock + s.w.period()
	s.commit(i, fsm.Step{To: clock.Millis(to)})
	s.Clusters[i].Clock = to
	sinceReply := clock.Millis(to) - s.at(i).packed.Parent.LastReplyAt
	if s.w.Homes.IsLong && sinceReply < s.w.tickLength() { // The key may be idle, and the root has just answered.
		s.allowReturn(i)
	}
}

func (s *State) change(f func(*policy.Policy)) {
	p := s.at(root).policy
	f(&p)
	s.commit(root, fsm.Policies{Put: []policy.Policy{p}})
	s.Clusters[root].Backup = 0 // a recovery assumes that periods are those of the backup
}

func (s *State) sweep(i int) {
	c, e := &s.Clusters[i], s.at(i).escrow
	if s.w.Rule == OwnSweep && clock.Millis(c.Clock) >= e.Window.End || s.w.Rule == ForgetsReturned && e.Granted == e.Returned {
		s.tamper(i, func(p *fsm.Packed) { p.Escrows = "" })
	}
	s.commit(i, fsm.Digest{}) // any entry, for its stamp
	c.Machine, _ = s.w.machines.apply(c, nil)
}

func (s *State) restore(i int) {
	if i == root {
		s.countRecovered()
	}
	c, generation := &s.Clusters[i], s.at(i).parentRequest.OwnGeneration
	c.Machine, c.Backup = c.Backup, 0
	if s.w.Rule != SameHolder {
		now := c.Clock
		c.Clock = 0 // see RecoveryEntry
		must(s.commit(i, fsm.Recover{Generation: generation + 1, To: clock.Millis(now)}).Err)
		c.Clock = now
		s.allowReturn(i)
		if i != root {
			must(s.commit(s.w.parentOf(i), fsm.ChangeRegion{Action: fsm.ReplaceRegion, Name: names[i], Generation: generation + 1}).Err)
		}
	}
}

// sendRequest sends a request of a region: about the budget or about nothing.
func (s *State) sendRequest(i int, about bool, need escrow.Credits) {
	s.send(i, func(q *federation.Request, m *machine) {
		if a := m.escrow.Report(); about {
			a.Need = need * (m.escrow.Granted + 1)
			a.Want = a.Need
			q.Leases = []fsm.LeaseRequest{a}
		}
	})
}

// send sends a request of a region, which fill completes from the region's state.
func (s *State) send(i int, fill func(*federation.Request, *machine)) {
	if s.at(i).parentRequest.Incarnation == 0 {
		s.startOver(i, 0)
	}
	c, m := &s.Clusters[i], s.at(i)
	q := m.parentRequest
	q.Term, q.SentAt = uint64(c.Term), clock.Millis(c.Clock)
	if last := c.Mail[0].Request; last != 0 {
		q.Seq = max(q.Seq, get[*federation.Request](&s.w.machines, last).Seq+1)
	}
	fill(&q, m)
	s.w.Rule.breakRequest(&q, m)
	c.Mail[1] = c.Mail[0]
	c.Mail[0].Request, c.Mail[0].Response = s.w.machines.keep(c.entry(&q.RegionExchange), &q), 0
	if !s.w.Slow {
		s.deliver(i)
	}
}

// deliver carries the newest request and its response, unless that was done.
func (s *State) deliver(i int) {
	if c := &s.Clusters[i]; c.Mail[0].Request != 0 {
		s.serve(i, 0)
		s.receive(i, 0)
		clear(c.Mail[:])
	}
}

// A responseMessage is a Link, or why there is none.
type responseMessage struct {
	link *fsm.ParentReply
	err  error
	// grant describes the delegation that the reply carries, if any.
	grant grant
}

func (s *State) serve(i, slot int) {
	ms, mail, parent := &s.w.machines, &s.Clusters[i].Mail[slot], s.w.parentOf(i)
	q := get[*federation.Request](ms, mail.Request)
	r := s.commit(parent, &q.RegionExchange)
	a := responseMessage{err: r.Err}
	if a.err == nil {
		if len(r.ParentStatus.Homes.Delegations) > 0 {
			a.grant = s.recordGrant()
		}
		a.link, a.err = q.ValidateReply(escrow.Holder{
			Owner:       names[parent],
			Generation:  s.at(parent).parentRequest.OwnGeneration,
			Incarnation: q.Incarnation,
			Session:     r.Session,
			Seq:         q.Seq,
		}, r)
		if errors.Is(a.err, escrow.ErrUnexpectedResponse) && s.w.Rule == Intact && slot == 0 {
			panic(fmt.Sprintf("a valid response is rejected: %v; the requests were %+v", a.err, q.Leases))
		}
	}
	if a.err != nil {
		mail.Response = ms.keep([]byte(a.err.Error()), a)
	} else {
		mail.Response = ms.keep(fmt.Append(fsm.Encode(a.link), a.grant), a)
	}
}

func (s *State) receive(i, slot int) {
	mail := &s.Clusters[i].Mail[slot]
	a, q := get[responseMessage](&s.w.machines, mail.Response), get[*federation.Request](&s.w.machines, mail.Request)
	if !s.w.hasHomes() { // A home may get a reply twice.
		mail.Response = 0
	}
	if a.err != nil {
		if g, ok := errors.AsType[*fsm.GenerationError](a.err); q.Incarnation != s.at(i).parentRequest.Incarnation {
			return
		} else if ok {
			s.startOver(i, g.Current)
		} else {
			s.startOver(i, 0)
		}
		return
	}
	link := *a.link
	s.breakLink(i, &link)
	isInOrder := link.To.Seq > s.at(i).packed.Parent.Seq
	err := s.commit(i, &link).Err
	switch mirrored := s.at(i).packed.Parent.MirroredVersion; {
	case err != nil:
	case s.w.hasHomes(): // The region copies the policies in an action of its own.
		s.recordReply(i, a.grant, isInOrder && link.PolicyVersion == mirrored && len(link.Homes.Recalls) == 0)
	case link.PolicyVersion > mirrored:
		s.mirror(i)
	}
}

// mirror makes a region copy the policy of its parent.
func (s *State) mirror(i int) {
	parent := s.at(s.w.parentOf(i))
	must(s.commit(i, fsm.Mirror{Change: fsm.Policies{Put: []policy.Policy{parent.policy}}, Version: parent.version}).Err)
	s.allowReturn(i)
}

// startOver makes a region a holder that it never was.
func (s *State) startOver(i int, generation uint64) {
	q := &s.at(i).parentRequest
	s.commit(i, fsm.ParentLost{Lost: fsm.LostSession, Incarnation: max(q.Incarnation, q.OwnGeneration<<16) + 1, Generation: generation})
	s.allowReturn(i)
}

func (s *State) holds(i int) bool {
	e := &s.Clusters[i].Edge
	return e.Granted > e.Returned+e.Used
}

func (e *edge) load() *escrow.Lease {
	return escrow.NewLease(escrow.Holding{
		Window:    escrow.Window{Start: clock.Millis(e.Start), End: clock.Millis(e.End)},
		Allotment: escrow.Allotment{Granted: escrow.Credits(e.Granted), Returned: escrow.Credits(e.Returned), Used: escrow.Credits(e.Used)},
	}, clock.Nanos(e.Until)*clock.NanosPerMilli)
}

func (e *edge) store(l *escrow.Lease) {
	h := l.Holding()
	e.Start, e.End, e.Until = int32(h.Window.Start), int32(h.Window.End), int32(max(0, l.Deadline()/clock.NanosPerMilli))
	e.Granted, e.Returned, e.Used = int8(h.Granted), int8(h.Returned), int8(h.Used)
}

// spend spends all that an edge can, and returns how much that is.
func (s *State) spend(e *edge) escrow.Credits {
	l := e.load()
	n := l.Left()
	if n == 0 || !l.Spend(clock.Nanos(s.Now)*clock.NanosPerMilli, n) {
		return 0
	}
	e.store(l)
	if s.w.hasHomes() {
		s.recordSpending(e, int32(n))
	} else {
		s.count(e.Start, int32(n))
	}
	return n
}

// count adds n credits to those that were spent in a window.
func (f *facts) count(window, n int32) {
	for k := range f.Spent {
		if x := &f.Spent[k]; x.Credits == 0 || x.Start == window {
			x.Start, x.Credits = window, x.Credits+n
			return
		}
	}
}

// spentIn returns the credits that were spent in a window.
func (f *facts) spentIn(window int32) int32 {
	for _, x := range f.Spent {
		if x.Start == window {
			return x.Credits
		}
	}
	return 0
}

func (s *State) edgeReturns(i int) {
	e := &s.Clusters[i].Edge
	l := e.load()
	l.Return(l.Left())
	e.store(l)
	s.lease(i, false, 0)
}

// lease is one exchange of an edge.
func (s *State) lease(i int, spends bool, need escrow.Credits) {
	e := &s.Clusters[i].Edge
	if spends {
		s.spend(e)
	}
	l := e.load()
	q := l.Holding().Request(need, need)
	r := s.commit(i, &fsm.Exchange{EdgeID: "edge", Incarnation: uint64(e.Incarnation), Session: e.Session,
		Seq: 1, Leases: []fsm.LeaseRequest{
			{Policy: thePolicy, Key: theKey, Window: q.Window, Used: q.Used, Returned: q.Returned, Need: q.Need, Want: q.Want},
		}})
	e.Session = r.Session
	if r.Err == nil {
		a := &r.Leases[0]
		response := escrow.LeaseResponse{
			Window:  a.Window,
			Now:     cmp.Or(a.RootClock, clock.Millis(s.Clusters[i].Clock)),
			Granted: a.Granted,
			TTL:     a.TTL,
		}
		switch {
		case errors.Is(a.Err, region.ErrNoEscrow), errors.Is(a.Err, region.ErrParentUnreachable), errors.Is(a.Err, fsm.ErrUnknownPolicy):
			return
		case a.Err == nil && !response.ValidFor(q.Report) && s.w.Rule == Intact && i != root:
			panic(fmt.Sprintf("a valid response is rejected: %+v to %+v", response, q))
		case a.Err == nil && !l.Holding().ConflictsWith(response):
			e.store(cmp.Or(l.Apply(response, clock.Nanos(s.Now)*clock.NanosPerMilli, clock.Rates{}), l))
			return
		}
	}
	*e = edge{Incarnation: e.Incarnation + 1}
}
