package tree

import (
	"fmt"

	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// This file has the operator who changes the key at the root, and the world's own account of what the key
// is allowed in each window.

// maxKeyChanges bounds Budget.KeyChanges.
const maxKeyChanges = 4

// thePlan is the name of the plan that has World.Plan as its limit.
const thePlan = "small"

// A keyChange records one change of the key that took effect.
type keyChange struct {
	// Window is the start of the root's window at the time. It is 0 if the element is unused.
	Window int32
	// Limit and Blocked describe the key after the change.
	Limit   int8
	Blocked bool
	// ToppedUp and Forgiven are the credits that the change has added to the window.
	ToppedUp, Forgiven int8
}

func keyChanges(b *Budget, _ int) *int8 { return &b.KeyChanges }

var keyKinds = []kind{
	{"raise", "the key's limit is raised by 1", keyChanges, atRoot, func(s *State, _ int) { s.setLimit(s.key().Limit + 1) }},
	{"lower", "the key's limit is lowered by 1", keyChanges, func(s *State, i int) bool {
		return i == root && s.key().Limit > 1
	}, func(s *State, _ int) { s.setLimit(s.key().Limit - 1) }},
	{"block", "the key is blocked or unblocked", keyChanges, atRoot, (*State).toggleBlock},
	{"top-up", "the key is topped up by 1", keyChanges, atRoot, func(s *State, _ int) { s.adjust(fsm.TopUp, 1) }},
	{"reset", "the key is reset", keyChanges, atRoot, func(s *State, _ int) { s.adjust(fsm.Reset, 0) }},
	{"check", "the root decides a strict check", nil, func(s *State, i int) bool {
		return i == root && s.w.KeyChanges > 0
	}, (*State).check},
}

// initialLimit returns the key's limit before any change.
func (w *World) initialLimit() int8 {
	if w.Plan > 0 {
		return w.Plan
	}
	return w.Limit
}

// key returns the key's present limit and block.
func (s *State) key() keyChange {
	now := keyChange{Limit: s.w.initialLimit()}
	for _, c := range s.KeyChanges {
		if c.Window != 0 {
			now.Limit, now.Blocked = c.Limit, c.Blocked
		}
	}
	return now
}

// allowance returns the highest limit that the key had in a window, which is 0 if it was blocked all the
// time, and the sums of the window's adjustments.
func (s *State) allowance(window int32) (highest, toppedUp, forgiven int32) {
	highest = int32(s.w.initialLimit())
	for _, c := range s.KeyChanges {
		limit := int32(c.Limit)
		if c.Blocked {
			limit = 0
		}
		switch {
		case c.Window == 0:
		case c.Window < window:
			highest = limit
		case c.Window == window:
			highest, toppedUp, forgiven = max(highest, limit), toppedUp+int32(c.ToppedUp), forgiven+int32(c.Forgiven)
		}
	}
	return highest, toppedUp, forgiven
}

// record adds a change to the account. A recovery loses the changes after its backup, so the model restores
// only backups that have all of them.
func (s *State) record(c keyChange) {
	c.Window, s.Clusters[root].Backup = s.rootWindow(), 0
	for i := range s.KeyChanges {
		if s.KeyChanges[i].Window == 0 {
			s.KeyChanges[i] = c
			return
		}
	}
}

func (s *State) setLimit(limit int8) {
	change, after := fsm.KeyChange{Key: theKey, Fields: fsm.FieldLimit}, s.key()
	change.Record.Size.Limit, after.Limit = int64(limit), limit
	s.setKey(change, after)
}

func (s *State) toggleBlock(int) {
	change, after := fsm.KeyChange{Key: theKey, Fields: fsm.FieldUnblock}, s.key()
	after.Blocked = !after.Blocked
	if after.Blocked {
		change.Fields, change.Record.BlockedUntil = fsm.FieldBlock, fsm.Forever
	}
	s.setKey(change, after)
}

// setKey changes the key's record.
func (s *State) setKey(change fsm.KeyChange, after keyChange) {
	must(s.commit(root, &fsm.SetKeys{Policy: thePolicy, Changes: []fsm.KeyChange{change}}).Err)
	s.record(after)
}

// adjust tops up or resets the key. A reset that waits for a recall may be proposed again later.
func (s *State) adjust(kind fsm.AdjustKind, amount int64) {
	r := s.commit(root, &fsm.AdjustKey{Policy: thePolicy, Key: theKey, Kind: kind, Amount: amount})
	if r.Wait != nil {
		s.Left.KeyChanges++
		return
	}
	must(r.Err)
	after, window := s.key(), s.rootWindow()
	if kind == fsm.TopUp {
		after.ToppedUp = int8(amount)
	} else {
		after.Forgiven = int8(r.Adjusted.Amount)
	}
	s.record(after)
	if _, _, forgiven := s.allowance(window); forgiven > s.spentIn(window)+s.Recovered {
		panic(fmt.Sprintf("Limit: %d credits are forgiven in window %d, %d were spent, and %d were outstanding in a restored backup",
			forgiven, window, s.spentIn(window), s.Recovered))
	}
}

// countRecovered adds the outstanding credits of the root's backup to Recovered. A recovery counts all of them as used in
// the window that is open afterwards, so a reset may forgive them although they were not spent in that window.
func (s *State) countRecovered() {
	if s.Left.KeyChanges == 0 {
		return // No reset can follow, and the count would only distinguish equal states.
	}
	s.w.machines.change(get[*machine](&s.w.machines, s.Clusters[root].Backup).packed, func(m *fsm.Machine) {
		for b := range m.Freeze().Budgets {
			s.Recovered += int32(b.Outstanding)
		}
	})
}

// check decides a strict check at the root. The reason LIMIT must be true of the key's present limit plus
// its adjustments, and the reason BLOCKED of its block.
func (s *State) check(int) {
	r := s.commit(root, fsm.NewCheck(thePolicy, 1, theKey))
	must(r.Err)
	d, key, window := r.Decisions[0], s.key(), s.rootWindow()
	_, toppedUp, forgiven := s.allowance(window)
	switch limit := int32(key.Limit) + toppedUp + forgiven; {
	case key.Blocked != (d.Reason == strategy.ReasonBlocked), d.Reason == strategy.ReasonLimit && s.spentIn(window) < limit:
		panic(fmt.Sprintf("Denial: a check is decided %+v with %d of %d spent, and the key is blocked: %t",
			d, s.spentIn(window), limit, key.Blocked))
	case d.Allowed:
		s.count(window, 1)
	}
}
