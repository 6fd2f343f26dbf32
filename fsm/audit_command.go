package fsm

import (
	"encoding/binary"
	"errors"
	"fmt"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/policy"
)

// Audited is the command that executes an operator's command and writes an audit record for it.
// Both happen in one command, so that the change is never applied without its record. A refused
// command gets a record too, but a policy change that succeeds without changing anything gets none.
// A change to keys gets a record only when it takes effect: not when it is refused, waits for a
// recall, leaves all key records as they were, or repeats an earlier Idempotent or reference.
type Audited struct {
	// Command is the change to execute: a Policies, ChangeRegion, SetBounds, Revoke, Step, CancelReservation or RaiseClusterVersion
	// command, or a SetKeys or an AdjustKey, which may be wrapped in an Idempotent. It is nil for a
	// record of an action that is not a command of the state machine.
	Command Command
	Note    AuditNote
}

// An AuditNote describes an operator's request for the audit record. It is filled in outside the
// state machine, normally by the node that received the request. Each string has at most MaxNoteLen
// bytes.
type AuditNote struct {
	// Who is the authenticated name of the caller, or "" if the caller is anonymous. For an offline
	// recovery, it is the user's login name.
	Who  string
	Role string
	// Auth is the method by which the caller authenticated.
	Auth string
	// From is the caller's network address or, for an offline recovery, the host name.
	From string
	// Node is the name of the node that received the request. It is "" if no node did, as in an
	// offline recovery.
	Node string
	// Wall is when the request was received, in Unix ms on the wall clock of the receiving machine.
	Wall clock.Millis
	// What names the action, such as "policies" or "member remove". It is never empty.
	What string
	// On names the target of the action, such as a node or a region. It may be "". A policy change
	// lists its targets in AuditRecord.Changes instead.
	On string
	// Before and After describe the old and the new state, such as the previous leader. Either may
	// be "". A policy change uses AuditRecord.Changes instead.
	Before, After string
	// Message is the caller's explanation of the action. It may be "".
	Message string
	// Outcome is the result of the action. In an Audited that has a Command, Outcome and Reason
	// must be zero, because the state machine takes the outcome from the result of that command.
	Outcome AuditOutcome
	// Reason explains why the action was refused, or why its outcome is unknown.
	Reason string
	// Denied is true if the caller was not authorized to make the request. Such records have their
	// own retention, so that unauthorized callers cannot evict the records of operators.
	Denied bool
	// Skipped is set only if Denied is true. It is the number of unauthorized requests that Node
	// left without a record since its previous such record, because they came too fast or their
	// record could not be committed.
	Skipped uint64
	// Ends is the AuditRecord.Number of the earlier AuditBegun record for the same action, if this
	// record gives that action's outcome. Otherwise it is 0.
	Ends uint64
}

// MaxNoteLen bounds the length of each string in an AuditNote, in bytes.
const MaxNoteLen = 512

// An AuditOutcome is the result of an audited action.
type AuditOutcome uint8

