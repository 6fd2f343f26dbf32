package fsm

import (
	"encoding/binary"
	"fmt"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/policy"
)

// Kind identifies the type of a command in the log. The numbers are never reused.
type Kind uint8

const (
	KindBootstrap Kind = 1
	KindStep      Kind = 2
	KindExchange  Kind = 3
	KindPolicies  Kind = 4
	KindDigest    Kind = 5
	KindAlarm     Kind = 6
	KindSignOut   Kind = 9

	KindCharge              Kind = 7
	KindFleetLease          Kind = 8
	KindAdmit               Kind = 10
	KindRelease             Kind = 11
	KindHeartbeat           Kind = 12
	KindIdempotent          Kind = 13
	KindRaiseClusterVersion Kind = 14
	KindRecover             Kind = 15
	KindAudited             Kind = 16
	KindAcquire             Kind = 17
	KindReleaseTicket       Kind = 18
	KindRevoke              Kind = 19

	KindRegionExchange Kind = 20
	KindChangeRegion   Kind = 21
	KindParentReply    Kind = 22
	KindParentLost     Kind = 23
	KindMirror         Kind = 30
	KindReturnCredits  Kind = 31
	KindReturnKeys     Kind = 32

	KindSequenced   Kind = 25
	KindEndSequence Kind = 26
	KindUndo        Kind = 27
	KindOnBehalf    Kind = 50
	KindSetBounds   Kind = 51

	KindSweep Kind = 60

	KindSetKeys        Kind = 70
	KindAdjustKey      Kind = 71
	KindReleaseAssumed Kind = 72
	KindPauseKey       Kind = 73

	KindSettle            Kind = 81
	KindCancelReservation Kind = 82
	KindRenewPermits      Kind = 83

	KindReopen Kind = 105

	KindRenewTickets Kind = 110
)

// A Command is one operation on the state machine. A log entry holds a batch of commands. Each
// engine declares its own commands, and machineCommands lists those that belong to no engine.
//
// Propose a command only if Validate returns nil, because an out-of-range value in the log would
// halt every replica.
type Command interface {
	kind() Kind
	append(b []byte) []byte // appends the encoded fields
	Validate() error
}

// Bootstrap is the first command in a cluster's log. It sets the cluster's identity, clock and
// initial policies atomically, so that no other command ever runs without them. A second Bootstrap
// is refused with ErrAlreadyInitialized. If the policies are refused, nothing changes.
//
// The format of its entry becomes the cluster version, so every voter must be able to read that
// format.
type Bootstrap struct {
	// ClusterID is random, so it distinguishes clusters that have the same name.
	ClusterID string
	// Secret must be random, and must not be derived from anything that callers can learn.
	Secret   Secret
	Settings Settings
	// At is the initial value of the cluster clock: the median of the initial voters' wall clocks.
	// It is in Unix ms. If the entry's stamp is later, the clock starts at the stamp instead.
	At clock.Millis
	// Policies are the initial policies. There may be none.
	Policies []policy.Policy
	// AuditNote says who bootstrapped the cluster. If it is zero, no audit record is written.
	AuditNote AuditNote
	// Local declares that the initial policies apply to this cluster only, rather than coming from
	// the root. It has the same effect as Policies.Local.
	Local bool

	// messages has the message of each policy in Policies. Only the decoder sets it.
	messages []policyMessage
}

// Step is the command for a clock step: it moves the cluster clock forward to To, in Unix ms. The
// leader proposes it when the cluster clock lags the median of the voters' wall clocks, typically
// because the cluster was down. Records that clients rely on, such as slots and windows with leased
// credits, are extended; see Machine.applyClockStep. If To is not later than the cluster clock,
// nothing changes.
type Step struct{ To clock.Millis }

// Digest asks every replica to compute the digest of its state. The command only sets
// Outcome.DigestDue; the caller of Apply then computes the digest from a frozen view.
type Digest struct{}

// RaiseClusterVersion raises the cluster version to the format of its entry. It must be the first
// command in that entry. If the cluster version is already that high, nothing changes.
type RaiseClusterVersion struct{}

func (Bootstrap) kind() Kind           { return KindBootstrap }
func (Step) kind() Kind                { return KindStep }
func (Digest) kind() Kind              { return KindDigest }
func (RaiseClusterVersion) kind() Kind { return KindRaiseClusterVersion }

