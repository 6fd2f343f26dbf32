package fsm

// nextFormat is an artificial log format for testing upgrades from one format to the next. It adds
// a command (UpgradeProbe), adds a field to the state, and changes a rule (shrinksGrants). It is
// always currentFormat + 1, and only builds with the tag nextformat support it.
const nextFormat = currentFormat + 1

// UpgradeProbe is the command that nextFormat adds. Its only effect is to increment a counter in
// the state.
type UpgradeProbe struct{}

func (UpgradeProbe) kind() Kind             { return KindUpgradeProbe }
func (UpgradeProbe) append(b []byte) []byte { return b }

var upgradeProbeCommand = func() commandSpec {
	c := newCommandSpec(KindUpgradeProbe, func(*reader) UpgradeProbe { return UpgradeProbe{} }, asCommand,
		func(m *Machine, _ UpgradeProbe) Result {
			m.upgradeProbes++
			return Result{}
		})
	c.since = nextFormat
	return c
}()

// Validate always returns nil.
func (UpgradeProbe) Validate() error { return nil }

// shrinksGrants reports whether the changed rule of nextFormat applies: a holder is granted one
// credit less than it wants, as long as that still meets its need. Replicas that start to apply the
// rule at different entries diverge, which the upgrade tests detect.
func (f Format) shrinksGrants() bool {
	return HasNextFormat && f >= nextFormat
}
