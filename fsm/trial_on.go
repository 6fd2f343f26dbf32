//go:build nextformat

package fsm

// HasNextFormat says whether this build has the made-up next format.
const HasNextFormat = true

// NewestFormat is the newest format that this version reads, and writes once the
// cluster has that level.
const NewestFormat = nextFormat
