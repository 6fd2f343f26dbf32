package fsm

import (
	"encoding/binary"
	"fmt"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/policy"
)

// Kind identifies a command in the log. Numbers are never reused.
type Kind uint8

const (
	KindBootstrap Kind = 1
	KindStep      Kind = 2
	KindExchange  Kind = 3
	KindPolicies  Kind = 4
	KindDigest    Kind = 5
	KindAlarm     Kind = 6

	KindCheck               Kind = 7
	KindReserve             Kind = 8
	KindDebit               Kind = 9
	KindAdmit               Kind = 10
	KindRelease             Kind = 11
	KindHeartbeat           Kind = 12
	KindIdempotent          Kind = 13
	KindRaiseClusterVersion Kind = 14
	KindRecover             Kind = 15
	KindAudited             Kind = 16
	KindAcquire             Kind = 17
	KindReleaseTicket       Kind = 18
	KindConcurrencyReports  Kind = 19

	KindRegionExchange Kind = 20
	KindChangeRegion   Kind = 21
	KindParentReply    Kind = 22
	KindParentLost     Kind = 23
	KindMirror         Kind = 30
	KindGiveBack       Kind = 31

	KindStack   Kind = 24
	KindConsume Kind = 40

	KindUpgradeProbe Kind = 255 // see Trial
)

// A Command is one thing that the state machine is told to do. A log entry holds a
// batch of them. The types are those below and those of the engines.
//
// Propose a command only if Validate returns nil: values out of range in the
// log would halt every replica.
type Command interface {
	kind() Kind
	append(b []byte) []byte // its fields
	Validate() error
}

// Bootstrap is the first command of a cluster. It sets the identity, the time and
// the first policies together, so that no command is ever executed without
// them. A second one is refused with ErrAlreadyInitialized. If its policies are refused,
// nothing changes.
//
// The format of its entry becomes the level of the new cluster, so all its
// voters must read it.
type Bootstrap struct {
	ClusterID string // random; differs between clusters of the same name
	Settings  Settings
	// At is where the cluster clock begins: the median of the founders' wall
	// clocks. With 0 it begins at the stamp of the entry.
	At        clock.Millis
	Policies  []policy.Policy // the first policies; may be empty
	AuditNote AuditNote       // who founds the cluster, for its first audit record; zero for none
	Local     bool            // see Policies.Local
}

// Step moves the cluster clock forward to To. It is for a cluster that was
// down, or whose clock is behind the median of the voters' wall clocks. Windows
// with credits out are stretched, see clock.Stretch. A To that is not after now
// changes nothing.
type Step struct{ To clock.Millis }

// Digest asks every replica for the digest of its state after this command. It
// changes nothing; the caller of Apply computes the digest from a frozen view.
type Digest struct{}

// RaiseClusterVersion raises the level of the cluster to the format of its entry, in which it
// comes first. An entry of a format that the cluster has already changes nothing.
type RaiseClusterVersion struct{}

func (Bootstrap) kind() Kind           { return KindBootstrap }
func (Step) kind() Kind                { return KindStep }
func (Digest) kind() Kind              { return KindDigest }
func (RaiseClusterVersion) kind() Kind { return KindRaiseClusterVersion }

// machineCommands are the commands that belong to no engine.
var machineCommands = []commandSpec{
	newCommandSpec(KindBootstrap, (*reader).bootstrap, asCommand, (*Machine).applyBootstrap),
	newCommandSpec(KindStep, func(r *reader) Step { return Step{To: r.millis()} }, asCommand, (*Machine).applyClockStep),
	newCommandSpec(KindDigest, func(*reader) Digest { return Digest{} }, asCommand, func(m *Machine, _ Digest) Result {
		m.outcome.DigestDue = true
		return Result{}
	}),
	newCommandSpec(KindAlarm, (*reader).alarm, asCommand, (*Machine).applyAlarm),
	allowAudited(newCommandSpec(KindRaiseClusterVersion, func(*reader) RaiseClusterVersion { return RaiseClusterVersion{} }, asCommand, (*Machine).raiseClusterVersion)),
	policiesCommand,
	recoverCommand,
	upgradeProbeCommand,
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

// Validate reports an instant that is out of range.
func (c Step) Validate() error {
	if c.To < 0 || c.To > clock.MaxInstant {
		return fieldError("to", c.To, "0 to %d", clock.MaxInstant)
	}
	return nil
}

// Validate has nothing to report.
func (Digest) Validate() error { return nil }

// Validate has nothing to report.
func (RaiseClusterVersion) Validate() error { return nil }

func (c Bootstrap) append(b []byte) []byte {
	b = appendString(b, c.ClusterID)
	b = appendSettings(b, c.Settings)
	b = binary.AppendUvarint(b, uint64(c.At))
	return appendAuditNote(appendBool(appendPolicies(b, c.Policies), c.Local), &c.AuditNote)
}

func (r *reader) bootstrap() Bootstrap {
	return Bootstrap{
		ClusterID: r.string(maxClusterID), Settings: r.settings(), At: r.millis(),
		Policies: r.policyList(), Local: r.bool(), AuditNote: r.auditNote(),
	}
}

func (c Step) append(b []byte) []byte              { return binary.AppendUvarint(b, uint64(c.To)) }
func (Digest) append(b []byte) []byte              { return b }
func (RaiseClusterVersion) append(b []byte) []byte { return b }

// applyBootstrap sets the identity, the clock, the settings and the first policies.
func (m *Machine) applyBootstrap(c Bootstrap) Result {
	if m.clusterID != "" {
		return Result{Err: fmt.Errorf("cluster_id: %q, this one is %q: %w", c.ClusterID, m.clusterID, ErrAlreadyInitialized)}
	}
	first := Policies{Put: c.Policies, Local: c.Local}
	if err := m.checkPolicies(first); err != nil {
		return Result{Err: err}
	}
	m.clusterID, m.settings, m.clusterVersion = c.ClusterID, c.Settings, m.format
	m.recovery.Generation = 1
	m.advanceClock(c.At)
	if c.AuditNote != (AuditNote{}) {
		a := AuditRecord{AuditNote: c.AuditNote}
		a.Changes, a.OmittedChanges = m.audit.describeChanges(first)
		m.audit.addRecord(&a)
	}
	return m.applyPolicies(first)
}
