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
	KindGenesis  Kind = 1
	KindStep     Kind = 2
	KindExchange Kind = 3
	KindPolicies Kind = 4
	KindDigest   Kind = 5
	KindAlarm    Kind = 6

	KindCheck     Kind = 7
	KindReserve   Kind = 8
	KindDebit     Kind = 9
	KindAdmit     Kind = 10
	KindRelease   Kind = 11
	KindHeartbeat Kind = 12
	KindOnce      Kind = 13
	KindRaise     Kind = 14
	KindRecover   Kind = 15
	KindAudited   Kind = 16
	KindAcquire   Kind = 17
	KindGiveUp    Kind = 18
	KindUses      Kind = 19

	KindRegionExchange Kind = 20
	KindChangeRegion   Kind = 21
	KindLink           Kind = 22
	KindUnlink         Kind = 23
	KindMirror         Kind = 30
	KindGiveBack       Kind = 31

	KindStack   Kind = 24
	KindConsume Kind = 40

	KindTrial Kind = 255 // see Trial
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

// Genesis is the first command of a cluster. It sets the identity, the time and
// the first policies together, so that no command is ever executed without
// them. A second one is refused with ErrBorn. If its policies are refused,
// nothing changes.
//
// The format of its entry becomes the level of the new cluster, so all its
// voters must read it.
type Genesis struct {
	ClusterID string // random; differs between clusters of the same name
	Settings  Settings
	// At is where the cluster clock begins: the median of the founders' wall
	// clocks. With 0 it begins at the stamp of the entry.
	At       clock.Millis
	Policies []policy.Policy // the first policies; may be empty
	Asked    AuditNote       // who founds the cluster, for its first audit record; zero for none
	Local    bool            // see Policies.Local
}

// Step moves the cluster clock forward to To. It is for a cluster that was
// down, or whose clock is behind the median of the voters' wall clocks. Windows
// with credits out are stretched, see clock.Stretch. A To that is not after now
// changes nothing.
type Step struct{ To clock.Millis }

// Digest asks every replica for the digest of its state after this command. It
// changes nothing; the caller of Apply computes the digest from a frozen view.
type Digest struct{}

// Raise raises the level of the cluster to the format of its entry, in which it
// comes first. An entry of a format that the cluster has already changes nothing.
type Raise struct{}

func (Genesis) kind() Kind { return KindGenesis }
func (Step) kind() Kind    { return KindStep }
func (Digest) kind() Kind  { return KindDigest }
func (Raise) kind() Kind   { return KindRaise }

// machineCommands are the commands that belong to no engine.
var machineCommands = []command{
	commandOf(KindGenesis, (*reader).genesis, itself, (*Machine).genesis),
	commandOf(KindStep, func(r *reader) Step { return Step{To: r.millis()} }, itself, (*Machine).step),
	commandOf(KindDigest, func(*reader) Digest { return Digest{} }, itself, func(m *Machine, _ Digest) Result {
		m.out.DigestDue = true
		return Result{}
	}),
	commandOf(KindAlarm, (*reader).alarm, itself, (*Machine).alarm),
	byHand(commandOf(KindRaise, func(*reader) Raise { return Raise{} }, itself, (*Machine).raise)),
	policiesCommand,
	recoverCommand,
	trialCommand,
}

// Validate reports the first field that is out of range.
func (c Genesis) Validate() error {
	if c.ClusterID == "" || len(c.ClusterID) > maxClusterID {
		return fieldError("cluster_id", c.ClusterID, "1 to %d bytes", maxClusterID)
	}
	if c.At < 0 || c.At > clock.MaxInstant {
		return fieldError("at", c.At, "0 to %d", clock.MaxInstant)
	}
	if err := (Policies{Put: c.Policies}).Validate(); err != nil {
		return err
	}
	if err := c.Asked.validateOptional(); err != nil {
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
func (Raise) Validate() error { return nil }

func (c Genesis) append(b []byte) []byte {
	b = appendString(b, c.ClusterID)
	b = appendSettings(b, c.Settings)
	b = binary.AppendUvarint(b, uint64(c.At))
	return appendAuditNote(appendBool(appendPolicies(b, c.Policies), c.Local), &c.Asked)
}

func (r *reader) genesis() Genesis {
	return Genesis{
		ClusterID: r.string(maxClusterID), Settings: r.settings(), At: r.millis(),
		Policies: r.policyList(), Local: r.bool(), Asked: r.auditNote(),
	}
}

func (c Step) append(b []byte) []byte { return binary.AppendUvarint(b, uint64(c.To)) }
func (Digest) append(b []byte) []byte { return b }
func (Raise) append(b []byte) []byte  { return b }

// genesis sets the identity, the clock, the settings and the first policies.
func (m *Machine) genesis(c Genesis) Result {
	if m.clusterID != "" {
		return Result{Err: fmt.Errorf("cluster_id: %q, this one is %q: %w", c.ClusterID, m.clusterID, ErrBorn)}
	}
	first := Policies{Put: c.Policies, Local: c.Local}
	if err := m.checkPolicies(first); err != nil {
		return Result{Err: err}
	}
	m.clusterID, m.settings, m.level = c.ClusterID, c.Settings, m.format
	m.recovery.Generation = 1
	m.advance(c.At)
	if c.Asked != (AuditNote{}) {
		a := AuditRecord{AuditNote: c.Asked}
		a.Changes, a.OmittedChanges = m.audit.describeChanges(first)
		m.audit.addRecord(&a)
	}
	return m.applyPolicies(first)
}
