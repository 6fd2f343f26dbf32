package mutant

// These mutants delay a recall, or break a recall or a write-off in a rare order of events. A run of real processes cannot tell
// that from a slow machine, so the model checker or the simulation must detect them.
const (
	// StaleAnswer takes any lease request for the answer to a recall, even if its holder still has credits.
	StaleAnswer Name = "stale-answer"
	// NoticeIgnored makes an edge ignore recall notices.
	NoticeIgnored Name = "notice-ignored"
	// LeaveForgets forgets the usage of a holder that leaves a ledger.
	LeaveForgets Name = "leave-forgets"
	// EarlyWriteOff writes off the credits of a holder as soon as its session has ended, although its lease still lasts.
	EarlyWriteOff Name = "early-write-off"
)