// machineCommands are the commands that belong to no engine.
var machineCommands = []commandSpec{
	newCommandSpec(KindBootstrap, (*reader).bootstrap, asCommand, (*Machine).applyBootstrap),
	allowAudited(newCommandSpec(KindStep, func(r *reader) Step { return Step{To: r.millis()} }, asCommand, (*Machine).applyClockStep)),
	newCommandSpec(KindDigest, func(*reader) Digest { return Digest{} }, asCommand, func(m *Machine, _ Digest) Result {
		m.outcome.DigestDue = true
		return Result{}
	}),
	newCommandSpec(KindAlarm, (*reader).alarm, asCommand, (*Machine).applyAlarm),
	newCommandSpec(KindSignOut, (*reader).signOut, asCommand, (*Machine).applySignOut),
	allowAudited(newCommandSpec(KindRaiseClusterVersion, func(*reader) RaiseClusterVersion { return RaiseClusterVersion{} },
		asCommand, (*Machine).raiseClusterVersion)),
	policiesCommand,
	recoverCommand,
	reopenCommand,
	sweepCommand,
}

// Validate reports the first field that is out of range.
func (c Bootstrap) Validate() error {
	if c.ClusterID == "" || len(c.ClusterID) > maxClusterID {
		return fieldError("cluster_id", c.ClusterID, "1 to %d bytes", maxClusterID)
	}
	if c.At < 0 || c.At > clock.MaxInstant {
		return fieldError("at", c.At, "0 to %d", clock.MaxInstant)
	}
	if err := (Policies{Put: c.Policies}).Validate(); err != nil {
		return err
	}
	if err := c.AuditNote.validateOptional(); err != nil {
		return err
	}
	return c.Settings.Validate()
}

// Validate returns an error if To is out of range.
func (c Step) Validate() error {
	if c.To < 0 || c.To > clock.MaxInstant {
		return fieldError("to", c.To, "0 to %d", clock.MaxInstant)
	}
	return nil
}

// Validate always returns nil.
func (Digest) Validate() error { return nil }

// Validate always returns nil.
func (RaiseClusterVersion) Validate() error { return nil }

func (c Bootstrap) append(b []byte) []byte {
	b = append(appendString(b, c.ClusterID), c.Secret[:]...)
	b = appendSettings(b, c.Settings)
	b = binary.AppendUvarint(b, uint64(c.At))
	return appendAuditNote(appendBool(appendPolicies(b, c.Policies), c.Local), &c.AuditNote)
}

func (r *reader) bootstrap() Bootstrap {
	c := Bootstrap{ClusterID: r.string(maxClusterID), Secret: r.secret(), Settings: r.settings(), At: r.millis()}
	c.Policies, c.messages = r.policyList()
	c.Local, c.AuditNote = r.bool(), r.auditNote()
	return c
}

func (r *reader) secret() (s Secret) {
	copy(s[:], r.fixed(len(s)))
	return s
}

func (c Step) append(b []byte) []byte              { return binary.AppendUvarint(b, uint64(c.To)) }
func (Digest) append(b []byte) []byte              { return b }
func (RaiseClusterVersion) append(b []byte) []byte { return b }

// applyBootstrap sets the cluster's ID, secret, clock, settings and initial policies.
func (m *Machine) applyBootstrap(c Bootstrap) Result {
	if m.clusterID != "" {
		return Result{Err: fmt.Errorf("cluster_id: %q, this one is %q: %w", c.ClusterID, m.clusterID, ErrAlreadyInitialized)}
	}
	first := Policies{Put: c.Policies, Local: c.Local, messages: c.messages}
	if err := m.CheckPolicyChange(first); err != nil {
		return Result{Err: err}
	}
	m.clusterID, m.settings, m.clusterVersion = c.ClusterID, c.Settings, m.format
	m.setSecret(c.Secret)
	m.recovery.Generation = 1
	m.advanceClock(c.At)
	a := AuditRecord{AuditNote: c.AuditNote}
	if c.AuditNote != (AuditNote{}) {
		a.Changes, a.OmittedChanges = m.audit.describeChanges(first)
		m.audit.addRecord(&a)
	}
	res := m.applyPolicies(first)
	m.history.attribute(&a)
	return res
}

// A commandSpec tells the machine how to decode and execute one kind of Command. Its functions read the
// command's fields, but leave the end of its optional fields to withEndOfFields.
type commandSpec struct {
	kind Kind
	// since is the first log format that has the command. 0 means OldestFormat.
	since Format
	// allowsIdempotent is true if the command may be wrapped in an Idempotent or a Sequenced.
	allowsIdempotent bool
	// allowsAudited is true if the command may be wrapped in an Audited.
	allowsAudited bool
	// usesCallerRoom is true if the command may create records that count against its caller's part of
	// a bound, or if the journal names its caller. Only such a command may be wrapped in an OnBehalf.
	usesCallerRoom bool
	// countDecisions returns how many decisions the encoded command asks for, without advancing the
	// reader. It is nil for commands that never have more than a few.
	countDecisions func(reader) int
	// isUnchargedDenial reports whether the command that has just run has denied its whole request and has charged
	// nothing. The Result has neither Err nor Wait. It is nil for commands that are never denied.
	isUnchargedDenial func(*Machine, *Result) bool
	// read decodes the command.
	read func(*reader) Command
	// skip advances the reader past the command without executing it.
	skip func(*reader)
	// run decodes and executes the command, and fills in a zero Result. It returns an error only if
	// the command cannot be decoded. A refusal is reported in Result.Err.
	run func(*Machine, *reader, *Result) error
	// expect decodes the command ahead of its execution, and tells the tables which records to
	// prefetch; see Machine.readAhead. It returns false if it did not read the whole command. It
	// may be nil.
	expect func(*Machine, *reader) bool
}

