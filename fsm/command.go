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
