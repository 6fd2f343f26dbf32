package fsm

import (
	"encoding/binary"
	"errors"
	"fmt"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/policy"
)

// An Audited executes a command for somebody and keeps an audit record of it. Both are
// one command, so that neither is in the log without the other. A change of the policies
// that changes nothing has no record.
type Audited struct {
	Command Command // a Policies or a Raise; nil if the change itself is not in the log
	Note    AuditNote
}

// A AuditNote is what a node says about a change that a person asked for. Texts have at most
// MaxNoteLen bytes.
type AuditNote struct {
	Who  string // name that the caller has proved, "" if nobody asked for it
	Role string
	Auth string // how it has proved that
	From string // its address
	Node string // the node that took the request
	Wall clock.Millis
	What string // such as "policies" or "member remove"; never ""
	On   string // what it is done to, such as a node. "" for policies, see AuditRecord.Changes
	// Before and After say what changes, if it is not in Changes.
	Before, After string
	// Outcome and Reason are what became of it. If the Note is that of a command, that
	// decides, and both must be zero.
	Outcome AuditOutcome
	Reason  string // why it was refused, or is not known
	// Denied: the caller has no right to ask for this. Such records have a ring of their
	// own, so that strangers cannot push out those of operators.
	Denied  bool
	Skipped uint64 // requests that were denied before this one and have no record, as there were too many
	Ends    uint64 // the number of the record with AuditBegun that this one ends; 0 for none
}

// MaxNoteLen bounds each text of a Note, in bytes.
const MaxNoteLen = 512

// An AuditOutcome is what became of a change.
type AuditOutcome uint8

const (
	AuditDone    AuditOutcome = iota
	AuditRefused              // nothing changed
	AuditBegun                // a later record says how it ended
	AuditUnknown              // nobody can tell whether it was done
	numAuditOutcomes
)

var outcomeNames = [...]string{AuditDone: "done", AuditRefused: "refused", AuditBegun: "begun", AuditUnknown: "unknown"}

func (o AuditOutcome) String() string {
	if o < numAuditOutcomes {
		return outcomeNames[o]
	}
	return fmt.Sprintf("AuditOutcome(%d)", uint8(o))
}

func (*Audited) kind() Kind { return KindAudited }

// Validate reports the first field that is out of range.
func (c *Audited) Validate() error {
	if c.Command != nil {
		if !commands[c.Command.kind()].allowsAudited {
			return fieldError("do", fmt.Sprintf("%T", c.Command), "a change that a person asks for")
		}
		if c.Note.Outcome != 0 || c.Note.Reason != "" {
			return fieldError("outcome", c.Note.Outcome, "none: the command decides")
		}
		if err := c.Command.Validate(); err != nil {
			return err
		}
	}
	return c.Note.Validate()
}

// texts are the fields of a Note in the order of the encoding.
func (n *AuditNote) texts() [10]*string {
	return [...]*string{&n.Who, &n.Role, &n.Auth, &n.From, &n.Node, &n.What, &n.On, &n.Before, &n.After, &n.Reason}
}

// Validate reports the first field that is out of range.
func (n AuditNote) Validate() error {
	for _, s := range n.texts() {
		if len(*s) > MaxNoteLen {
			return fieldError("note", abbreviate(*s), "at most %d bytes", MaxNoteLen)
		}
	}
	switch {
	case n.What == "":
		return fieldError("what", n.What, "a name of the change")
	case n.Wall < 0 || n.Wall > clock.MaxInstant:
		return fieldError("wall", n.Wall, "0 to %d", clock.MaxInstant)
	case n.Outcome >= numAuditOutcomes:
		return fieldError("outcome", n.Outcome, "one that there is")
	}
	return nil
}

// validateOptional is Validate for a Note that may be zero, which is none.
func (n AuditNote) validateOptional() error {
	if n == (AuditNote{}) {
		return nil
	}
	return n.Validate()
}

// append writes the command first: the first bytes of an entry tell whether it raises the
// level, see accepts.
func (c *Audited) append(b []byte) []byte {
	if c.Command == nil {
		b = append(b, 0)
	} else {
		b = appendCommand(b, c.Command)
	}
	return appendAuditNote(b, &c.Note)
}

func appendAuditNote(b []byte, n *AuditNote) []byte {
	for _, s := range n.texts() {
		b = appendString(b, *s)
	}
	b = binary.AppendUvarint(b, uint64(n.Wall))
	b = append(b, byte(n.Outcome))
	b = appendBool(b, n.Denied)
	b = binary.AppendUvarint(b, n.Skipped)
	return binary.AppendUvarint(b, n.Ends)
}

