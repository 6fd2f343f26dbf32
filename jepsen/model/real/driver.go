package real

import (
	"bytes"
	"errors"
	"fmt"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
)

// Names in the state machine. An entry that creates keys sweeps a few of the first shards, so no name may
// lie in those: a sweep is an action of its own, see sweepAll.
const (
	policyName = "requests"
	budgetKey  = "key"
	policyID   = 1
	partID     = 2 // of the rate states, the accounts or the concurrency limit
	recordsID  = 3 // of the key record
	firstNew   = 1000
)

var edgeIDs = [maxProcesses]string{"edge-a", "edge-b", "edge-c", "edge-d", "edge-e", "edge-f"}

// A driver runs the real state machine on behalf of states with one kind of
// traffic. It keeps one machine and loads into it what it needs.
type driver struct {
	machine *fsm.Machine
	img     fsm.Image
	batch   fsm.Batch
	scratch []byte
	// Machines that were checked, and restored, by what there is in them. Both are
	// functions of that and dear, and there are fewer of them than states.
	checked, restored map[string]bool
}

// driver returns the one of the state's traffic.
func (s *state) driver() *driver {
	d := s.drivers[s.traffic]
	if d == nil {
		d = &driver{machine: fsm.NewUnreplicated(), checked: make(map[string]bool), restored: make(map[string]bool)}
		d.img.Settings = fsm.Settings{
			Rates: s.w.rates(), MaxLeaseTTL: s.w.MaxLeaseTTL, SessionIdle: s.w.Idle,
			MaxStateBytes: 1 << 20, MaxHolders: 100,
		}
		if s.w.Idle == 0 {
			d.img.Settings.SessionIdle = clock.MaxInstant
		}
		s.drivers[s.traffic] = d
	}
	return d
}

// load loads the state into its machine.
func (s *state) load() (*driver, error) {
	d, p := s.driver(), &s.policy
	img := &d.img
	img.Index, img.Now, img.PolicyRemovedAt, img.NextHolder, img.NextPolicy = 0, s.now, p.forgotten, firstNew, policyID
	img.Policies = sized(img.Policies, 1)
	q := &img.Policies[0]
	limiter := q.Concurrency.Limiter[:0]
	*q = fsm.PolicyImage{
		Exists: p.exists, ID: policyID, NotBefore: p.since, Deleted: p.deleted, Concurrency: fsm.ConcurrencyImage{Limiter: limiter},
	}
	q.Name = policyName
	if p.exists {
		q.Policy, img.NextPolicy = s.room.policy(p.limit, p.length), partID+1
	}
	if s.w.KeyChanges > 0 {
		s.operator.show(img)
	}
	s.room.show(img)
	s.was.now, s.was.limit = s.now, p.limit
	if err := d.machine.Load(img); err != nil {
		return nil, fmt.Errorf("load: %w", err)
	}
	return d, nil
}

// sized returns a list of n, whose parts are what they were before or zero.
func sized[T any](list []T, n int) []T { return slices.Grow(list[:0], n)[:n] }

// take takes over what a machine has become.
func (s *state) take(m *fsm.Machine) error {
	img := &s.driver().img
	if err := m.Save(img); err != nil {
		return err
	}
	p, q := &s.policy, &img.Policies[0]
	s.now, p.forgotten = img.Now, img.PolicyRemovedAt
	p.exists, p.deleted, p.since = q.Exists, q.Deleted, q.NotBefore
	if q.Exists && q.Limit > 0 {
		p.limit = int(q.Limit)
		if q.Cadence.Period > 0 { // an engine may count without windows
			p.length = q.Cadence.Period
		}
	}
	if s.w.KeyChanges > 0 {
		s.operator.take(img)
	}
	return s.room.take(img)
}

