package fsm

import (
	"encoding/binary"
	"fmt"
	"slices"
	"unicode/utf8"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy"
)

// Exchange is the command in which one edge reports its totals and requests credits. The fields
// have the same meaning as in ExchangeRequest of tkcoord.v1. There should be at most one
// LeaseRequest per budget; a second one is processed as if it had arrived in the next exchange.
type Exchange struct {
	EdgeID      string
	Incarnation uint64
	Session     escrow.HolderID
	Seq         uint64
	// Generation is the cluster's generation as far as the edge knows, or 0 if it is unknown.
	Generation         uint64
	Leases             []LeaseRequest
	ConcurrencyReports []ConcurrencyReport
}

// A LeaseRequest reports an edge's totals for one budget, and requests more credits of that budget.
type LeaseRequest struct {
	Policy, Key string
	// Window is the start of the window to which the totals refer, or 0 if the edge has no window
	// yet. It is in Unix ms on the cluster clock or, for a policy that a region has inherited, on
	// the root's clock.
	Window clock.Millis
	// Used and Returned are the total credits that the edge has spent and returned in that window.
	Used, Returned escrow.Credits
	// Want is the grant that the edge would like, and Need is the part of it that is exempt from the
	// caps of escrow.Ledger.Target. Both are totals for the window, in credits, and so include what
	// the edge was already granted.
	Need, Want escrow.Credits
	// Expect is how many credits the edge expects to need in the whole window, or 0 if it gives no
	// estimate.
	Expect escrow.Credits
	// TypicalCost is the cost of a typical request for the key, in credits. 0 means 1.
	TypicalCost escrow.Credits
	// Leave is true if the edge will not request this budget again in its session. If the edge has no
	// unspent credits, the ledger then drops its account.
	Leave bool
	// Unrecoverable is the value for escrow.Claim.Unrecoverable, in that window. Only regions set it.
	Unrecoverable escrow.Credits
	// Assumed is the part of Used that a region has written off, or whose leases have expired there. Only regions set it.
	Assumed escrow.Credits
	// AcceptsHome is true if the holder has a Need only because its requests cannot wait for the root.
	AcceptsHome bool
}

func (*Exchange) kind() Kind { return KindExchange }

// Validate reports the first field that is out of range. It does not validate the elements of
// Leases and ConcurrencyReports. The caller validates each of them separately, so that one invalid
// element does not fail the others.
func (x *Exchange) Validate() error {
	switch {
	case x.EdgeID == "" || len(x.EdgeID) > MaxEdgeIDLen:
		return fieldError("edge_id", x.EdgeID, "1 to %d bytes", MaxEdgeIDLen)
	case !isPrintable(x.EdgeID):
		return fieldError("edge_id", x.EdgeID, "UTF-8 without control characters")
	case x.Incarnation == 0:
		return fieldError("incarnation", x.Incarnation, "a random number other than 0")
	case x.Seq == 0:
		return fieldError("seq", x.Seq, "a count that starts at 1")
	case len(x.Leases) > MaxLeaseRequests:
		return fieldError("lease_requests", fmt.Sprintf("%d of them", len(x.Leases)), "at most %d", MaxLeaseRequests)
	case len(x.ConcurrencyReports) > MaxConcurrencyReports:
		return fieldError("concurrency_reports", fmt.Sprintf("%d of them", len(x.ConcurrencyReports)), "at most %d", MaxConcurrencyReports)
	}
	return nil
}

// Validate reports the first field that is out of range.
func (a *LeaseRequest) Validate() error {
	switch {
	case a.Policy == "" || len(a.Policy) > policy.MaxNameLen:
		return fieldError("policy", abbreviate(a.Policy), "the name of a policy, 1 to %d bytes", policy.MaxNameLen)
	case len(a.Key) > MaxKeyLen: // the ThrottleKit contract allows an empty key
		return fieldError("key", abbreviate(a.Key), "at most %d bytes", MaxKeyLen)
	case !utf8.ValidString(a.Key):
		return fieldError("key", a.Key, "valid UTF-8")
	case a.Window < 0 || a.Window > clock.MaxInstant:
		return fieldError("window_start_ms", a.Window, "0 or the start of a window, at most %d", clock.MaxInstant)
	case creditsOutOfRange(a.Used):
		return fieldError("used", a.Used, "0 to %d", escrow.MaxCredits)
	case creditsOutOfRange(a.Returned):
		return fieldError("returned", a.Returned, "0 to %d", escrow.MaxCredits)
	case creditsOutOfRange(a.Want):
		return fieldError("want", a.Want, "0 to %d", escrow.MaxCredits)
	case a.Need < 0 || a.Need > a.Want:
		return fieldError("need", a.Need, "0 to want (%d)", a.Want)
	case creditsOutOfRange(a.Expect):
		return fieldError("expected_demand", a.Expect, "0 to %d", escrow.MaxCredits)
	case creditsOutOfRange(a.TypicalCost):
		return fieldError("typical_cost", a.TypicalCost, "0 to %d", escrow.MaxCredits)
	case creditsOutOfRange(a.Unrecoverable):
		return fieldError("unrecoverable", a.Unrecoverable, "0 to %d", escrow.MaxCredits)
	case a.Assumed < 0 || a.Assumed > a.Used:
		return fieldError("assumed", a.Assumed, "0 to used (%d)", a.Used)
	case a.Leave && a.Want > 0:
		return fieldError("want", a.Want, "0 if leave is set")
	case a.Window == 0 && (a.Used != 0 || a.Returned != 0):
		return fieldError("window_start_ms", a.Window, "the window that used (%d) and returned (%d) are about", a.Used, a.Returned)
	}
	return nil
}

