package real

import (
	"errors"
	"fmt"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/concurrency"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/jepsen/model"
	"github.com/tkcoord/tkcoord/policy"
)

// Slotting: clients take slots of a fixed limit, keep them, give them back or
// abandon them.
var slotting = engine{
	name:     "slots",
	kinds:    []kind{{"beat", "% beats"}, {"release", "% releases"}},
	newState: func(s *state) engineState { return &slots{plain: plain{s}, clients: make([]slotClient, s.w.Clients)} },
	rules:    slottingRules,
}

const (
	beat = firstOwn + iota
	release
)

const maxSlots = 16 // that the state machine may have, a rule being broken

type slots struct {
	plain
	clients []slotClient
	orphans []clock.Millis // ends of slots that no client and no message names, in order
	most    int            // highest concurrency limit that counts

	// No part of the state: the slots in the machine, in the order of their fences,
	// when they were to end, and which of them a command is about.
	ends    []*clock.Millis
	planned []clock.Millis
	touched *clock.Millis
}

// A slotClient is a client. Slots that it or its messages name are numbered from 1;
// 0 is none.
type slotClient struct {
	holds int
	until int            // first tick at which it may rely on it no more; 0 if that has passed
	slots []clock.Millis // their ends at the cluster, 0 for one that is no more
	link[slotRequest, slotResponse]
}

type verb uint8

const (
	anAdmit verb = iota + 1
	aBeat
	aRelease
)

type slotRequest struct {
	verb verb
	void bool // the client has given up and listens no more
	sent int  // tick
	slot int  // aBeat, aRelease
}

type outcome uint8

const (
	admitted outcome = iota + 1
	live
	gone
)

// A slotResponse is a message to a client. Denials are not modelled: hearing one
// changes nothing.
type slotResponse struct {
	outcome outcome
	slot    int
	until   int // that the client has if this is received before
}

func (r *slots) begin() { r.most = r.w.Limit }

func (r *slots) policy(limit int, _ clock.Millis) policy.Policy {
	c := concurrency.DefaultConfig() // of a limit that does not adapt
	c.MinLimit, c.MaxLimit, c.InitialLimit, c.RTTWindow = limit, limit, limit, 1
	return policy.Policy{Name: policyName, Kind: policy.Concurrency, MaxKeys: 10, Concurrency: c}
}

func (r *slots) changes(c change) bool { return c.delete || r.plain.changes(c) }

func (r *slots) serialize(f *codec) {
	num(f, &r.most)
	list(f, &r.orphans, instant)
}

func instant(t *clock.Millis, f *codec) { f.instant(t) }

func (r *slots) serializeStored(f *codec, i int) { list(f, &r.clients[i].slots, instant) }

func (r *slots) serializeClient(f *codec, i int) {
	c := &r.clients[i]
	r.serializeStored(f, i)
	nums(f, &c.holds, &c.until)
	list(f, &c.requests, (*slotRequest).serialize)
	list(f, &c.responses, (*slotResponse).serialize)
}

func (q *slotRequest) serialize(f *codec) {
	num(f, &q.verb)
	f.bits(&q.void)
	nums(f, &q.sent, &q.slot)
}

func (a *slotResponse) serialize(f *codec) {
	num(f, &a.outcome)
	nums(f, &a.slot, &a.until)
}

func (r *slots) actions(dst []model.Action) []model.Action {
	for i := range r.clients {
		c := &r.clients[i]
		kinds := []uint8{beat, release}
		if c.holds == 0 {
			kinds = []uint8{call}
		}
		for _, kind := range kinds {
			dst = choice{process: i}.sending(dst, kind, len(c.requests), r.w.Requests, false)
		}
		dst = c.arrivals(dst, r.state, i, func(k int) bool {
			q := &c.requests[k]
			return !q.void && q.verb != aRelease && (q.verb != aBeat || q.slot == c.holds)
		})
		if r.left.Deaths > 0 {
			dst = append(dst, by(die, i))
		}
	}
	return dst
}

