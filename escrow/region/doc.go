// Package region contains the rules that keep one limit across a tree of clusters. The root
// cluster owns each budget. A region is a cluster with a parent: it holds credits of the root's
// budgets in escrow, and leases them to its own edges and regions.
//
// All types are plain values without I/O, clocks or locks. Package fsm stores them in the
// replicated state and calls their methods while it applies the log. Package federation decides
// when to send a request to the parent and how much to ask for, which affects availability but
// never the limit.
//
// # Invariant
//
// For each key and window, the credits spent in the whole tree do not exceed the root's limit:
//
//	root:    spent at the root + Σ (granted − returned) <= limit
//	region:  spent in the region + leased to its holders <= granted − returned
//
// The root's [escrow.Ledger] keeps the first line, and an [Escrow] keeps the second. In addition, granted
// credits must be spent before their window ends on the root's clock, or they would add to the next window's.
// A region therefore never compares a window with its own clock. It derives bounds on the root's
// clock from the parent's replies; see [ParentState].
//
// # A lost reply
//
// Granted and returned are totals for a window, and only grow. If a reply is lost, the root counts
// credits that the region does not know of, which is safe. The region repeats its request and is
// told the same total, so nothing is granted twice. Returns work in the opposite order: the region
// commits [Escrow.Return] to its own log first and reports the new total afterwards, so the root
// never grants credits that the region could still spend. Because the parent may repeat a total at
// any time during a window, the region keeps an escrow until a timestamp of the root proves that
// the window is over; see [Escrow.Expired].
//
// # An election in the region
//
// The totals are in the region's log, so a new leader knows every credit that its predecessors
// received, leased or returned. It does not know the time: its clock may be behind that of the old
// leader, so the old leader's clock sample would make the root's clock look earlier than it is.
// A clock sample is therefore valid only in the Raft term that took it, and a reply to an earlier
// term's request is refused. Until the first reply of its own term, the new leader spends no granted
// credits, and the root decides its requests; see [ErrNoEscrow]. That one reply renews all escrows,
// because each lease is counted from the root's newest timestamp; see [Escrow.Offer].
//
// # Pending units
//
// A strategy without fixed windows, such as GCRA, has no window that all clusters share. Each lease
// of its units is a term between one owner and one holder, and the owner charges the unspent
// credits when the term expires. A region is such a holder to its parent, and such an owner to its
// own holders. It counts its deadline from its own request, grants no TTL beyond that deadline, and
// reports a credit as used only after a holder has reported it or the holder's term has expired.
//
// # Reading order
//
//	clock.go     bounds on the root's clock: RootClock, ParentState
//	escrow.go    what a region holds of one budget: Grant, Escrow
//	offer.go     what it may spend or lease at one instant: Offer
//	pending.go   escrows of pending units
//
// The transcripts fsm/testdata/region_*.txt show the rules at work, and docs/decisions/regions.md
// gives the reasons for them.
//
// This package is not a stable API.
package region