func creditsOutOfRange(c escrow.Credits) bool { return c < 0 || c > escrow.MaxCredits }

var exchangeCommand = commandSpec{
	kind: KindExchange, usesCallerRoom: true,
	read: func(r *reader) Command { return r.decodeExchange() },
	skip: func(r *reader) {
		var a leaseRequestView
		for n := r.exchangeHead().leases; n > 0 && r.err == nil; n-- {
			r.leaseRequest(&a)
		}
		r.concurrencyReports(tagExchangeReports)
	},
	run:    runExchange,
	expect: func(m *Machine, r *reader) bool { return m.ledgers.expectExchange(r) },
}

// runExchange executes the lease requests of an Exchange, and then its concurrency reports.
func runExchange(m *Machine, r *reader, res *Result) error {
	x := r.exchangeHead()
	if err := m.ledgers.runLeaseRequests(&x, r, res); err != nil {
		return err
	}
	if reports := r.concurrencyReports(tagExchangeReports); len(reports) > 0 && r.err == nil && res.Err == nil {
		m.concurrency.applyReports(&x, reports, res)
	}
	return r.err
}

// tagExchangeReports is the optional field of an Exchange that has its ConcurrencyReports.
const tagExchangeReports fieldTag = 1

// These are the optional fields of a LeaseRequest.
const (
	tagLeaseLeave fieldTag = iota + 1
	tagLeaseUnrecoverable
	tagLeaseAcceptsHome
	tagLeaseAssumed
)

func (x *Exchange) append(b []byte) []byte {
	// Estimate the size. Growing the buffer step by step would produce three times as much garbage.
	size := 64 + len(x.EdgeID)
	for i := range x.Leases {
		size += 22 + len(x.Leases[i].Policy) + len(x.Leases[i].Key)
	}
	b = slices.Grow(b, size)
	b = appendString(b, x.EdgeID)
	b = binary.LittleEndian.AppendUint64(b, x.Incarnation)
	b = binary.AppendUvarint(b, uint64(x.Session))
	b = binary.AppendUvarint(b, x.Seq)
	b = binary.AppendUvarint(b, x.Generation)
	b = binary.AppendUvarint(b, uint64(len(x.Leases)))
	for i := range x.Leases {
		b = appendLeaseRequest(b, &x.Leases[i])
	}
	return appendConcurrencyReports(b, tagExchangeReports, x.ConcurrencyReports)
}

func appendLeaseRequest(b []byte, a *LeaseRequest) []byte {
	b = appendString(b, a.Policy)
	b = appendString(b, a.Key)
	b = binary.AppendUvarint(b, uint64(a.Window))
	b = binary.AppendUvarint(b, uint64(a.Used))
	b = binary.AppendUvarint(b, uint64(a.Returned))
	b = binary.AppendUvarint(b, uint64(a.Need))
	b = binary.AppendUvarint(b, uint64(a.Want))
	b = binary.AppendUvarint(b, uint64(a.Expect))
	b = binary.AppendUvarint(b, uint64(a.TypicalCost))
	b = appendFlagField(b, tagLeaseLeave, a.Leave)
	b = appendNumberField(b, tagLeaseUnrecoverable, a.Unrecoverable)
	return appendEndOfFields(appendNumberField(appendFlagField(b, tagLeaseAcceptsHome, a.AcceptsHome), tagLeaseAssumed, a.Assumed))
}

// An exchangeView is the decoded header of an Exchange. edgeID points into the entry, and leases is
// the number of encoded lease requests that follow the header.
type exchangeView struct {
	edgeID      []byte
	incarnation uint64
	session     escrow.HolderID
	seq         uint64
	generation  uint64
	leases      int
}