func (r *reader) auditNote() (n AuditNote) {
	for _, s := range n.texts() {
		*s = r.string(MaxNoteLen)
	}
	n.Wall, n.Outcome, n.Denied, n.Skipped, n.Ends = r.millis(), AuditOutcome(r.u8()), r.bool(), r.uvarint(), r.uvarint()
	if n.Outcome >= numAuditOutcomes {
		r.fail(fmt.Sprintf("audit outcome %d", n.Outcome))
	}
	return n
}

var auditedCommand = commandSpec{
	kind: KindAudited,
	read: func(r *reader) Command { return r.auditedCommand() },
	skip: func(r *reader) { r.auditedCommand() },
	run:  func(m *Machine, r *reader, res *Result) error { return m.audit.runAudited(r, res) },
}

func (r *reader) auditedCommand() *Audited {
	c := &Audited{}
	if len(r.buf) > 0 && r.buf[0] == 0 {
		r.u8()
	} else if row := r.command(); row != nil {
		if !row.allowsAudited {
			r.fail("a command that has no audit record")
			return c
		}
		c.Command = row.read(r)
	}
	c.Note = r.auditNote()
	return c
}

// runAudited executes a command and keeps the record of it.
func (e *auditEngine) runAudited(r *reader, res *Result) error {
	do := *r
	c := r.auditedCommand()
	if r.err != nil {
		return r.err
	}
	a := AuditRecord{AuditNote: c.Note}
	if c.Command == nil && e.alreadyEnded(&a) {
		return nil
	}
	if c.Command == nil {
		res.Audit = e.addRecord(&a)
		return nil
	}
	change, isPolicies := c.Command.(Policies)
	if isPolicies {
		a.Changes, a.OmittedChanges = e.describeChanges(change)
	}
	version := e.m.policyVersion
	err := do.command().run(e.m, &do, res)
	switch {
	case err != nil:
		return err
	case res.Err != nil:
		a.Outcome, a.refusal = AuditRefused, refusalOf(res.Err)
	case isPolicies && e.m.policyVersion == version:
		return nil
	}
	res.Audit = e.addRecord(&a)
	return nil
}

// refusals are the reasons for which the state machine refuses a change, by number. The
// state has the number: texts differ between versions of the program. Numbers are never
// reused.
var refusals = [...]error{1: ErrVersion, 2: ErrUnknownPolicy, 3: ErrExhausted, 4: errors.New("a field is out of range"), 5: ErrRegion}

const refusedField = 4

func refusalOf(err error) uint8 {
	for i, is := range refusals {
		if is != nil && errors.Is(err, is) {
			return uint8(i)
		}
	}
	return refusedField
}

// A PolicyChange is what a policy was and what it was to become. Before is nil if there
// was none, After if it was to be deleted.
type PolicyChange struct{ Before, After *policy.Policy }

// maxChangeBytes bounds the Changes of one record. They take that much in a snapshot, and
// some times more in memory.
const maxChangeBytes = 32 << 10

// describeChanges returns what a change does to each policy, as far as there is room for it, and how
// many are left out.
func (e *auditEngine) describeChanges(c Policies) (all []PolicyChange, more int) {
	size := 0
	note := func(name string, after *policy.Policy) {
		change := PolicyChange{After: after}
		if old := e.m.policies.Get([]byte(name)); old != nil && !old.deleted {
			if after != nil && old.Policy == *after {
				return
			}
			before := old.Policy
			change.Before = &before
		}
		if change.Before == nil && after == nil {
			return // it will be refused
		}
		size += len(appendChange(nil, &change))
		if size > maxChangeBytes || more > 0 {
			more++
			return
		}
		all = append(all, change)
	}
	for i := range c.Put {
		after := c.Put[i]
		note(after.Name, &after)
	}
	for _, name := range c.Delete {
		note(name, nil)
	}
	return all, more
}

func appendChange(b []byte, e *PolicyChange) []byte {
	for _, p := range [...]*policy.Policy{e.Before, e.After} {
		b = appendBool(b, p != nil)
		if p != nil {
			b = appendPolicy(b, p)
		}
	}
	return b
}

func (r *reader) change() (e PolicyChange) {
	for _, p := range [...]**policy.Policy{&e.Before, &e.After} {
		if r.bool() {
			q := r.policy()
			*p = &q
		}
	}
	return e
}
