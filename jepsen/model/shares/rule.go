package shares

// A Rule names a safety rule that can be disabled. The model checker must find a violation without
// the rule, and none in the same world with it.
type Rule string

const (
	Intact Rule = ""

	// PushExtends: a push that arrives lets its holder go on.
	PushExtends Rule = "push-extends"
	// Torn: what is in use is read before the generation that is in force.
	Torn Rule = "torn-report"
	// AnyOrder: a report counts that was overtaken by a newer one.
	AnyOrder Rule = "any-order"
	// QuietBirth: a new holder has a generation only once its share changes.
	QuietBirth Rule = "quiet-birth"
	// AnyAcknowledged: the acknowledgement of any generation counts for the newest.
	AnyAcknowledged Rule = "any-acknowledged"
	// SlotsApart: slots are given out beside the shares.
	SlotsApart Rule = "slots-apart"
	// ShareOnly: a holder is taken to hold its share, and nothing else.
	ShareOnly Rule = "share-only"
	// ShareAndUse: it is taken to hold its share or what it uses, and no share that is under way.
	ShareAndUse Rule = "share-and-use"
	// LookFirst: a holder looks at its share, and counts later.
	LookFirst Rule = "look-first"
	// ReadLate: a holder counts, and reads its deadline after that.
	ReadLate Rule = "read-late"
	// FromResponse makes a holder count the TTL from the arrival of the response.
	FromResponse Rule = "from-answer"
	// GoesOn: requests go on after the deadline of their holder.
	GoesOn Rule = "goes-on"
	// CancelLate: requests end in time after they were cancelled, which happens late.
	CancelLate Rule = "cancel-late"
	// FenceTakes: a holder whose deadline passes has no share any more.
	FenceTakes Rule = "fence-takes"
	// EndShortened: a shorter ttl ends holders sooner than they were told.
	EndShortened Rule = "end-shortened"
	// OldShare: a holder that gets another number keeps its share.
	OldShare Rule = "old-share"
	// AnyName: a holder listens to what is told to the one that it was.
	AnyName Rule = "any-name"
	// OldDeadline: a holder uses its share until the deadline of the one that it was.
	OldDeadline Rule = "old-deadline"
	// OpensAtOnce: an owner that was restored gives out all at once.
	OpensAtOnce Rule = "opens-at-once"
	// SameNumbers: it gives the holders of before, and new changes, the same numbers again.
	SameNumbers Rule = "same-numbers"
	// Forgotten: a policy that is deleted and made again has forgotten who holds what.
	Forgotten Rule = "forgotten"
	// ResponseAfterLeave makes a holder that has left accept responses to its earlier reports.
	ResponseAfterLeave Rule = "answer-after-leave"
	// LowerIfAsked: shares are lowered if somebody lacks something, and not because the limit
	// came down.
	LowerIfAsked Rule = "lower-if-asked"
	// NoStretch: a step of the owner's clock ends holders.
	NoStretch Rule = "no-stretch"
)

// Rules that only regions need.
const (
	// ReportsUses: a region reports what its edges use, and not what they may come to use.
	ReportsUses Rule = "reports-uses"
	// ReportsShares: a region reports the shares of its edges.
	ReportsShares Rule = "reports-shares"
	// BeforeLog: a region acknowledges a share before its log has it.
	BeforeLog Rule = "before-log"
	// LongerTTL: an edge may go on when its region may not.
	LongerTTL Rule = "longer-ttl"
	// LongerSlot: a slot lasts longer than what its region holds.
	LongerSlot Rule = "longer-slot"
)
