package mutant

// These mutants break G11, the guarantee for keys that are delegated to home regions. The model checker must detect them.
const (
	// NotDoubled charges a cost only once to the half of a delegated key.
	NotDoubled Name = "not-doubled"
	// MergeForgetsRoot takes the state of a returned key without the root's own charges.
	MergeForgetsRoot Name = "merge-forgets-root"
	// MergeUncapped lets a return add more units than the root has charged.
	MergeUncapped Name = "merge-uncapped"
	// TopUpReplaced drops the root's top-ups when a key returns.
	TopUpReplaced Name = "top-up-replaced"
	// EarlierReturn makes the root accept the return of an earlier delegation of a key.
	EarlierReturn Name = "earlier-return"
	// LateDelegation makes a region apply a reply after a later one, and so install a key that it has returned.
	LateDelegation Name = "late-delegation"
	// HomeOwnClock makes a home decide its keys by its own clock instead of the root's.
	HomeOwnClock Name = "home-own-clock"
	// ReturnFromFuture makes the root accept a key that its home has charged at a later time than the root's.
	ReturnFromFuture Name = "return-from-future"
	// ForwardUnlogged makes a region forget that it has left a request to the root, so that it charges a retry again.
	ForwardUnlogged Name = "forward-unlogged"
	// HalfCrossed lets a crossing debit cross the half of a delegated key.
	HalfCrossed Name = "half-crossed"
	// LeakyDelegated delegates the keys of a leaky bucket.
	LeakyDelegated Name = "leaky-delegated"
	// DelegatedLeased grants leases of a delegated key.
	DelegatedLeased Name = "delegated-leased"
	// InstalledEarly makes a home use a delegation before it has the policy under which the root made it.
	InstalledEarly Name = "installed-early"
	// DelegationDropped makes the root forget a delegation when the key's policy changes.
	DelegationDropped Name = "delegation-dropped"
	// LostHomeTrusted makes the root believe a recovered region that says that it never had a key.
	LostHomeTrusted Name = "lost-home-trusted"
	// HoldIgnoresHomes lets the hold of a recovered root end while a home may still decide keys.
	HoldIgnoresHomes Name = "hold-ignores-homes"
	// ReturnUnlogged lets a home decide a key whose return it has sent, as a new leader would if the return were not in the log.
	ReturnUnlogged Name = "return-unlogged"
	// CeilingIgnored lets a home admit half of a limit that has risen since the delegation.
	CeilingIgnored Name = "ceiling-ignored"
	// LostHalfFree makes the root assume that a destroyed or recovered home has admitted nothing since its latest report.
	LostHalfFree Name = "lost-half-free"
)