const (
	// AuditDone means that the action succeeded.
	AuditDone AuditOutcome = iota
	// AuditRefused means that the action was refused or failed, and did not take effect.
	AuditRefused
	// AuditBegun means that the action is about to start. A later record normally gives the
	// outcome, and refers to this record in AuditNote.Ends.
	AuditBegun
	// AuditUnknown means that it could not be determined whether the action took effect.
	AuditUnknown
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

// Validate returns an error for the first field that is out of range.
func (c *Audited) Validate() error {
	if c.Command != nil {
		if !commands[withoutIdempotent(c.Command).kind()].allowsAudited {
			return fieldError("do", fmt.Sprintf("%T", c.Command), "a command that can be audited")
		}
		if c.Note.Outcome != 0 || c.Note.Reason != "" {
			return fieldError("outcome", c.Note.Outcome, "none: the result of the command determines it")
		}
		if err := c.Command.Validate(); err != nil {
			return err
		}
	}
	return c.Note.Validate()
}

// withoutIdempotent returns the command that c wraps if c is an Idempotent, and otherwise c.
func withoutIdempotent(c Command) Command {
	if idempotent, ok := c.(*Idempotent); ok {
		return idempotent.Command
	}
	return c
}

// ChangesKeys reports whether the audited command is a SetKeys, an AdjustKey or a CancelReservation.
func (c *Audited) ChangesKeys() bool {
	switch withoutIdempotent(c.Command).(type) {
	case *SetKeys, *AdjustKey, *CancelReservation:
		return true
	}
	return false
}

// texts returns pointers to the string fields of the note, in the order in which they are encoded.
func (n *AuditNote) texts() [11]*string {
	return [...]*string{&n.Who, &n.Role, &n.Auth, &n.From, &n.Node, &n.What, &n.On, &n.Before, &n.After, &n.Reason, &n.Message}
}

// Validate returns an error for the first field that is out of range.
func (n AuditNote) Validate() error {
	for _, s := range n.texts() {
		if len(*s) > MaxNoteLen {
			return fieldError("note", abbreviate(*s), "at most %d bytes", MaxNoteLen)
		}
	}
	switch {
	case n.What == "":
		return fieldError("action", n.What, "a name of the change")
	case n.Wall < 0 || n.Wall > clock.MaxInstant:
		return fieldError("wall", n.Wall, "0 to %d", clock.MaxInstant)
	case n.Outcome >= numAuditOutcomes:
		return fieldError("outcome", n.Outcome, "a known outcome")
	}
	return nil
}

// validateOptional is like Validate, but also accepts the zero value, which stands for no note.
func (n AuditNote) validateOptional() error {
	if n == (AuditNote{}) {
		return nil
	}
	return n.Validate()
}

// append encodes the inner command before the note, because a replica must be able to tell from the
// first bytes of an entry whether the entry raises the cluster version.
func (c *Audited) append(b []byte) []byte {
	b = appendBool(b, c.Command != nil)
	if c.Command != nil {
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
	return appendEndOfFields(binary.AppendUvarint(b, n.Ends))
}

func (r *reader) auditNote() (n AuditNote) {
	for _, s := range n.texts() {
		*s = r.string(MaxNoteLen)
	}
	n.Wall, n.Outcome, n.Denied, n.Skipped, n.Ends = r.millis(), AuditOutcome(r.u8()), r.bool(), r.uvarint(), r.uvarint()
	r.endOfFields()
	if n.Outcome >= numAuditOutcomes {
		r.fail(fmt.Sprintf("audit outcome %d", n.Outcome))
	}
	return n
}

var auditedCommand = commandSpec{
	kind: KindAudited, usesCallerRoom: true,
	read: func(r *reader) Command { return r.auditedCommand() },
	skip: func(r *reader) { r.auditedCommand() },
	run:  func(m *Machine, r *reader, res *Result) error { return m.audit.runAudited(r, res) },
}

func (r *reader) auditedCommand() *Audited {
	c := &Audited{}
	if hasCommand := r.bool(); hasCommand {
		if spec := r.command(); spec != nil && (spec.allowsAudited || spec.kind == KindIdempotent) {
			c.Command = spec.read(r)
		}
		if r.err != nil || c.Command == nil || !r.commands[withoutIdempotent(c.Command).kind()].allowsAudited {
			r.fail("a command that cannot be audited")
			return c
		}
	}
	c.Note = r.auditNote()
	return c
}

// runAudited executes an Audited command: it runs the inner command, if there is one, and adds an
// audit record with the outcome. It adds no record in the cases that Audited lists, or for an outcome
// that the audit log already has.
func (e *auditEngine) runAudited(r *reader, res *Result) error {
	inner := *r
	c := r.auditedCommand()
	if r.err != nil {
		return r.err
	}
	a := AuditRecord{AuditNote: c.Note, changesKeys: c.ChangesKeys()}
	if c.Command == nil && e.alreadyEnded(&a) {
		return nil
	}
	if c.Command == nil {
		res.Audit = e.addRecord(&a)
		return nil
	}
	if adjust, ok := withoutIdempotent(c.Command).(*AdjustKey); ok {
		a.isByApplication = !adjust.isByStaff()
	}
	change, isPolicies := c.Command.(Policies)
	if isPolicies {
		a.Changes, a.OmittedChanges = e.describeChanges(change)
	}
	version := e.m.policyVersion
	inner.bool() // The command is present.
	err := inner.command().run(e.m, &inner, res)
	switch {
	case err != nil:
		return err
	case res.Settlement != nil && !res.Settlement.Repeated:
	case a.changesKeys:
		isAdjusted := res.Adjusted != nil && !res.Adjusted.Repeated
		hasChanges := isAdjusted || (res.KeysChanged != nil && res.KeysChanged.Count != 0)
		if res.First != nil || !hasChanges {
			return nil
		}
		if set, isSet := withoutIdempotent(c.Command).(*SetKeys); isSet {
			a.listChanges(set, res.KeysChanged.Ignored)
		}
	case res.Err != nil:
		a.Outcome, a.refusal = AuditRefused, refusalOf(res.Err)
	case isPolicies && e.m.policyVersion == version:
		return nil
	}
	res.Audit = e.addRecord(&a)
	if e.m.policyVersion != version {
		e.m.history.attribute(&a)
	}
	return nil
}

// refusals lists, by code, the errors that an audit record can give for a refused command. Audit
// records store the code and not the error text, because texts may differ between versions of the
// program and replicas must agree. Codes are never reused.
var refusals = [...]error{
	1: ErrVersion, 2: ErrUnknownPolicy, 3: ErrExhausted, 4: errors.New("a field is out of range"), 5: ErrRegion, 6: ErrNotHeld,
}

// refusedField is the code in refusals for a field that is out of range. It also stands for any
// error that refusals does not list.
const refusedField = 4

func refusalOf(err error) uint8 {
	for i, is := range refusals {
		if is != nil && errors.Is(err, is) {
			return uint8(i)
		}
	}
	return refusedField
}

// A PolicyChange holds the old definition of a policy and the requested new one. Before is nil if
// the policy did not exist, and After is nil if the request was to delete it.
type PolicyChange struct {
	Before, After *policy.Policy

	beforeMessage, afterMessage policyMessage
}

// maxChangeBytes bounds the encoded size of the Changes of one audit record. In memory they take
// several times as much.
const maxChangeBytes = 32 << 10

// describeChanges returns the old and new definitions of the policies that c would change, up to a
// total of maxChangeBytes. more is the number of changes that did not fit.
func (e *auditEngine) describeChanges(c Policies) (all []PolicyChange, more int) {
	size := 0
	note := func(name string, after *policy.Policy, afterMessage policyMessage) {
		change := PolicyChange{After: after, afterMessage: afterMessage}
		if old := e.m.lookUpPolicy([]byte(name)); old != nil && old.isListed() {
			if after != nil && old.Policy.Equal(*after) {
				return
			}
			before := old.Policy
			change.Before, change.beforeMessage = &before, old.storedMessage()
		}
		if change.Before == nil && after == nil {
			return // Deleting an unknown policy changes nothing, and the command will be refused.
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
		note(after.Name, &after, c.messages[i])
	}
	for _, name := range c.Delete {
		note(name, nil, "")
	}
	return all, more
}

// These are the optional fields of a PolicyChange.
const (
	tagChangeBefore fieldTag = iota + 1
	tagChangeAfter
)

func appendChange(b []byte, e *PolicyChange) []byte {
	if e.Before != nil {
		b = appendPolicy(appendFlagField(b, tagChangeBefore, true), e.beforeMessage)
	}
	if e.After != nil {
		b = appendPolicy(appendFlagField(b, tagChangeAfter, true), e.afterMessage)
	}
	return b
}

func (r *reader) change() (e PolicyChange) {
	if r.hasField(tagChangeBefore) {
		e.Before = new(policy.Policy)
		*e.Before, e.beforeMessage = r.policy("")
	}
	if r.hasField(tagChangeAfter) {
		e.After = new(policy.Policy)
		*e.After, e.afterMessage = r.policy("")
	}
	return e
}
