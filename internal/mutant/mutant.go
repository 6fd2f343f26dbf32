// Package mutant names deliberate bugs that can be enabled in a build, one at a time, to show that
// the fault suite detects them. In a normal build, Active always returns false and the compiler
// removes the code of the mutants.
//
// To enable a mutant, build with the tag mutants and pass its name to the linker:
//
//	go build -tags mutants -ldflags "-X github.com/tkcoord/tkcoord/internal/mutant.active=no-margin"
package mutant

// A Name identifies a mutant.
type Name string

const (
	// ForgetUsed resets a budget that is fully granted, so that it is granted again.
	ForgetUsed Name = "forget-used"
	// GrantTwice grants a repeated exchange twice what it requests.
	GrantTwice Name = "grant-twice"
	// TTLToEnd lets a lease TTL reach the end of its window, with no allowance for rounding.
	TTLToEnd Name = "ttl-to-end"
	// DropSessions loses the sessions when a replica is restored from a snapshot.
	DropSessions Name = "drop-sessions"
	// StampEarly reads the stamp of a log entry before its batch is finished.
	StampEarly Name = "stamp-early"
	// AckEarly responds to an exchange before its log entry is committed.
	AckEarly Name = "ack-early"
	// WallClock makes a new leader continue the cluster clock from its own wall clock.
	WallClock Name = "wall-clock"
	// ReadLate makes an edge start a lease when the response arrives instead of when the request is
	// sent.
	ReadLate Name = "read-late"
	// NoMargin makes an edge spend credits for the whole TTL, with no margin for clock drift.
	NoMargin Name = "no-margin"
	// ReturnEarly makes an edge report credits as returned while it can still spend them.
	ReturnEarly Name = "return-early"
	// NoStretch lets a clock step end windows that have outstanding credits.
	NoStretch Name = "no-stretch"
	// SameHolder makes a restarted edge reuse the incarnation of its previous run.
	SameHolder Name = "same-holder"

	// LocalRead lets any node serve a Peek from its own replica, without a read barrier.
	LocalRead Name = "local-read"
	// CheckTwice forwards a call to the leader again if the first attempt is slow.
	CheckTwice Name = "check-twice"
	// KeyIgnored ignores idempotency keys, so that a retried call counts again.
	KeyIgnored Name = "key-ignored"
	// BatchForgotten ignores the stored responses of an edge's batches, so that a retried item counts
	// again.
	BatchForgotten Name = "batch-forgotten"
	// StrictApart makes strict checks ignore the credits that were granted to edges.
	StrictApart Name = "strict-apart"
	// SlotNotKept acknowledges a heartbeat without renewing its slots.
	SlotNotKept Name = "slot-not-kept"
	// SlotRevived lets a heartbeat revive a slot that has already ended.
	SlotRevived Name = "slot-revived"
	// SlotForgotten loses the slots when a replica is restored from a snapshot.
	SlotForgotten Name = "slot-forgotten"
	// PermitNotKept acknowledges a renewal of permits without renewing them.
	PermitNotKept Name = "permit-not-kept"
	// ExpiryFreesPermits releases the permits of a reservation when it expires, although its holder still renews them.
	ExpiryFreesPermits Name = "expiry-frees-permits"
	// CancellationFreesPermits releases the permits of a reservation that an operator cancels, instead of revoking them.
	CancellationFreesPermits Name = "cancellation-frees-permits"
	// DebitForgotten loses the counts of meters when a replica is restored from a snapshot.
	DebitForgotten Name = "debit-forgotten"
	// PoolDropped discards the debits of a shared token budget when one of its policies is deleted.
	PoolDropped Name = "pool-dropped"

	// ResetClears makes a reset replace the key's ledger with an empty one.
	ResetClears Name = "reset-clears"
	// ForgiveTwice lets a repeated reset or refund give back the same usage again.
	ForgiveTwice Name = "forgive-twice"
	// RefundUncapped lets a refund give back more than the key has used.
	RefundUncapped Name = "refund-uncapped"
	// ResetNoRecall resets a key without recalling its leases first.
	ResetNoRecall Name = "reset-no-recall"
	// BlockNoRecall blocks a key or lowers its limit without recalling its leases.
	BlockNoRecall Name = "block-no-recall"
	// LeaseIgnoresLimit leases the policy's limit to a key that has its own.
	LeaseIgnoresLimit Name = "lease-ignores-limit"
	// LeaseIgnoresBlock grants and renews the leases of a blocked key.
	LeaseIgnoresBlock Name = "lease-ignores-block"
	// KeysForgotten loses the key records when a replica is restored from a snapshot.
	KeysForgotten Name = "keys-forgotten"
	// KeysUnrecovered loses the key records in a recovery.
	KeysUnrecovered Name = "keys-unrecovered"

	// LeasedIsUsed denies a request with the reason LIMIT if only leased credits are left.
	LeasedIsUsed Name = "leased-is-used"
	// NoRecall denies a request with the reason LEASED_ELSEWHERE without recalling the leased credits.
	NoRecall Name = "no-recall"
	// NoNotice lets a request wait for a recall of which the holders get no notice.
	NoNotice Name = "no-notice"
	// GrantInRecall grants leases while credits are being recalled.
	GrantInRecall Name = "grant-in-recall"
	// DenialKept makes an edge repeat a denial until its retry time, and not for at most a second.
	DenialKept Name = "denial-kept"
	// DenialAnyCost makes an edge repeat a denial for requests with a lower cost too.
	DenialAnyCost Name = "denial-any-cost"

	// SharesApart computes the shares of a concurrency limit without regard to slots and permits.
	SharesApart Name = "shares-apart"
	// InflightIgnored ignores an edge's in-flight count, so that capacity that the edge uses beyond its
	// share is granted to others.
	InflightIgnored Name = "inflight-ignored"
	// NoFence lets an edge that gets no responses keep using its share of a concurrency limit.
	NoFence Name = "no-fence"

	// TenantEvicted evicts a tenant together with its usage to make space for other tenants.
	TenantEvicted Name = "tenant-evicted"
	// TenantUnexpected holds nothing back for the tenants that were active in the previous window.
	TenantUnexpected Name = "tenant-unexpected"
	// TenantSwept deletes a tenant when its window ends, although the tenant is still expected to
	// return.
	TenantSwept Name = "tenant-swept"
	// ReturnTwice counts the credits that an edge returns to a tenant's share twice.
	ReturnTwice Name = "return-twice"

	// OwnSweep makes a region delete an escrow when its own clock, not the root's, has passed the
	// end of the window.
	OwnSweep Name = "own-sweep"
	// SampleLate makes a region take its clock sample when the parent's response arrives instead of
	// when the request is sent.
	SampleLate Name = "sample-late"
	// FallbackAlways makes a region use its fallbacks although it reaches its parent.
	FallbackAlways Name = "fallback-always"
	// FallbackUncounted makes a fallback count nothing of what it admits.
	FallbackUncounted Name = "fallback-uncounted"
	// FallbackUnused keeps a region that is cut off from using its fallbacks.
	FallbackUnused Name = "fallback-unused"

	// VoteForgotten lets a node that has lost its log rejoin under its old Raft identity.
	VoteForgotten Name = "vote-forgotten"
	// DuplicateJoins adds a node although a running member has the same name.
	DuplicateJoins Name = "duplicate-joins"
	// InitiatorTime starts the cluster clock from the wall clock of the bootstrap's initiator alone.
	InitiatorTime Name = "initiator-time"
	// NoSync makes the default log store acknowledge entries before they are synced to disk, and ignore
	// the watermark that would reveal their loss.
	NoSync Name = "nosync"
	// HoldAged starts the recovery hold at the time of the backup, so that it does not cover leases
	// granted later.
	HoldAged Name = "hold-aged"

	// RecordUnchecked makes the log store skip the checksums of entries.
	RecordUnchecked Name = "record-unchecked"
	// WatermarkIgnored makes the log store accept a log that ends below its watermark.
	WatermarkIgnored Name = "watermark-ignored"
)