func (r *slots) do(kind uint8, ch choice) error {
	i := ch.process
	c := &r.clients[i]
	switch kind {
	case call: // it listens no more to what it asked before
		c.giveUp()
		c.send(slotRequest{verb: anAdmit, sent: r.tick}, ch)
	case beat:
		c.send(slotRequest{verb: aBeat, sent: r.tick, slot: c.holds}, ch)
		if r.w.Rule == UnackedHeartbeat {
			c.until = r.until(i, r.tick)
		}
	case release: // its work is done
		q := slotRequest{verb: aRelease, sent: r.tick, slot: c.holds}
		c.giveUp()
		if r.w.Rule != ReleaseFirst {
			c.holds, c.until = 0, 0
		}
		c.send(q, ch)
	case receive:
		r.receive(i, ch)
	case die:
		c.giveUp()
		c.holds, c.until = 0, 0
	case serve:
		return r.serve(i, ch)
	}
	return nil
}

// giveUp has a client listen no more.
func (c *slotClient) giveUp() {
	for k := range c.requests {
		c.requests[k].void = true
	}
	c.responses = c.responses[:0]
}

// until returns the first tick at which a client relies no more on a slot that it
// asked for at a tick.
func (r *slots) until(client, sent int) int {
	ttl := fsm.SlotTTL
	if r.w.Rule != NoGrain {
		ttl -= clock.Resolution // the ttl of a lease has that taken off
	}
	return r.state.until(client, sent, ttl)
}

func (r *slots) receive(i int, ch choice) {
	c := &r.clients[i]
	a := c.receive(ch)
	if r.w.Rule == SlotLateReading {
		a.until = r.until(i, r.tick)
	}
	switch {
	case a.outcome == admitted:
		c.giveUp() // on other responses to the same call
		c.holds, c.until = a.slot, a.until
	case a.slot != c.holds:
	case a.outcome == live:
		c.until = max(c.until, a.until)
	default:
		c.holds, c.until = 0, 0
	}
}

// serve has the cluster serve a request.
func (r *slots) serve(i int, ch choice) error {
	c := &r.clients[i]
	q := c.arrive(ch)
	if q.verb == anAdmit {
		return r.admit(i, q, ch)
	}
	end := &c.slots[q.slot-1]
	id := r.leaseID(end)
	r.touched = end
	defer func() { r.touched = nil }()
	if q.verb == aBeat {
		return r.keep(i, q, id, ch)
	}
	if _, err := r.propose(&fsm.Release{LeaseID: id}); err != nil {
		return err
	}
	if *end != 0 {
		return fmt.Errorf("Slots: one that was released lasts to %d", r.rel(*end))
	}
	return nil
}

func (r *slots) admit(i int, q slotRequest, ch choice) error {
	c, orphans := &r.clients[i], len(r.orphans)
	res, err := r.propose(&fsm.Admit{Policy: policyName, Key: budgetKey})
	switch {
	case err != nil:
		return err
	case r.state.policy.deleted && errors.Is(res.Err, fsm.ErrUnknownPolicy):
		return nil
	case res.Err != nil:
		return fmt.Errorf("Admit: %w", res.Err)
	}
	a, n, limit := res.Admission, r.live(), r.state.policy.limit
	switch {
	case !a.Allowed && n < limit:
		return fmt.Errorf("Slots: denied with %d of %d taken", n, limit)
	case !a.Allowed:
		return nil
	case n > limit && r.w.Rule == Intact:
		return fmt.Errorf("Slots: the cluster gave %d, the limit is %d", n, limit)
	case len(r.orphans) != orphans+1:
		return fmt.Errorf("Slots: there are %d nobody speaks for, want %d", len(r.orphans), orphans+1)
	case a.ExpiresAt != r.now+fsm.SlotTTL || a.ExpiresAt != r.orphans[orphans]:
		return fmt.Errorf("Slots: taken at %d to %d, said %d", r.rel(r.now), r.rel(r.orphans[orphans]), r.rel(a.ExpiresAt))
	case a.Fence != fence(len(r.ends)):
		return fmt.Errorf("Fences: %x after %x", a.Fence, fence(len(r.ends)-1))
	}
	if q.void {
		return nil
	}
	c.slots = append(c.slots, r.orphans[orphans])
	r.orphans = r.orphans[:orphans]
	c.reply(slotResponse{admitted, len(c.slots), r.until(i, q.sent)}, ch)
	return nil
}

