package fsm

import (
	"errors"
	"fmt"
	"slices"

	"github.com/tkcoord/tkcoord/fsm/internal/cow"
)

// Check returns an error that joins the findings of CheckConsistency and checkOvershoot:
// inconsistencies in the state, policies whose limit was ever exceeded, and holders that reported
// spending more than they were granted. It is meant for tests, simulations and audits, because it
// visits every holder of every budget.
func (m *Machine) Check() error { return errors.Join(m.CheckConsistency(), m.checkOvershoot()) }

// checkOvershoot returns an error that names each policy whose counters record an overshoot, in any
// window so far, and each holder in the table of budgets that reported spending more than it was
// granted.
func (m *Machine) checkOvershoot() error {
	var errs []error
	for name, p := range cow.Sorted(m.policies) {
		if p.Counters.overshoot > 0 {
			errs = append(errs, fmt.Errorf("policy %q was overshot by %d", name, p.Counters.overshoot))
		}
	}
	return errors.Join(append(errs, m.ledgers.checkReportedUse())...)
}

// CheckConsistency returns an error if a record is invalid, or if the counters and the derived
// state do not match the records. Unlike Check, it accepts exceeded limits and holders that
// overspent.
func (m *Machine) CheckConsistency() error {
	errs := []error{m.checkHead()}
	sums := make(map[uint32]*counters) // recomputed from the records, by owner ID
	ids := 0
	for _, p := range cow.Sorted(m.policies) {
		for _, id := range p.ids() {
			sums[id] = &counters{}
			ids++
		}
	}
	if len(m.names) != ids || len(sums) != ids {
		errs = append(errs,
			fmt.Errorf("%d policies have %d ids of %d things, and %d names", m.policies.Len(), len(sums), ids, len(m.names)))
	}
	for _, t := range tables {
		errs = append(errs, t.checkAll(m, sums))
		if t.tableHooks().hasCounts() != slices.Contains(m.keyedTables, t.asSized(&m.state)) {
			errs = append(errs, fmt.Errorf("records of kind %d are listed wrongly in keyedTables", t.kind()))
		}
	}
	errs = append(errs, m.checkOrphans(sums), m.bounds.checkUsage(), m.reservations.checkDerived())
	for name, p := range cow.Sorted(m.policies) {
		c, s := p.Counters, sums[p.id]
		if p.countOwner != "" {
			s = &counters{}
		}
		if c.keys != s.keys || c.capacity != s.capacity || c.outstanding != s.outstanding || c.used != s.used {
			errs = append(errs, fmt.Errorf("policy %q counts %+v, the sums over its ledgers are %+v", name, c, *s))
		}
		var states int64
		if p.statesID != 0 {
			states = sums[p.statesID].states
		}
		if c.states != states {
			errs = append(errs, fmt.Errorf("policy %q counts %d states and has %+v", name, c.states, sums[p.statesID]))
		}
		if p.concurrency != nil && p.concurrency.records() != sums[p.concurrency.id].states {
			errs = append(errs,
				fmt.Errorf("policy %q counts %d slots, tickets and shared limits, and has %d",
					name, p.concurrency.records(), sums[p.concurrency.id].states))
		}
	}
	return errors.Join(errs...)
}

// checkHead returns an error if the applied index or the next holder or policy ID is out of range,
// or if the time of an alarm or of the latest policy removal is ahead of the cluster clock. This
// state is outside the tables, and a snapshot stores it in its head record.
func (m *Machine) checkHead() error {
	switch {
	case m.index > maxIndex:
		return fmt.Errorf("index %d is above %d", m.index, uint64(maxIndex))
	case m.nextHolder == 0 || m.nextHolder > 1<<62 || m.nextPolicy == 0:
		return fmt.Errorf("holder %d or policy %d comes next", m.nextHolder, m.nextPolicy)
	case m.policyRemovedAt > m.now:
		return fmt.Errorf("a policy was forgotten at %d, and now is %d", m.policyRemovedAt, m.now)
	}
	for _, a := range m.alarms {
		if a.At > m.now {
			return fmt.Errorf("alarm %s at %s is since %d, and now is %d", a.Kind, a.Node, a.At, m.now)
		}
	}
	return nil
}