// newCommandSpec returns the spec of a command that read decodes into a V and run executes. A V may
// point into the entry. toCommand converts a V to a Command, for Decode.
func newCommandSpec[V any](k Kind, read func(*reader) V, toCommand func(V) Command, run func(*Machine, V) Result) commandSpec {
	return commandSpec{
		kind: k,
		read: func(r *reader) Command { return toCommand(read(r)) },
		skip: func(r *reader) { read(r) },
		run: func(m *Machine, r *reader, res *Result) error {
			v := read(r)
			if r.err != nil {
				return r.err
			}
			*res = run(m, v)
			return nil
		},
	}
}

// asCommand is the toCommand argument of newCommandSpec for a V that already is a Command.
func asCommand[C Command](c C) Command { return c }

// allowIdempotent returns c with allowsIdempotent set.
func allowIdempotent(c commandSpec) commandSpec {
	c.allowsIdempotent = true
	return c
}

// allowAudited returns c with allowsAudited set. It is for commands that an operator can request.
func allowAudited(c commandSpec) commandSpec {
	c.allowsAudited = true
	return c
}

// chargeCaller returns c with usesCallerRoom set.
func chargeCaller(c commandSpec) commandSpec {
	c.usesCallerRoom = true
	return c
}

// withEndOfFields returns c with functions that also read the end of the command's optional fields, and so
// fail on a field that c does not know. run has then executed the command already, which is harmless,
// because its error halts the replica.
func withEndOfFields(c commandSpec) commandSpec {
	read, skip, run, expect := c.read, c.skip, c.run, c.expect
	c.read = func(r *reader) Command {
		command := read(r)
		r.endOfFields()
		return command
	}
	c.skip = func(r *reader) {
		skip(r)
		r.endOfFields()
	}
	c.run = func(m *Machine, r *reader, res *Result) error {
		if err := run(m, r, res); err != nil {
			return err
		}
		r.endOfFields()
		return r.err
	}
	if expect != nil {
		// expect need not read optional fields. Reading ahead then stops at a command that has any.
		c.expect = func(m *Machine, r *reader) bool { return expect(m, r) && r.u8() == 0 }
	}
	return c
}

// commands holds the spec of every command, indexed by Kind. The spec of an unused Kind has a nil
// run.
var commands = func() (all [256]commandSpec) {
	for _, c := range commandList {
		if all[c.kind].run != nil {
			panic(fmt.Sprintf("fsm: command kind %d appears twice", c.kind))
		}
		c.since = max(c.since, OldestFormat)
		all[c.kind] = withEndOfFields(c)
	}
	return all
}()

// command reads the kind of the next command and returns its spec. If the kind is unknown or does
// not exist in the reader's format, command sets r.err and returns nil.
func (r *reader) command() *commandSpec {
	k := Kind(r.u8())
	if r.err != nil {
		return nil
	}
	switch c := &r.commands[k]; {
	case c.run == nil:
		r.failOn(fmt.Errorf("command kind %d is unknown to this version", k))
	case c.since > r.format:
		r.fail(fmt.Sprintf("command kind %d is not in log format %d", k, r.format))
	default:
		return c
	}
	return nil
}

// skip advances the reader past one command.
func (r *reader) skip() {
	if c := r.command(); c != nil {
		c.skip(r)
	}
}

// decodeCommand decodes the next command.
func (r *reader) decodeCommand() (Command, error) {
	c := r.command()
	if c == nil {
		return nil, r.err
	}
	whole := c.read(r)
	return whole, r.err
}

// MinFormat returns the first log format in which replicas can decode c, with the fields that it sets
// and any command that it wraps. c must be valid. Propose c only if the cluster version is at least
// that format.
func MinFormat(c Command) Format {
	for f := OldestFormat; f < NewestFormat; f++ {
		r := reader{buf: appendCommand(nil, c), format: f, commands: &commands}
		r.skip()
		if r.err == nil {
			return f
		}
	}
	return NewestFormat
}

// withDenials returns c with the given commandSpec.isUnchargedDenial.
func (c commandSpec) withDenials(isUnchargedDenial func(*Machine, *Result) bool) commandSpec {
	c.isUnchargedDenial = isUnchargedDenial
	return c
}