// keep serves a heartbeat.
func (r *slots) keep(i int, q slotRequest, id string, ch choice) error {
	c, end := &r.clients[i], r.touched
	had := *end
	res, err := r.propose(&fsm.Heartbeat{LeaseIDs: []string{id}})
	if err != nil {
		return err
	}
	b := res.Beat
	alive := len(b.Live) == 1
	switch {
	case len(b.Live)+len(b.Reclaimed) != 1:
		return fmt.Errorf("Slots: a heartbeat for one told of %v", b)
	case alive && had <= r.now:
		return fmt.Errorf("Slots: one that ended at %d is reported live at %d", r.rel(had), r.rel(r.now))
	case alive && (*end != r.now+fsm.SlotTTL || b.NextDeadline != *end):
		return fmt.Errorf("Slots: kept at %d to %d, said %d", r.rel(r.now), r.rel(*end), r.rel(b.NextDeadline))
	case !alive && had > r.now && !r.state.policy.deleted:
		return fmt.Errorf("Slots: one that ends at %d is reported reclaimed at %d", r.rel(had), r.rel(r.now))
	}
	if !alive && r.w.Rule == Revive {
		*end, alive = r.now+fsm.SlotTTL, true
	}
	a := slotResponse{outcome: gone, slot: q.slot}
	if alive {
		a.outcome, a.until = live, r.until(i, q.sent)
	}
	if c.holds == q.slot {
		c.reply(a, ch)
	}
	return nil
}

// applied reports a slot that an entry ended or moved and had no reason to. The
// entry's stamp moved the clock to stamped, the rest was a step.
func (r *slots) applied(e *entry) error {
	stamped := max(r.was.now, e.stamp)
	for i, end := range r.ends {
		want := r.planned[i] + r.now - stamped
		if r.planned[i] <= stamped {
			want = 0
		}
		if end != r.touched && *end != want {
			return fmt.Errorf("Slots: one that was to end at %d ends at %d, and it is %d", r.rel(want), r.rel(*end), r.rel(r.now))
		}
	}
	if limit := r.state.policy.limit; r.live() <= limit {
		r.most = limit
	}
	if e.what == aStep && r.w.Rule == StepReclaims {
		for _, end := range r.ends {
			*end -= r.now - stamped
			if *end <= r.now {
				*end = 0
			}
		}
	}
	return nil
}

func (r *slots) restored() {
	if r.w.Rule == ForgetSlots {
		r.orphans = r.orphans[:0]
		for i := range r.clients {
			clear(r.clients[i].slots)
		}
	}
}

func (r *slots) sweepable() bool { return false }

// check: the clients that take themselves for holding a slot are not too many.
func (r *slots) check() error {
	if n := r.activeHolders(); n > r.most {
		return fmt.Errorf("Slots: %d hold one, the limit is %d", n, r.most)
	}
	return nil
}

func (r *slots) activeHolders() (n int) {
	for i := range r.clients {
		n += order(r.clients[i].holds != 0 && r.tick < r.clients[i].until)
	}
	return n
}

// live returns how many slots the state machine has.
func (r *slots) live() (n int) {
	r.each(func(*clock.Millis) { n++ })
	return n
}

// each calls f with the end of each slot that the state machine has.
func (r *slots) each(f func(end *clock.Millis)) {
	visit := func(list []clock.Millis) {
		for i := range list {
			if list[i] != 0 {
				f(&list[i])
			}
		}
	}
	for i := range r.clients {
		visit(r.clients[i].slots)
	}
	visit(r.orphans)
}

func (r *slots) counts() counts {
	n := counts{admitted: r.activeHolders(), holders: r.live()}
	for i := range r.clients {
		n.messages += len(r.clients[i].requests) + len(r.clients[i].responses)
	}
	return n
}

// fence is that of the i-th slot in the machine. It is as if each had been taken by
// an entry of its own and no entry had come since.
func fence(i int) uint64 { return uint64(i+1) << 12 }

