package fsm

import (
	"fmt"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm/internal/cow"
)

// An Image is the state of a small machine as plain values. It serves the model checker, which
// calls Apply in millions of states: it loads an image into a machine, applies an entry, and saves
// the image again. Loading and saving take time proportional to the records in the image, and not
// to the number of shards as a snapshot does.
//
// An image lists every record that may come to exist, and the Exists field of each says whether it
// does. An image omits state that has no effect on the results that the model checker examines,
// such as the cluster id, alarms, the version of the policies, usage gaps, and counters. All of its
// records belong to the anonymous caller.
type Image struct {
	// Index is the index of the last applied log entry, from which the fencing tokens of slots are
	// derived.
	Index    uint64
	Now      clock.Millis
	Settings Settings
	// PolicyRemovedAt is when the record of a deleted policy was last removed, on the cluster clock.
	PolicyRemovedAt clock.Millis
	// NextHolder is the id that the next session gets.
	NextHolder escrow.HolderID
	// NextPolicy is the next id that Machine.newID assigns.
	NextPolicy uint32
	// Recovery describes the most recent recovery.
	Recovery Recovery
	Policies []PolicyImage
	Edges    []EdgeImage
	Images
}

// Load sets the state of m to img. Records that img does not list are left unchanged.
func (m *Machine) Load(img *Image) error {
	m.clusterID, m.clusterVersion = "image", NewestFormat
	m.index, m.now, m.settings, m.policyRemovedAt = img.Index, img.Now, img.Settings, img.PolicyRemovedAt
	m.nextHolder, m.nextPolicy, m.sweepCursor = img.NextHolder, img.NextPolicy, 0
	m.recovery, m.token = img.Recovery, 0
	clear(m.names)
	clear(m.orphans)
	m.policyVersion = max(m.policyVersion, imageVersion)
	for _, t := range tables {
		if err := t.loadAll(m, img); err != nil {
			return err
		}
	}
	m.bounds.measureLoaded()
	return nil
}

// Save sets img to the state of m. It fails if m has a record that img does not list, or a ledger
// whose invariant is broken.
func (m *Machine) Save(img *Image) error {
	img.Index, img.Now, img.Settings, img.PolicyRemovedAt = m.index, m.now, m.settings, m.policyRemovedAt
	img.NextHolder, img.NextPolicy = m.nextHolder, m.nextPolicy
	img.Recovery, img.Encoded = m.recovery, img.Encoded[:0]
	m.rates.resetForImage()
	for _, t := range tables {
		if err := t.saveAll(m, img); err != nil {
			return err
		}
	}
	return nil
}

// Images lists the records of the engines in an Image, with one slice for each table. The other
// tables, such as those of tickets, sequences, sketch pages, shared limits and escrows, must be empty when an Image is
// saved.
type Images struct {
	Budgets    []BudgetImage
	RateStates []RateStateImage
	Slots      []SlotImage
	Replies    []ReplyImage
	Accounts   []AccountImage
	Keys       []KeyImage
	// Encoded has all records of pending units, reservations and recovered rate states, as in a
	// snapshot.
	Encoded []byte
}

// An imageOf is the representation in an Image of one table record of type V.
type imageOf[V any] interface {
	// key returns the record's table key. The result may point into the machine's scratch buffer.
	key(*Machine) []byte
	exists() bool
	// load fills in a new record from the image.
	load(*Machine, *V) error
	// save sets the image from the record, which is nil if it does not exist.
	save(*Machine, *V) error
}

// images builds the value of tableSpec.image from a function that selects one slice of an Image.
// The result returns the i-th element of that slice, or nil past its end.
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
	if e.encodedInImage {
		return e.loadEncoded(m, img.Encoded)
	}
	t := e.of(&m.state)
	if e.omittedFromImage && t.Len() > 0 {
		cow.Clear(t)
	}
	for i := 0; e.image != nil; i++ {
		x := e.image(img, i)
		if x == nil {
			break
		}
		cow.Delete(t, x.key(m))
		if !x.exists() {
			continue
		}
		var v V
		if err := x.load(m, &v); err != nil {
			return fmt.Errorf("%s %q: %w", e.name, x.key(m), err)
		}
		cow.Put(t, x.key(m), &v)
		if e.states != nil {
			m.countState(e.owner(&v))
		}
	}
	if e.rebuild != nil {
		e.rebuild(m)
	}
	return nil
}

// loadEncoded replaces the table's records by those of its kind in encoded.
func (e *tableSpec[V]) loadEncoded(m *Machine, encoded []byte) error {
	t := e.of(&m.state)
	if t.Len() == 0 && len(encoded) == 0 {
		return nil
	}
	cow.Clear(t)
	l := loader{m: m, format: NewestFormat, kind: e.record}
	for r := readState(encoded); len(r.buf) > 0; {
		if kind, body := r.u8(), r.bytes(maxRecord); kind == e.record {
			if err := l.load(kind, body); err != nil {
				return err
			}
		}
		if r.err != nil {
			return r.err
		}
	}
	if e.rebuild != nil {
		e.rebuild(m)
	}
	return nil
}

func (e *tableSpec[V]) saveAll(m *Machine, img *Image) error {
	n, t := 0, e.of(&m.state)
	if e.encodedInImage && t.Len() > 0 {
		for key, v := range cow.Sorted(t) {
			img.Encoded = appendFramedRecord(img.Encoded, e.record, e.append(nil, key, v))
		}
		return nil
	}
	for i := 0; e.image != nil; i++ {
		x := e.image(img, i)
		if x == nil {
			break
		}
		v := cow.Get(t, x.key(m))
		if v != nil {
			n++
		}
		if err := x.save(m, v); err != nil {
			return fmt.Errorf("%s %q: %w", e.name, x.key(m), err)
		}
	}
	if n != t.Len() && !e.omittedFromImage {
		return fmt.Errorf("the image lists %d records of kind %s that exist, the machine has %d", n, e.name, t.Len())
	}
	return nil
}

// countState increments the number of per-key state records of the policy that owns id, or the
// number of orphans with that id if no policy does.
func (m *Machine) countState(id uint32) {
	if name, owned := m.names[id]; owned {
		m.editPolicy([]byte(name)).Counters.states++
	} else {
		m.orphans[id]++
	}
}
