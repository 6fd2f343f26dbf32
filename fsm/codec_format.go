package fsm

import (
	"errors"
	"fmt"
)

// A Format is a version of the log format. It determines which commands exist, how they are encoded
// and what they do. Each entry carries its format, and every release of tkcoord executes the entry
// by the rules of that format. Replicas that run different releases therefore keep identical
// states.
//
// The cluster version is the newest format that may appear in a cluster's log. It is part of the
// replicated state: Bootstrap and RaiseClusterVersion set it to the format of their entry.
// RaiseClusterVersion is proposed only once every voter can read that format. An entry's first byte
// is its format, so that byte alone tells a release whether it can execute the entry.
//
// To change the encoding or the behavior of a command, follow these rules:
//
//   - F1: Increase NewestFormat by one, at most once per release.
//   - F2: For a new command, set commandSpec.since. For a changed rule or an added field, declare a
//     method on Format that names the change, and call it on the format of the entry that is being
//     applied: Machine.format or reader.format. The decoder must refuse an added field or value in the
//     older formats, because MinFormat relies on that. codec.go and policy_codec.go explain how
//     such a field is encoded.
//   - F3: State that the new format adds must stay zero, and must not be written to snapshots,
//     until the cluster version has reached that format.
//
// testdata/formatN.list describes the encoding of format N, and a test fails if the code differs from it.
type Format uint8

// OldestFormat is the oldest log format that this release can read. It is the format of 0.1.0,
// and must not be raised: each release reads the data of the previous one, which may still contain
// entries and snapshots of any earlier format.
const OldestFormat Format = 8

// NewestFormat is the newest log format that this release can read. The release writes it once the
// cluster version has reached it.
const NewestFormat Format = 8

// Errors for a log or a snapshot that this release cannot read. An error of Apply that wraps one of
// them also wraps ErrHalt, and an error of Restore also wraps ErrSnapshot.
var (
	// ErrOldFormat means that a development version from before the first release wrote the data.
	ErrOldFormat = errors.New("it was written by a development version before tkcoord 0.1.0, and this version needs a new log; " +
		"to keep the policies, save them with `tkcoord policy get` of the earlier version, " +
		"start this one with an empty data directory, and give them to `tkcoord policy apply`")
	// ErrNewFormat means that a newer release wrote the data, in a format that this release cannot
	// read yet.
	ErrNewFormat = errors.New("upgrade this node")
)

// Check returns an error that wraps ErrOldFormat or ErrNewFormat if this release cannot read f.
func (f Format) Check() error {
	switch {
	case f < OldestFormat:
		return fmt.Errorf("log format %d, this version reads %s: %w", f, Formats(), ErrOldFormat)
	case f > NewestFormat:
		return fmt.Errorf("log format %d, this version reads %s: %w", f, Formats(), ErrNewFormat)
	}
	return nil
}

// Formats describes the range of formats that this release reads, for messages.
func Formats() string {
	if OldestFormat == NewestFormat {
		return fmt.Sprint(NewestFormat)
	}
	return fmt.Sprintf("%d to %d", OldestFormat, NewestFormat)
}

// CheckEntryFormat returns an error that wraps ErrOldFormat or ErrNewFormat if this release cannot
// read the format of an entry. For a corrupt entry it returns nil, and leaves it to Apply to report
// the corruption.
func CheckEntryFormat(entry []byte) error {
	if !hasValidChecksum(entry) {
		return nil
	}
	return Format(entry[0]).Check()
}

// ClusterVersion returns the newest format that may appear in the log, or 0 before Bootstrap.
func (m *Machine) ClusterVersion() Format { return m.clusterVersion }

// checkClusterVersion returns an error if an entry's format is higher than the cluster version,
// unless the entry's first command is a RaiseClusterVersion, which may be wrapped in an Audited, or
// the cluster is not bootstrapped yet.
func (m *Machine) checkClusterVersion(h header, commands reader) error {
	if h.format <= m.clusterVersion || m.clusterID == "" {
		return nil
	}
	first := Kind(commands.u8())
	if first == KindAudited && commands.bool() { // The encoding of an Audited begins with the command that it wraps.
		first = Kind(commands.u8())
	}
	if h.count == 0 || first != KindRaiseClusterVersion {
		return fmt.Errorf("it has log format %d, above the cluster version, %d", h.format, m.clusterVersion)
	}
	return nil
}

// raiseClusterVersion raises the cluster version to the log format of the current entry. It never
// lowers the version.
func (m *Machine) raiseClusterVersion(RaiseClusterVersion) Result {
	m.clusterVersion = max(m.clusterVersion, m.format)
	return Result{}
}
