package fsm

import (
	"encoding/binary"
	"fmt"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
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

// Load sets the state of m to img. It does not change records that img does not
// list.
func (m *Machine) Load(img *Image) error {
	m.clusterID, m.clusterVersion = "image", NewestFormat
	m.index, m.now, m.settings, m.policyRemovedAt = img.Index, img.Now, img.Settings, img.Forgotten
	m.nextHolder, m.nextPolicy, m.sweepCursor = img.NextHolder, img.NextPolicy, 0
	m.recovery, m.token = img.Recovery, 0
	clear(m.names)
	clear(m.orphans)
	m.tokens.clearPools()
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
	img.Index, img.Now, img.Settings, img.Forgotten = m.index, m.now, m.settings, m.policyRemovedAt
	img.NextHolder, img.NextPolicy = m.nextHolder, m.nextPolicy
	img.Recovery = m.recovery
	for _, t := range tables {
		if err := t.saveAll(m, img); err != nil {
			return err
		}
	}
	return nil
}

// Images are the records of the engines that an Image names.
type Images struct {
	Budgets  []BudgetImage
	Cells    []CellImage
	Meters   []MeterImage
	Slots    []SlotImage
	Replies  []ReplyImage
	Accounts []AccountImage
	Pools    []PoolImage
}

// An imageOf is one record that an Image names.
type imageOf[V any] interface {
	key(*Machine) []byte // may be in the scratch buffer
	exists() bool
	load(*Machine, *V) error // makes v, a new record in the table, what the image says
	save(*Machine, *V) error // v is nil if there is none
}

// images returns tableSpec.image for a list of an Image.
func images[V, I any, P interface {
	*I
	imageOf[V]
}](list func(*Image) []I) func(*Image, int) imageOf[V] {
	return func(img *Image, i int) imageOf[V] {
		if all := list(img); i < len(all) {
			return P(&all[i])
		}
		return nil
	}
}

func (e *tableSpec[V]) loadAll(m *Machine, img *Image) error {
	t := e.of(&m.state)
	for i := 0; e.image != nil; i++ {
		x := e.image(img, i)
		if x == nil {
			break
		}
		key := x.key(m)
		t.Delete(key)
		if !x.exists() {
			continue
		}
		var v V
		at := t.Put(key, &v)
		if err := x.load(m, at); err != nil {
			return fmt.Errorf("%s %q: %w", e.name, x.key(m), err)
		}
		if e.states != nil {
			m.countState(e.owner(at))
		}
	}
	if e.rebuild != nil {
		e.rebuild(m)
	}
	return nil
}

func (e *tableSpec[V]) saveAll(m *Machine, img *Image) error {
	n, t := 0, e.of(&m.state)
	for i := 0; e.image != nil; i++ {
		x := e.image(img, i)
		if x == nil {
			break
		}
		v := t.Get(x.key(m))
		if v != nil {
			n++
		}
		if err := x.save(m, v); err != nil {
			return fmt.Errorf("%s %q: %w", e.name, x.key(m), err)
		}
	}
	if n != t.Len() {
		return fmt.Errorf("the image names %d records of kind %s that exist, the machine has %d", n, e.name, t.Len())
	}
	return nil
}

// countState counts a state that was loaded.
func (m *Machine) countState(id uint32) {
	if name, owned := m.names[id]; owned {
		m.policies.Edit([]byte(name)).Counters.states++
	} else {
		m.orphans[id]++
	}
}

// Fences returns the fencing tokens of all slots, in order, to make an Image.
func (m *Machine) Fences() []uint64 { return m.concurrency.fences() }

func (e *concurrencyEngine) fences() []uint64 {
	var all []uint64
	for key := range e.slots.Sorted() {
		all = append(all, binary.BigEndian.Uint64([]byte(key)))
	}
	return all
}
