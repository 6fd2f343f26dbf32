package shares

// A Rule names a safety rule that can be disabled. The model checker must find a violation without
// the rule, and none in the same world with it.
type Rule string

const (
	Intact Rule = ""

	// PushExtends lets a push extend its holder's share when it arrives.
	PushExtends Rule = "push-extends"
	// Torn makes a holder read its requests in flight before its generation.
	Torn Rule = "torn-report"
	// AnyOrder makes the owner accept a report although it has served a newer one.
	AnyOrder Rule = "any-order"
	// QuietBirth gives a new holder a generation only when its share changes.
	QuietBirth Rule = "quiet-birth"
	// AnyAcknowledged takes the acknowledgement of any generation for that of the newest.
	AnyAcknowledged Rule = "any-acknowledged"
	// SlotsApart grants slots without counting the shares against the same limit.
	SlotsApart Rule = "slots-apart"
	// ShareOnly counts only a holder's share, and not its requests in flight beyond that share.
	ShareOnly Rule = "share-only"
	// ShareAndUse counts a holder's share or its requests in flight, but not the shares that it may still apply.
	ShareAndUse Rule = "share-and-use"
	// LookFirst makes a holder read its share and count a request in two operations.
	LookFirst Rule = "look-first"
	// ReadLate makes a holder read its deadline after it has counted a request.
	ReadLate Rule = "read-late"
	// FromResponse makes a holder count the TTL from the arrival of the response.
	FromResponse Rule = "from-answer"
	// GoesOn lets requests continue after their holder's deadline.
	GoesOn Rule = "goes-on"
	// CancelLate leaves the time to abort requests out of the TTL.
	CancelLate Rule = "cancel-late"
	// FenceTakes removes a holder's share when its deadline passes, although a response would not restore it.
	FenceTakes Rule = "fence-takes"
	// EndShortened lets a shorter TTL expire shares before the time that their holders were promised.
	EndShortened Rule = "end-shortened"
	// OldShare lets an edge that becomes a new holder keep its share.
	OldShare Rule = "old-share"
	// AnyName makes a new holder accept messages that are addressed to the former holder.
	AnyName Rule = "any-name"
	// OldDeadline lets a new holder keep the former holder's deadline.
	OldDeadline Rule = "old-deadline"
	// OpensAtOnce makes a recovered owner grant shares before the earlier holders have stopped.
	OpensAtOnce Rule = "opens-at-once"
	// SameNumbers makes a recovered owner reuse the numbers of earlier holders and changes.
	SameNumbers Rule = "same-numbers"
	// Forgotten makes a policy that is deleted and recreated forget its holders and their shares.
	Forgotten Rule = "forgotten"
	// ResponseAfterLeave makes a holder that has left accept responses to its earlier reports.
	ResponseAfterLeave Rule = "answer-after-leave"
	// LowerIfAsked lowers shares only if a holder's demand is unmet, and not because the limit has fallen.
	LowerIfAsked Rule = "lower-if-asked"
	// NoStretch does not extend shares by the length of a step of the owner's clock.
	NoStretch Rule = "no-stretch"
)

// Rules that only regions need.
const (
	// ReportsUses makes a region report what its edges use, and not what they may come to use.
	ReportsUses Rule = "reports-uses"
	// ReportsShares makes a region report only the current shares of its edges.
	ReportsShares Rule = "reports-shares"
	// BeforeLog makes a region acknowledge a share before its log has it.
	BeforeLog Rule = "before-log"
	// LongerTTL lets an edge's share outlast that of its region.
	LongerTTL Rule = "longer-ttl"
	// LongerSlot lets a slot outlast the share of its region.
	LongerSlot Rule = "longer-slot"
)
