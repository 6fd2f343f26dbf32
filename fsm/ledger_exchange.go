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

// Exchange settles the budgets of one edge. The fields mean the same as in
// ExchangeRequest of tkcoord.v1. Each budget should have only one ask; a second
// one is settled as if it came in an exchange right after.
type Exchange struct {
	EdgeID             string
	Incarnation        uint64
	Session            escrow.HolderID
	Seq                uint64
	Generation         uint64 // of the cluster as the edge knows it, 0 if it does not
	Leases             []LeaseRequest
	ConcurrencyReports []ConcurrencyReport
}

// LeaseRequest reports the totals of one budget, and asks for more credits of it.
type LeaseRequest struct {
	Policy, Key    string
	Window         clock.Millis // start of the window the totals are about; 0 for none
	Used, Returned escrow.Credits
	Need, Want     escrow.Credits
	Expect         escrow.Credits // that the edge expects to need in the whole window; 0 if it does not say
}

func (x *Exchange) kind() Kind {
	if len(x.ConcurrencyReports) > 0 {
		return KindConcurrencyReports
	}
	return KindExchange
}

// Validate reports the first field of the header that is out of range. It does
// not check Asks and Uses: call Validate for each, so that one that is wrong does
// not prevent the others.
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
		return fieldError("asks", fmt.Sprintf("%d of them", len(x.Leases)), "at most %d", MaxLeaseRequests)
	case len(x.ConcurrencyReports) > MaxConcurrencyReports:
		return fieldError("uses", fmt.Sprintf("%d of them", len(x.ConcurrencyReports)), "at most %d", MaxConcurrencyReports)
	}
	return nil
}

// Validate reports the first field that is out of range.
func (a *LeaseRequest) Validate() error {
	switch {
	case a.Policy == "" || len(a.Policy) > policy.MaxNameLen:
		return fieldError("policy", abbreviate(a.Policy), "the name of a policy, 1 to %d bytes", policy.MaxNameLen)
	case len(a.Key) > MaxKeyLen: // the empty one is an ordinary key in the contract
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
		return fieldError("expect", a.Expect, "0 to %d", escrow.MaxCredits)
	case a.Window == 0 && (a.Used != 0 || a.Returned != 0):
		return fieldError("window_start_ms", a.Window, "the window that used (%d) and returned (%d) are about", a.Used, a.Returned)
	}
	return nil
}

func creditsOutOfRange(c escrow.Credits) bool { return c < 0 || c > escrow.MaxCredits }

var exchangeCommand = commandSpec{
	kind: KindExchange,
	read: func(r *reader) Command { return r.decodeExchange() },
	skip: func(r *reader) {
		var a leaseRequestView
		for n := r.exchangeHead().leases; n > 0 && r.err == nil; n-- {
			r.leaseRequest(&a)
		}
	},
	run:    func(m *Machine, r *reader, res *Result) error { return m.ledgers.runExchange(r, res) },
	expect: func(m *Machine, r *reader) bool { return m.ledgers.expectExchange(r) },
}

func (x *Exchange) append(b []byte) []byte {
	size := 64 + len(x.EdgeID) // about; to grow step by step would leave three times as much garbage
	for i := range x.Leases {
		size += 20 + len(x.Leases[i].Policy) + len(x.Leases[i].Key)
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
	if len(x.ConcurrencyReports) > 0 {
		b = appendConcurrencyReports(b, x.ConcurrencyReports)
	}
	return b
}

func appendLeaseRequest(b []byte, a *LeaseRequest) []byte {
	b = appendString(b, a.Policy)
	b = appendString(b, a.Key)
	b = binary.AppendUvarint(b, uint64(a.Window))
	b = binary.AppendUvarint(b, uint64(a.Used))
	b = binary.AppendUvarint(b, uint64(a.Returned))
	b = binary.AppendUvarint(b, uint64(a.Need))
	b = binary.AppendUvarint(b, uint64(a.Want))
	return binary.AppendUvarint(b, uint64(a.Expect))
}

// An exchangeView is an Exchange whose strings lie in the entry. Its asks follow.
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

// An leaseRequestView is an Ask whose strings lie in the entry.
type leaseRequestView struct {
	policy, key    []byte
	window         clock.Millis
	used, returned escrow.Credits
	need, want     escrow.Credits
	expect         escrow.Credits
}

// leaseRequest reads an ask. Most of the log consists of them, so it reads the usual ones in one pass.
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
}

// readFast reads a valid ask whose policy and key are shorter than 128 bytes, and returns its length in
// bytes. For anything else it returns 0.
func (a *leaseRequestView) readFast(b []byte) int {
	if len(b) == 0 || b[0] > min(policy.MaxNameLen, 0x7f) {
		return 0
	}
	key := 1 + int(b[0])
	if key >= len(b) || b[key] > min(MaxKeyLen, 0x7f) {
		return 0
	}
	numbers := key + 1 + int(b[key])
	var n [6]uint64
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
	a.policy, a.key, a.window = b[1:key], b[key+1:numbers], clock.Millis(n[0])
	a.used, a.returned = escrow.Credits(n[1]), escrow.Credits(n[2])
	a.need, a.want, a.expect = escrow.Credits(n[3]), escrow.Credits(n[4]), escrow.Credits(n[5])
	return at
}

// decodeExchange reads an exchange with its asks.
func (r *reader) decodeExchange() *Exchange {
	x := &Exchange{
		EdgeID: r.string(MaxEdgeIDLen), Incarnation: r.u64(),
		Session: escrow.HolderID(r.uvarint()), Seq: r.uvarint(), Generation: r.uvarint(),
	}
	for n := int(r.count(MaxLeaseRequests)); n > 0 && r.err == nil; n-- {
		x.Leases = append(x.Leases, LeaseRequest{
			Policy: r.string(policy.MaxNameLen), Key: r.string(MaxKeyLen), Window: r.millis(),
			Used: r.credits(), Returned: r.credits(), Need: r.credits(), Want: r.credits(), Expect: r.credits(),
		})
	}
	return x
}
