// Package mutant names mistakes that a build can be given on purpose, one at a
// time, to show that the fault suite finds them. In an ordinary build Active is
// constant false, and what depends on it is not part of the program.
//
// A build with the tag bugs has the mistake that the linker sets:
//
//	go build -tags mutants -ldflags "-X github.com/tkcoord/tkcoord/internal/mutant.active=no-margin"
package mutant

// A Name is a mistake.
type Name string

const (
	ForgetUsed   Name = "forget-used"   // a budget that is granted in full is forgotten, and granted again
	GrantTwice   Name = "grant-twice"   // a repeated exchange is granted twice what it asks for
	TTLToEnd     Name = "ttl-to-end"    // a ttl reaches the end of its window, less nothing for rounding
	DropSessions Name = "drop-sessions" // a restored replica has lost the sessions
	StampEarly   Name = "stamp-early"   // the stamp is read before the batch is sealed
	AckEarly     Name = "ack-early"     // an exchange is answered before its entry is committed
	WallClock    Name = "wall-clock"    // a new leader continues from its wall clock
	ReadLate     Name = "read-late"     // an edge reads its clock after the reply instead of before sending
	NoMargin     Name = "no-margin"     // an edge spends for the whole ttl by its own clock
	ReturnEarly  Name = "return-early"  // an edge reports credits as returned before it takes them away
	NoStretch    Name = "no-stretch"    // a step of the clock ends windows with credits out
	SameHolder   Name = "same-holder"   // an edge that starts again is the holder that it was

	LocalRead      Name = "local-read"      // a peek is answered by any node from what it has applied
	CheckTwice     Name = "check-twice"     // a call that was passed on and takes long is passed on again
	KeyIgnored     Name = "key-ignored"     // a call that is repeated under its idempotency key counts again
	StrictApart    Name = "strict-apart"    // strict checks do not see what edges have been granted
	SlotNotKept    Name = "slot-not-kept"   // a heartbeat is answered and keeps no slot
	SlotRevived    Name = "slot-revived"    // a heartbeat brings a slot back that had ended
	SlotForgotten  Name = "slot-forgotten"  // a restored replica has lost the slots
	PermitNotKept  Name = "permit-not-kept" // a renewal of permits is answered and keeps none
	DebitForgotten Name = "debit-forgotten" // a restored replica has lost what meters counted
	PoolDropped    Name = "pool-dropped"    // a policy that is deleted takes along what was debited of a shared budget
	LentFree       Name = "lent-free"       // tokens that edges are lent do not count for others

	SharesApart Name = "shares-apart" // shares of a concurrency limit do not see slots and permits
	UseUnseen   Name = "use-unseen"   // what an edge has in flight beyond its share is given to others
	NoFence     Name = "no-fence"     // an edge that hears nothing goes on with its share

	TenantEvicted    Name = "tenant-evicted"    // a tenant is forgotten with what it used, to make room for others
	TenantUnexpected Name = "tenant-unexpected" // who was there in the window before is not expected
	TenantSwept      Name = "tenant-swept"      // a tenant is forgotten when its window ends, and not when it is no longer expected
	ReturnTwice      Name = "return-twice"      // what an edge returns of a tenant's share comes back twice

	OwnSweep    Name = "own-sweep"    // a region forgets an escrow when its own clock has passed the window
	AnchorLate  Name = "anchor-late"  // a region reads its clock when the parent's answer comes
	ReserveFree Name = "reserve-free" // the root grants what regions own as their reserves

	VoteForgotten Name = "vote-forgotten" // a node that has lost its log comes back as who it was
	TwinJoins     Name = "twin-joins"     // a node is added beside one of the same name that runs
	FounderTime   Name = "founder-time"   // a cluster begins with the time of the node that founds it
	NoSync        Name = "nosync"         // the log store answers before the disk has what it wrote
	SealAged      Name = "seal-aged"      // a recovery waits for leases that are as old as the backup, and not for newer ones

	RecordUnchecked Name = "record-unchecked" // the log store does not verify the checksums of entries
)
