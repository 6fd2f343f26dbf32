package fsm

import (
	"encoding/binary"
	"fmt"

	"github.com/tkcoord/tkcoord/fsm/internal/cow"
	"github.com/tkcoord/tkcoord/policy"
)

// Revoke is the command with which an operator ends the renewals of the permits or the slot that are held under a
// fencing token. They stay held until they expire or their holder releases them, because the holder relies on them
// until then. Revoking them again has no effect.
//
// A waiting ticket holds nothing, and the share of an edge or a region covers many requests, so neither has a token.
//
// The command fails with ErrUnknownPolicy, with ErrRegion for a policy of the root, and otherwise with ErrNotHeld.
type Revoke struct {
	Policy string
	Token  uint64
}

func (Revoke) kind() Kind { return KindRevoke }

// Validate returns an error for the first field that is out of range.
func (c Revoke) Validate() error {
	if c.Token == 0 {
		return fieldError("token", c.Token, "the fencing token of permits or of a slot")
	}
	return validateRequest(c.Policy, "", "cost", 1)
}

func (c Revoke) append(b []byte) []byte {
	return binary.AppendUvarint(appendString(b, c.Policy), c.Token)
}

var revokeCommand = allowAudited(newCommandSpec(KindRevoke,
	func(r *reader) Revoke { return Revoke{r.string(policy.MaxNameLen), r.uvarint()} }, asCommand,
	func(m *Machine, c Revoke) Result { return Result{Err: m.concurrency.revoke(c)} }))

// revoke executes a Revoke command.
func (e *concurrencyEngine) revoke(c Revoke) error {
	ticketKey, slotKey, err := e.findHolder(c.Policy, c.Token)
	switch {
	case ticketKey != nil:
		e.revokeTicket(TicketID(ticketKey))
	case slotKey != nil:
		cow.Edit(e.slots, slotKey).revoked = true
	}
	return err
}

// findHolder returns the table key of either the ticket or the slot that has a fencing token under the named policy, or
// the error of a Revoke. It may run concurrently with itself.
func (e *concurrencyEngine) findHolder(name string, token uint64) (ticketKey, slotKey []byte, _ error) {
	if id, ok := e.queues.byToken[token]; ok && e.m.names[cow.Get(e.tickets, id[:]).limitID] == name {
		return id[:], nil, nil
	}
	key := binary.BigEndian.AppendUint64(nil, token)
	if s := cow.Get(e.slots, key); s != nil && e.m.names[s.limitID] == name {
		return nil, key, nil
	}
	switch p := e.m.lookUpPolicy([]byte(name)); {
	case p == nil || !p.isListed():
		return nil, nil, unknownPolicy([]byte(name))
	case p.inherited:
		return nil, nil, fmt.Errorf("%w: the root grants the permits and slots of policy %q: revoke them there", ErrRegion, name)
	}
	return nil, nil, fmt.Errorf("token: %d under policy %q: %w", token, name, ErrNotHeld)
}

// HolderOf describes the permits or the slot that are held under a fencing token of the named policy. It fails as a
// Revoke would. It only reads, so it may run concurrently with other queries.
func (m *Machine) HolderOf(name string, token uint64) (TicketState, error) {
	e := &m.concurrency
	ticketKey, slotKey, err := e.findHolder(name, token)
	switch {
	case err != nil:
		return TicketState{}, err
	case ticketKey != nil:
		return cow.Get(e.tickets, ticketKey).describe(), nil
	}
	return cow.Get(e.slots, slotKey).describe(token), nil
}
