package fsm

import (
	"fmt"
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/concurrency/share"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/escrow/region"
)

// The commands of a transcript for regions. The transcript plays the part of package federation: it
// spells out each request to the parent, and each reply that reaches the region's log.
//
// At the parent:
//
//	region add|remove|destroy NAME
//	request NAME/INCARNATION session S seq N[: LEASE_REQUEST; REPORT ...]
//
//	The id of the region's cluster is its NAME.
//
// In a region, whose parent is always the cluster with the id "root":
//
//	reply to INCARNATION session S seq N term T sent-at MS stamp MS version V [removed]
//	      [: GRANT; SHARE ...]
//	mirror VERSION: CHANGES                as for the command policies
//	return POLICY/KEY [recalled | reports]
//	lost contact     lost clock-sample     lost session INCARNATION
//
//	GRANT is grant POLICY/KEY TOTAL in START..END ttl MS left N [obtainable N] [report-within MS].
//	SHARE is share POLICY/KEY N of LIMIT generation G holders N others N ttl MS.

func (p *words) changeRegion() ChangeRegion {
	do, ok := map[string]RegionChange{"add": AddRegion, "remove": RemoveRegion, "destroy": DestroyRegion}[p.next()]
	if !ok {
		p.t.Fatalf("%q: unknown change of a region", p.line)
	}
	return ChangeRegion{Action: do, Name: p.next()}
}

func parseRegionRequest(t testing.TB, line string) *RegionExchange {
	head, rest := clauses(t, line)
	x := &RegionExchange{Exchange: *head.exchangeHead(), OwnGeneration: 1}
	x.ClusterID = x.EdgeID
	for _, p := range rest {
		p.addTo(&x.Exchange)
	}
	return x
}

func (p *words) millis(label string) clock.Millis { return clock.Millis(p.labeled(label)) }

func parseParentReply(t testing.TB, line string) *ParentReply {
	p, rest := clauses(t, line)
	c := &ParentReply{To: escrow.Holder{Owner: "root", Generation: 1}}
	c.To.Incarnation = uint64(p.labeled("to"))
	c.To.Session = escrow.HolderID(p.labeled("session"))
	c.To.Seq = uint64(p.labeled("seq"))
	c.Term = uint64(p.labeled("term"))
	c.SentAt = p.millis("sent-at")
	stamp := p.millis("stamp")
	c.PolicyVersion = uint64(p.labeled("version"))
	c.Root = region.RootClock{ID: "root", RootStamp: stamp, Latest: stamp, PolicyVersion: c.PolicyVersion, Rates: clock.DefaultRates()}
	if p.accept("removed") {
		c.Removed, c.Root.Latest = true, 0
	}
	p.end()
	for _, p := range rest {
		switch w := p.next(); w {
		case "grant":
			c.Grants = append(c.Grants, p.grant())
		case "share":
			c.Shares = append(c.Shares, p.regionShare())
		default:
			t.Fatalf("%q: unknown word %q", line, w)
		}
		p.end()
	}
	return c
}

func (p *words) grant() region.Grant {
	var g region.Grant
	g.Policy, g.Key, _ = strings.Cut(p.next(), "/")
	g.Granted = escrow.Credits(p.number())
	p.next() // in
	start, end, _ := strings.Cut(p.next(), "..")
	g.Window = escrow.Window{Start: clock.Millis(p.parse(start)), End: clock.Millis(p.parse(end))}
	g.TTL = p.millis("ttl")
	g.ParentLeft = escrow.Credits(p.labeled("left"))
	g.Obtainable = g.ParentLeft + g.Granted
	if p.accept("obtainable") {
		g.Obtainable = escrow.Credits(p.number())
	}
	if p.accept("report-within") {
		g.Refill = region.Refill{RefillTime: 1000, ReportWithin: clock.Millis(p.number())}
	}
	return g
}