// apply has the real state machine apply an entry with one command, or none, and
// takes over what it made of it.
func (s *state) apply(cmd fsm.Command, e *entry) (fsm.Result, error) {
	d, err := s.load()
	if err != nil {
		return fsm.Result{}, err
	}
	d.batch.Reset()
	if cmd != nil {
		d.batch.Add(cmd)
	}
	out, err := d.machine.Apply(d.machine.Index()+1, d.batch.Finish(e.stamp, 1), true)
	if err == nil {
		err = s.take(d.machine)
	}
	if err != nil {
		return fsm.Result{}, err
	}
	s.committed()
	s.outcome = out
	if s.now < s.was.now {
		return fsm.Result{}, fmt.Errorf("Monotone: now %d after %d", s.rel(s.now), s.rel(s.was.now))
	}
	if err := s.audit(d, cmd); err != nil {
		return fsm.Result{}, err
	}
	if err := s.room.applied(e); err != nil || cmd == nil {
		return fsm.Result{}, err
	}
	return out.Results[0], nil
}

// audit checks the command, and all invariants of the machine as it has left it.
func (s *state) audit(d *driver, cmd fsm.Command) error {
	if s.w.Restores == 0 {
		return nil
	}
	if cmd != nil {
		if err := cmd.Validate(); err != nil {
			return err
		}
	}
	if s.isNew(d.checked) {
		return sound(d.machine)
	}
	return nil
}

func sound(m *fsm.Machine) error {
	if err := m.Check(); err != nil {
		return fmt.Errorf("Check: %w", err)
	}
	return nil
}

// isNew reports whether what is in the machine is new to a memory, and notes it.
func (s *state) isNew(memory map[string]bool) bool {
	d := s.driver()
	f := s.w.writing(d.scratch[:0])
	s.serializeHead(&f)
	s.room.serialize(&f)
	for i := range s.w.Clients {
		s.room.serializeStored(&f, i)
	}
	d.scratch = f.buf
	if memory[string(f.buf)] {
		return false
	}
	memory[string(f.buf)] = true
	return true
}

// sweepAll applies a Sweep command, which passes all shards of a machine with few records.
func (s *state) sweepAll() error {
	d, err := s.load()
	if err != nil {
		return err
	}
	d.batch.Reset()
	d.batch.Add(fsm.Sweep{})
	if _, err := d.machine.Apply(d.machine.Index()+1, d.batch.Finish(0, 1), false); err != nil {
		return err
	}
	return s.take(d.machine)
}

var errDigest = errors.New("Restore: a replica that was restored from a snapshot has another digest")

// restore goes on with a replica that was restored from a snapshot. All
// invariants of the machine are checked on the way.
func (s *state) restore() error {
	d, err := s.load()
	if err != nil {
		return err
	}
	if s.isNew(d.restored) {
		var snapshot bytes.Buffer
		view := d.machine.Freeze()
		if _, err := view.WriteTo(&snapshot); err != nil {
			return err
		}
		m, err := fsm.Restore(&snapshot)
		if err != nil {
			return err
		}
		if m.Freeze().Digest() != view.Digest() {
			return errDigest
		}
		if err := errors.Join(sound(m), s.take(m)); err != nil {
			return err
		}
	}
	s.room.restored()
	return nil
}

// amend returns the command that makes a change of the policy.
func (s *state) amend(c change) fsm.Command {
	p := s.policy
	switch {
	case c.delete && p.exists && !p.deleted:
		return fsm.Policies{Delete: []string{policyName}}
	case c.limit != 0:
		p.limit = c.limit
	case c.length != 0:
		p.length = clock.Millis(c.length)
	}
	return fsm.Policies{Put: []policy.Policy{s.room.policy(p.limit, p.length)}}
}

// window is a policy of as many units in each window.
func window(limit int, length clock.Millis) policy.Policy {
	return policy.Policy{
		Name: policyName, Strategy: policy.FixedWindow, Limit: escrow.Credits(limit), MaxKeys: 10,
		Cadence: escrow.Cadence{Kind: escrow.Fixed, Period: length},
	}
}
