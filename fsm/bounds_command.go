package fsm

import (
	"fmt"

	"github.com/tkcoord/tkcoord/internal/bound"
)

// OnBehalf wraps a command to name its caller. The sessions, stored responses, tickets and slots that
// the command creates count against that caller's part of the maximum state size. Those of a command
// that is not wrapped count against the part of the anonymous caller. Use OnBehalfOf to create one.
type OnBehalf struct {
	Caller  bound.Owner
	Command Command
}

// OnBehalfOf returns the command that executes c for a caller. That is c itself if the caller is
// anonymous, or if c has no use for its caller. A charge that a region has forwarded
// always keeps its caller; see RegionOwner.
func OnBehalfOf(caller bound.Owner, c Command) Command {
	if caller == "" || !commands[c.kind()].usesCallerRoom {
		return c
	}
	if charge, ok := c.(*Charge); ok && charge.Reservation == nil && !isRegionOwner(caller) {
		return c
	}
	return &OnBehalf{Caller: caller, Command: c}
}

func (*OnBehalf) kind() Kind { return KindOnBehalf }

// Validate reports the first field that is out of range, including those of the wrapped command.
func (c *OnBehalf) Validate() error {
	switch {
	case len(c.Caller) > bound.MaxOwnerLen:
		return fieldError("caller", abbreviate(string(c.Caller)), "at most %d bytes", bound.MaxOwnerLen)
	case !commands[c.Command.kind()].usesCallerRoom:
		return fieldError("command", fmt.Sprintf("%T", c.Command), "a command that creates records for its caller")
	}
	return c.Command.Validate()
}

func (c *OnBehalf) append(b []byte) []byte {
	return appendCommand(appendCaller(b, c.Caller), c.Command)
}

func appendCaller(b []byte, caller bound.Owner) []byte { return appendString(b, string(caller)) }

func (r *reader) caller() bound.Owner { return bound.Owner(r.bytes(bound.MaxOwnerLen)) }

// onBehalfHead reads an OnBehalf up to the fields of the wrapped command. The spec of that command
// is nil if r.err is set.
func (r *reader) onBehalfHead() (caller []byte, wrapped *commandSpec) {
	caller, wrapped = r.bytes(bound.MaxOwnerLen), r.command()
	if wrapped != nil && !wrapped.usesCallerRoom {
		r.fail("a command that cannot name its caller")
		return nil, nil
	}
	return caller, wrapped
}

var onBehalfCommand = commandSpec{
	kind: KindOnBehalf,
	read: func(r *reader) Command {
		caller, wrapped := r.onBehalfHead()
		if wrapped == nil {
			return nil
		}
		return &OnBehalf{Caller: bound.Owner(caller), Command: wrapped.read(r)}
	},
	skip: func(r *reader) {
		if _, wrapped := r.onBehalfHead(); wrapped != nil {
			wrapped.skip(r)
		}
	},
	run: func(m *Machine, r *reader, res *Result) error { return m.bounds.runOnBehalf(r, res) },
	expect: func(m *Machine, r *reader) bool {
		_, wrapped := r.onBehalfHead()
		return wrapped != nil && wrapped.expect != nil && wrapped.expect(m, r)
	},
}

func (e *boundEngine) runOnBehalf(r *reader, res *Result) error {
	caller, wrapped := r.onBehalfHead()
	if wrapped == nil {
		return r.err
	}
	e.caller = bound.Owner(caller)
	err := wrapped.run(e.m, r, res)
	e.caller = ""
	return err
}

// SetBounds is the command that changes Settings.MaxStateBytes. A maximum size below the current use removes no records. New records are
// refused until enough have ended.
type SetBounds struct{ MaxStateBytes int }

// HighestMaxStateSize is the highest maximum state size in bytes. It keeps the arithmetic on maximum sizes from overflowing.
const HighestMaxStateSize int64 = 1 << 46

func (SetBounds) kind() Kind { return KindSetBounds }

// Validate returns an error if the maximum size is out of range.
func (c SetBounds) Validate() error {
	if c.MaxStateBytes < 1 || int64(c.MaxStateBytes) > HighestMaxStateSize {
		return fieldError("max_state_bytes", c.MaxStateBytes, "1 to %d", HighestMaxStateSize)
	}
	return nil
}

func (c SetBounds) append(b []byte) []byte { return appendNumbers(b, c.MaxStateBytes) }

func (r *reader) setBounds() SetBounds { return SetBounds{r.int()} }

var setBoundsCommand = allowAudited(newCommandSpec(KindSetBounds, (*reader).setBounds, asCommand, func(m *Machine, c SetBounds) Result {
	err := c.Validate()
	if err == nil {
		m.settings.MaxStateBytes = c.MaxStateBytes
	}
	return Result{Err: err}
}))