func (p *words) regionShare() ShareGrant {
	name, key, _ := strings.Cut(p.next(), "/")
	return ShareGrant{Policy: name, Key: key, Share: share.Share{
		Share: p.number(), Limit: p.labeled("of"), Generation: share.Generation(p.labeled("generation")),
		Holders: p.labeled("holders"), Others: p.labeled("others"), TTL: p.millis("ttl"),
	}}
}

func (p *words) parentLost() ParentLost {
	switch {
	case p.accept("contact"):
		return ParentLost{Lost: LostContact}
	case p.accept("clock-sample"):
		return ParentLost{Lost: LostClockSample}
	}
	return ParentLost{Lost: LostSession, Incarnation: uint64(p.labeled("session"))}
}

func (p *words) giveBack() ReturnCredits {
	name, key, _ := strings.Cut(p.next(), "/")
	k := CreditReturn{Policy: name, Key: key}
	if p.accept("recalled") {
		k.Recall = escrow.RecallReturns
	} else if p.accept("reports") {
		k.Recall = escrow.RecallReports
	}
	return ReturnCredits{Returns: []CreditReturn{k}}
}

// holderName returns a printable name for the edge id of an edge or a region.
func holderName(id string) string {
	if name, ok := RegionOf(id); ok {
		return "region " + name
	}
	return id
}

func describeParentStatus(n *ParentStatus) []string {
	s := fmt.Sprintf("stamp %d, version %d", n.Root.RootStamp, n.PolicyVersion)
	if n.Removed {
		s += ", removed"
	}
	return []string{s}
}

func describeDemand(d Demand) string {
	if d.Ask != nil {
		return fmt.Sprintf("demand for the home of %s/%s%s", d.Ask[0].Policy, d.Ask[0].Key, andMore(len(d.Ask)-1))
	}
	s := fmt.Sprintf("demand for %s/%s: ", d.Policy, d.Key)
	if d.Report != nil {
		return s + fmt.Sprintf("want %d", d.Report.Want)
	}
	switch {
	case d.Holder != 0:
		return s + fmt.Sprintf("lacking %d, of which %d are needed", d.Shortfall, d.Need)
	case d.Forwarded:
		return s + fmt.Sprintf("cost %d, not covered", d.Cost)
	}
	return s + fmt.Sprintf("cost %d", d.Cost)
}

// describeRegions prints what a parent knows about its regions.
func describeRegions(m *Machine) (lines []string) {
	v := m.Freeze()
	for _, r := range v.Regions() {
		s := fmt.Sprintf("region %s: last seen %d, requests %d, refused lease requests %d", r.Name, r.LastSeen, r.Exchanges, r.Refused)
		if r.Removed {
			s += ", removed"
		}
		lines = append(lines, s)
	}
	for _, h := range v.RegionHoldings() {
		lines = append(lines, fmt.Sprintf("region %s, policy %s: holds %d, used %d", h.Region, h.Policy, h.Held, h.Used))
	}
	return lines
}

// describeParent prints what a region knows about its parent, and the credits that it holds.
func describeParent(m *Machine) (lines []string) {
	add := func(format string, args ...any) { lines = append(lines, fmt.Sprintf(format, args...)) }
	p, v := m.Parent(), m.Freeze()
	if p.Owner == "" {
		return nil
	}
	add("parent %q: incarnation %d, session %d, seq %d, unreachable %t, removed %t",
		p.Owner, p.Incarnation, p.Session, p.Seq, p.Unreachable, p.Removed)
	add("root clock: stamp %d, at least %d", p.Root.RootStamp, p.Earliest(v.Now()))
	if latest, ok := p.Latest(p.Term, v.Now()); ok {
		add("clock sample of term %d, sent at %d: the root clock is at most %d", p.Term, p.SentAt, latest)
	}
	for e := range v.Escrows {
		note := ""
		if e.Recalled {
			note = ", recalled"
		}
		add("escrow %s/%s %v: granted %d, returned %d, out %d, unspent %d, parent has %d left%s",
			e.Policy, e.Key, e.Window, e.Granted, e.Returned, e.Spent+e.Leased, e.Leased, e.ParentLeft, note)
	}
	return lines
}
