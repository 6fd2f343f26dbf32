package fsm

import (
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/concurrency"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy"
)

// An Image is the state of a small machine as plain values, for the explorer,
// which calls Apply in millions of states. It loads an image into a machine,
// applies an entry, and saves the image again. That takes time for the records
// in the image, and not for all shards of the machine.
//
// An image lists all records that may come to exist; Exists says which do. It leaves out what has
// no effect on later answers: the cluster's id, alarms, the version of the policies, and counters.
type Image struct {
	Index      uint64 // of the last entry; fencing tokens are made from it
	Now        clock.Millis
	Settings   Settings
	Forgotten  clock.Millis    // when a policy was last forgotten
	NextHolder escrow.HolderID // the next one to hand out
	NextPolicy uint32
	Recovery   Recovery // the last one
	Policies   []PolicyImage
	Edges      []EdgeImage
	Images
}

// A PolicyImage is the state of the policy with this Name.
type PolicyImage struct {
	policy.Policy
	Exists  bool
	ID      uint32
	Since   clock.Millis // windows opened from now on begin no earlier
	Closed  clock.Millis // see Recover
	Deleted bool         // it was deleted, and some of its budgets have not ended
	States  uint32       // id of its cells or meters, 0 without
	Guard   GuardImage

	// The pool in which it counts as well, until PastEnd; see pastPool.
	PastPool            string
	PastPeriod, PastEnd clock.Millis
}

// A GuardImage is the concurrency limit of a Guarded policy. Load counts its
// slots.
type GuardImage struct {
	ID      uint32 // 0 without a guard
	Retired bool   // the policy does not have it any more, and some slots have not ended
	Limiter []byte // concurrency.Limiter.Append, unless retired
}

// An EdgeImage is the session of the edge with an ID.
type EdgeImage struct {
	ID          string
	Exists      bool
	Incarnation uint64
	Replaced    [4]uint64
	Holder      escrow.HolderID
	Previous    escrow.HolderID // the holder before Holder; 0 if there was none
	Seq         uint64
	Seen        clock.Millis
}

// Load sets the state of m to img. It does not change records that img does not
// list.
func (m *Machine) Load(img *Image) error {
	m.clusterID, m.level = "image", NewestFormat
	m.index, m.now, m.settings, m.forgotten = img.Index, img.Now, img.Settings, img.Forgotten
	m.nextHolder, m.nextPolicy, m.cursor = img.NextHolder, img.NextPolicy, 0
	m.recovery, m.token = img.Recovery, 0
	clear(m.names)
	clear(m.orphans)
	clear(m.pooled)
	for _, t := range tables {
		if err := t.loadAll(m, img); err != nil {
			return err
		}
	}
	return nil
}

// Save sets img to the state of m. It fails if m has a record that img does not
// list, or a ledger whose invariant is broken.
func (m *Machine) Save(img *Image) error {
	img.Index, img.Now, img.Settings, img.Forgotten = m.index, m.now, m.settings, m.forgotten
	img.NextHolder, img.NextPolicy = m.nextHolder, m.nextPolicy
	img.Recovery = m.recovery
	for _, t := range tables {
		if err := t.saveAll(m, img); err != nil {
			return err
		}
	}
	return nil
}

func (img *PolicyImage) key(*Machine) []byte { return []byte(img.Name) }
func (img *PolicyImage) exists() bool        { return img.Exists }

func (img *PolicyImage) load(m *Machine, p *policyState) error {
	*p = policyState{Policy: img.Policy, id: img.ID, since: img.Since, closed: img.Closed, deleted: img.Deleted, states: img.States, past: pastPool{img.PastPool, img.PastPeriod, img.PastEnd}}
	if err := m.prepare(p); err != nil {
		return err
	}
	if img.Guard.Retired {
		p.guard = &guard{id: img.Guard.ID, retired: true}
	} else if img.Guard.ID != 0 {
		limiter, _, err := concurrency.Decode(p.Guard, img.Guard.Limiter)
		if err != nil {
			return err
		}
		p.guard = &guard{id: img.Guard.ID, limiter: limiter}
	}
	for _, id := range p.ids() {
		m.names[id] = p.Name
	}
	return nil
}

func (img *PolicyImage) save(_ *Machine, p *policyState) error {
	limiter := img.Guard.Limiter[:0]
	if p == nil {
		*img = PolicyImage{Policy: policy.Policy{Name: img.Name}}
		return nil
	}
	*img = PolicyImage{Policy: p.Policy, Exists: true, ID: p.id, Since: p.since, Closed: p.closed, Deleted: p.deleted, States: p.states, PastPool: p.past.name, PastPeriod: p.past.period, PastEnd: p.past.end}
	switch {
	case p.guard == nil:
	case p.guard.retired:
		img.Guard = GuardImage{ID: p.guard.id, Retired: true, Limiter: limiter}
	default:
		img.Guard = GuardImage{ID: p.guard.id, Limiter: p.guard.limiter.Append(limiter)}
	}
	return nil
}
