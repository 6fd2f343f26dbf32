package recovery

import (
	"fmt"
	"sync"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
)

// An owner is the state machine of a cluster: what an fsm.Image has of it.
type owner struct {
	Now, NextHolder int64
	Recovery        fsm.Recovery
	Since, Closed   int64
	Sessions        [edges]session
	Budget          budget
}

type session struct {
	Exists           bool
	Incarnation, Seq uint64
	Holder           int64
}

type budget struct {
	Exists                       bool
	Start, End, Longest          int64
	Capacity, Peak, Taken, Given int64
	Holders                      [2 * edges]fsm.HolderState
}

// outstanding returns the credits that were granted and not returned, if the budget's window lasts
// beyond t.
func (b *budget) outstanding(t int64) int64 {
	if b.End <= t {
		return 0
	}
	n := b.Taken + b.Given
	for _, h := range b.Holders {
		n += int64(h.Granted - h.Returned)
	}
	return n
}

// A driver runs the real state machine on behalf of owners.
type driver struct {
	machine *fsm.Machine
	img     fsm.Image
	batch   fsm.Batch
}

var drivers = sync.Pool{New: func() any { return &driver{machine: fsm.New()} }}

var names = [edges]string{"edge-a", "edge-b"}

const (
	policyName = "requests"
	budgetKey  = "key"
	policyID   = 1
)

// bootstrap returns a new cluster.
func (w *World) bootstrap(now clock.Millis) owner {
	return owner{Now: int64(now), NextHolder: 1, Recovery: fsm.Recovery{Generation: 1}}
}

// apply has the state machine apply one command.
func (w *World) apply(o *owner, now clock.Millis, cmd fsm.Command) (fsm.Result, error) {
	d := drivers.Get().(*driver)
	defer drivers.Put(d)
	w.show(o, &d.img)
	if err := d.machine.Load(&d.img); err != nil {
		return fsm.Result{}, err
	}
	d.batch.Reset()
	d.batch.Add(cmd)
	out, err := d.machine.Apply(d.machine.Index()+1, d.batch.Finish(now, 1), true)
	if err != nil {
		return fsm.Result{}, err
	}
	if err := d.machine.Save(&d.img); err != nil {
		return fsm.Result{}, err
	}
	return out.Results[0], o.take(&d.img)
}

// show makes the image of an owner. Its log is as long as it has generations: all that
// matters of an index is that it was not used before.
func (w *World) show(o *owner, img *fsm.Image) {
	*img = fsm.Image{
		Index: o.Recovery.Generation, Now: clock.Millis(o.Now), NextHolder: escrow.HolderID(o.NextHolder), NextPolicy: policyID + 1,
		Recovery: o.Recovery,
		Settings: fsm.Settings{
			MaxLeaseTTL:   w.MaxLeaseTTL,
			SessionIdle:   clock.MaxInstant,
			MaxStateBytes: 1 << 20,
			MaxHolders:    2 * edges,
		},
		Policies: []fsm.PolicyImage{{Exists: true, ID: policyID, NotBefore: clock.Millis(o.Since), HeldAt: clock.Millis(o.Closed),
			Policy: policy.Policy{
				Name: policyName, Strategy: policy.FixedWindow, Limit: escrow.Credits(w.Limit), MaxKeys: 10,
				Cadence: escrow.Cadence{Kind: escrow.Fixed, Period: w.Length},
			}}},
		Edges: make([]fsm.EdgeImage, edges),
	}
	for i, s := range o.Sessions {
		img.Edges[i] = fsm.EdgeImage{
			ID:          names[i],
			Exists:      s.Exists,
			Incarnation: s.Incarnation,
			Holder:      escrow.HolderID(s.Holder),
			Seq:         s.Seq,
			LastSeenAt:  img.Now,
		}
	}
	b := &o.Budget
	shown := fsm.BudgetImage{Exists: b.Exists, PolicyID: policyID, BudgetState: fsm.BudgetState{
		Policy: policyName, Key: budgetKey, Window: escrow.Window{Start: clock.Millis(b.Start), End: clock.Millis(b.End)},
		MaxLeaseTTL: clock.Millis(b.Longest),
		Capacity:    escrow.Credits(b.Capacity), Peak: escrow.Credits(b.Peak), Taken: escrow.Credits(b.Taken),
		Untracked: escrow.Credits(b.Given),
	}}
	for _, h := range b.Holders {
		if h.Holder != 0 {
			shown.Holders = append(shown.Holders, h)
		}
	}
	img.Budgets = []fsm.BudgetImage{shown}
}

// take makes an owner of an image.
func (o *owner) take(img *fsm.Image) error {
	p, b := &img.Policies[0], &img.Budgets[0]
	*o = owner{
		Now:        int64(img.Now),
		NextHolder: int64(img.NextHolder),
		Recovery:   img.Recovery,
		Since:      int64(p.NotBefore),
		Closed:     int64(p.HeldAt),
	}
	for i, e := range img.Edges {
		o.Sessions[i] = session{e.Exists, e.Incarnation, e.Seq, int64(e.Holder)}
	}
	if !b.Exists {
		return nil
	}
	o.Budget = budget{
		Exists: true, Start: int64(b.Window.Start), End: int64(b.Window.End), Longest: int64(b.MaxLeaseTTL),
		Capacity: int64(b.Capacity), Peak: int64(b.Peak), Taken: int64(b.Taken), Given: int64(b.Untracked),
	}
	if n := copy(o.Budget.Holders[:], b.Holders); n < len(b.Holders) {
		return fmt.Errorf("%d holders", len(b.Holders))
	}
	return nil
}

// recovered makes a new generation of an owner.
func (w *World) recovered(o *owner, to clock.Millis) error {
	knew := o.Budget.Exists
	res, err := w.apply(o, clock.Millis(o.Now), fsm.Recover{Generation: o.Recovery.Generation + 1, To: to, Reopen: w.Reopen})
	if err == nil {
		err = res.Err
	}
	switch over := int64(to/w.Length+1) * int64(w.Length); {
	case w.Rule == NoHold, w.Rule == KnownKeys && !knew:
		o.Since = int64(to)
	case w.Rule == WindowOnly:
		o.Since = over
	case w.Rule == UsageDropped:
		o.Budget = budget{}
	}
	return err
}

func (o *owner) String() string {
	return fmt.Sprintf("generation %d, next holder %d, since %d, budget %+v", o.Recovery.Generation, o.NextHolder, o.Since, o.Budget)
}