// leaseID returns the id of a slot in the machine: one that never was if it is no
// more.
func (r *slots) leaseID(slot *clock.Millis) string {
	place, n := maxSlots, 0
	r.each(func(end *clock.Millis) {
		if end == slot {
			place = n
		}
		n++
	})
	s := fsm.SlotImage{Fence: fence(place)}
	return s.LeaseID()
}

func (r *slots) show(img *fsm.Image) {
	r.ends, r.planned = r.ends[:0], r.planned[:0]
	r.each(func(end *clock.Millis) { r.ends, r.planned = append(r.ends, end), append(r.planned, *end) })
	img.Slots = sized(img.Slots, maxSlots)
	for i := range img.Slots {
		x := &img.Slots[i]
		*x = (fsm.SlotImage{Fence: fence(i)})
		if i < len(r.ends) {
			x.Exists, x.LimitID, x.AtAcquire, x.Start, x.End = true, partID, 1, r.now, r.planned[i]
		}
	}
	img.Index = uint64(len(r.ends))
	p := &img.Policies[0]
	switch {
	case !p.Deleted:
		l := concurrency.New(p.Policy.Concurrency) // of a fixed limit it does not matter what it has seen
		p.Concurrency = fsm.ConcurrencyImage{ID: partID, Limiter: l.Append(p.Concurrency.Limiter)}
	case len(r.ends) > 0:
		p.Concurrency.ID, p.Concurrency.Retired = partID, true
	}
}

// take: a slot that was taken is added to the orphans, as the last one.
func (r *slots) take(img *fsm.Image) error {
	p := &img.Policies[0]
	r.state.policy.since = 0
	if p.Policy.Concurrency.MaxLimit > 0 { // there are no windows
		r.state.policy.limit = p.Policy.Concurrency.MaxLimit
	}
	n := len(r.ends)
	if n >= len(img.Slots) {
		return errors.New("the state machine has more slots than the world has room for")
	}
	for i, end := range r.ends {
		*end = img.Slots[i].End
		if img.Slots[i].LimitID != p.Concurrency.ID {
			*end = 0 // it is no more, or of no concurrency limit
		}
	}
	if img.Slots[n].Exists {
		r.orphans = append(r.orphans, img.Slots[n].End)
	}
	return nil
}

// Rules of slots.
const (
	// NoGrain makes a client ignore that timestamps are rounded down to a millisecond.
	NoGrain Rule = "slot-no-grain"
	// SlotLateReading makes a client count the TTL from the arrival of the response.
	SlotLateReading Rule = "slot-late-reading"
	// UnackedHeartbeat makes a client rely on a heartbeat as soon as it has sent it.
	UnackedHeartbeat Rule = "slot-unacked-heartbeat"
	// ReleaseFirst makes a client release its slot before it ends its work.
	ReleaseFirst Rule = "slot-release-first"
	// StepReclaims makes a step of the cluster clock leave the expiry times of slots unchanged.
	StepReclaims Rule = "slot-step-reclaims"
	// Revive lets a heartbeat extend a slot that has expired.
	Revive Rule = "slot-revive"
	// ForgetSlots omits slots from snapshots.
	ForgetSlots Rule = "slot-forgotten"
)

func slottingRules() []Refutation {
	in := func(rule Rule, steps int, set func(*World)) Refutation {
		return refuted("slots", rule, steps, "Slots: 2 hold one", set)
	}
	return []Refutation{
		in(SlotNoMargin, 8, func(w *World) {}),
		in(NoGrain, 9, func(w *World) { w.Drift, w.Windows = 249_688, 2 }),
		in(SlotLateReading, 8, func(w *World) {}),
		in(UnackedHeartbeat, 9, func(w *World) {}),
		in(ReleaseFirst, 8, func(w *World) {}),
		in(SlotWallClock, 8, func(w *World) { w.Leaders, w.Elections = 2, 1 }),
		in(StepReclaims, 7, func(w *World) { w.Steps, w.Jumps = 1, []int{3000} }),
		in(Revive, 11, func(w *World) {}),
		in(ForgetSlots, 7, func(w *World) { w.Restores = 1 }),
	}
}
