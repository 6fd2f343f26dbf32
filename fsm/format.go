package fsm

import (
	"errors"
	"fmt"
)

// A Format is a version of the log: which commands there are, how they are
// encoded and what they do. Each entry names its format, and every version of
// the program executes it by the rules of that format. So replicas that run
// different versions stay equal.
//
// The level of a cluster is the newest format that may be in its log. It is part of
// the replicated state: Genesis and Raise set it to the format of their entry. Raise
// is proposed once every voter reads that format. So the first byte of an entry
// tells whether a version of the program can go on.
//
// To change what is in the log, or what it does:
//
//	F1  Raise newest by one, once for each release.
//	F2  A new command says so in its row, see command; a rule that changes, or a field
//	    that is added, gets a method here that names it, such as
//
//	    	// refundsOvertaken: from format 3 on an overtaken exchange ...
//	    	func (f Format) refundsOvertaken() bool { return f >= 3 }
//
//	    and the code asks the entry in hand: m.format, or format of a reader.
//	F3  What the new format adds to the state is written to a snapshot only from
//	    that level on, and is zero before.
type Format uint8

// OldestFormat is the oldest format that this version reads. Until 1.0 a release
// may begin a new log; from then on this number stays.
const OldestFormat Format = 3

// currentFormat is the format to raise for a release that changes the log; others use
// NewestFormat.
const currentFormat Format = 3

// Errors about a log or a snapshot of another version of the program. Apply
// returns them wrapped with ErrHalt.
var (
	// ErrOldFormat: an older version wrote it, in a format that this version no
	// longer reads.
	ErrOldFormat = errors.New("an earlier version of tkcoord wrote it, and this one begins a new log; " +
		"to bring the policies over, save them with `tkcoord policy get` of the earlier version, " +
		"start this one with an empty data directory, and give them to `tkcoord policy apply`")
	// ErrNewFormat: the level of the cluster is newer than this version.
	ErrNewFormat = errors.New("upgrade this node")
)

// Check returns ErrOldFormat or ErrNewFormat if this version does not read f.
func (f Format) Check() error {
	switch {
	case f < OldestFormat:
		return fmt.Errorf("log format %d, this version reads %s: %w", f, Formats(), ErrOldFormat)
	case f > NewestFormat:
		return fmt.Errorf("log format %d, this version reads %s: %w", f, Formats(), ErrNewFormat)
	}
	return nil
}

// Formats names the formats that this version reads.
func Formats() string {
	if OldestFormat == NewestFormat {
		return fmt.Sprint(NewestFormat)
	}
	return fmt.Sprintf("%d to %d", OldestFormat, NewestFormat)
}

// CheckEntryFormat returns ErrOldFormat or ErrNewFormat if this version does not read the
// format of an entry. For a damaged entry it returns nil: Apply reports those.
func CheckEntryFormat(entry []byte) error {
	if !hasValidChecksum(entry) {
		return nil
	}
	return Format(entry[0]).Check()
}

// ClusterVersion returns the newest format that may be in the log, 0 before Genesis.
func (m *Machine) ClusterVersion() Format { return m.clusterVersion }

// checkClusterVersion returns an error if an entry is of a format above the level and does
// not begin with a Raise.
func (m *Machine) checkClusterVersion(h header, commands reader) error {
	first := commands.buf
	if h.count > 0 && len(first) > 1 && Kind(first[0]) == KindAudited { // its own command comes first in it
		first = first[1:]
	}
	raises := h.count > 0 && len(first) > 0 && Kind(first[0]) == KindRaiseClusterVersion
	if h.format > m.clusterVersion && m.clusterID != "" && !raises {
		return fmt.Errorf("it has log format %d, above the level of the cluster, %d", h.format, m.clusterVersion)
	}
	return nil
}

// raiseClusterVersion raises the level. Nothing lowers it.
func (m *Machine) raiseClusterVersion(RaiseClusterVersion) Result {
	m.clusterVersion = max(m.clusterVersion, m.format)
	return Result{}
}