func (r *reader) exchangeHead() exchangeView {
	return exchangeView{
		edgeID: r.bytes(MaxEdgeIDLen), incarnation: r.u64(), session: escrow.HolderID(r.uvarint()),
		seq: r.uvarint(), generation: r.uvarint(), leases: int(r.count(MaxLeaseRequests)),
	}
}

// A leaseRequestView is a decoded LeaseRequest whose policy and key point into the entry.
type leaseRequestView struct {
	policy, key            []byte
	window                 clock.Millis
	used, returned         escrow.Credits
	need, want             escrow.Credits
	expect                 escrow.Credits
	typicalCost            escrow.Credits
	unrecoverable, assumed escrow.Credits
	leaves, acceptsHome    bool
}

// leaseRequest decodes a LeaseRequest into a. Lease requests make up most of the log, so the common
// case has a fast path.
func (r *reader) leaseRequest(a *leaseRequestView) {
	if n := a.readFast(r.buf); n > 0 {
		r.buf = r.buf[n:]
		return
	}
	r.leaseRequestSlow(a)
}

func (r *reader) leaseRequestSlow(a *leaseRequestView) {
	a.policy, a.key, a.window = r.bytes(policy.MaxNameLen), r.bytes(MaxKeyLen), r.millis()
	a.used, a.returned, a.need, a.want, a.expect = r.credits(), r.credits(), r.credits(), r.credits(), r.credits()
	a.typicalCost = r.credits()
	a.leaves = r.hasField(tagLeaseLeave)
	a.unrecoverable = escrow.Credits(r.numberField(tagLeaseUnrecoverable, uint64(escrow.MaxCredits)))
	a.acceptsHome = r.hasField(tagLeaseAcceptsHome)
	a.assumed = escrow.Credits(r.numberField(tagLeaseAssumed, uint64(escrow.MaxCredits)))
	r.endOfFields()
}

// readFast decodes a valid LeaseRequest whose policy and key are each shorter than 128 bytes and that has
// no optional field, and returns its encoded length. For any other input it returns 0.
func (a *leaseRequestView) readFast(b []byte) int {
	if len(b) == 0 || b[0] > min(policy.MaxNameLen, 0x7f) {
		return 0
	}
	// key is the offset of the key's length byte, and numbers is the offset of the seven numbers.
	key := 1 + int(b[0])
	if key >= len(b) || b[key] > min(MaxKeyLen, 0x7f) {
		return 0
	}
	numbers := key + 1 + int(b[key])
	var n [7]uint64
	// The first number is a time, and the next six are credits, so the upper bound in the variable
	// limit changes after the first number.
	at, limit := numbers, uint64(clock.MaxInstant)
	for i := range n {
		if at >= len(b) {
			return 0
		}
		v, size := uint64(b[at]), 1
		if v >= 0x80 {
			v, size = binary.Uvarint(b[at:])
			if size <= 0 || v > limit {
				return 0
			}
		}
		n[i], at, limit = v, at+size, uint64(escrow.MaxCredits)
	}
	if at >= len(b) || b[at] != 0 { // The optional fields do not end here.
		return 0
	}
	a.policy, a.key, a.window = b[1:key], b[key+1:numbers], clock.Millis(n[0])
	a.used, a.returned = escrow.Credits(n[1]), escrow.Credits(n[2])
	a.need, a.want, a.expect = escrow.Credits(n[3]), escrow.Credits(n[4]), escrow.Credits(n[5])
	a.typicalCost, a.unrecoverable, a.assumed = escrow.Credits(n[6]), 0, 0
	a.leaves, a.acceptsHome = false, false
	return at + 1
}

// decodeExchange decodes an Exchange. The result does not point into the entry.
func (r *reader) decodeExchange() *Exchange {
	x := &Exchange{
		EdgeID: r.string(MaxEdgeIDLen), Incarnation: r.u64(),
		Session: escrow.HolderID(r.uvarint()), Seq: r.uvarint(), Generation: r.uvarint(),
	}
	for n := int(r.count(MaxLeaseRequests)); n > 0 && r.err == nil; n-- {
		var a leaseRequestView
		r.leaseRequestSlow(&a)
		x.Leases = append(x.Leases, LeaseRequest{
			Policy: string(a.policy), Key: string(a.key), Window: a.window, Used: a.used, Returned: a.returned,
			Need: a.need, Want: a.want, Expect: a.expect, TypicalCost: a.typicalCost, Leave: a.leaves,
			Unrecoverable: a.unrecoverable, AcceptsHome: a.acceptsHome, Assumed: a.assumed,
		})
	}
	x.ConcurrencyReports = r.concurrencyReports(tagExchangeReports)
	return x
}
