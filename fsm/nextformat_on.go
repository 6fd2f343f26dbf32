//go:build nextformat

package fsm

// HasNextFormat reports whether this build supports the artificial log format for upgrade tests.
const HasNextFormat = true

// NewestFormat is the newest log format that this release can read. The release writes it once the
// cluster version has reached it.
const NewestFormat = nextFormat
