package fsm

import (
	"fmt"
	"slices"
	"strings"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/concurrency/share"
)

// The commands of a transcript for permits and concurrency shares:
//
//	acquire POLICY/KEY TICKET permits N ttl MS [token T] [wait]
//	release-ticket TICKET
//	revoke POLICY TOKEN
//
// TICKET is a short name, which is both the id of the ticket and the name of its holder. In place
// of a LEASE_REQUEST, an exchange may contain a concurrency report:
//
//	report POLICY/KEY in-flight N want N [applied GENERATION] [leave]

func (p *words) ticket() (id TicketID) {
	copy(id[:], p.next())
	return id
}

func (p *words) acquire() Acquire {
	var c Acquire
	c.Policy, c.Key, _ = strings.Cut(p.next(), "/")
	c.Ticket = p.ticket()
	c.Holder = strings.TrimRight(string(c.Ticket[:]), "\x00")
	c.N = p.labeled("permits")
	c.TTL = clock.Millis(p.labeled("ttl"))
	c.Token = uint64(p.optional("token"))
	c.Wait = p.accept("wait")
	p.end()
	return c
}

func (p *words) concurrencyReport() ConcurrencyReport {
	var u ConcurrencyReport
	u.Policy, u.Key, _ = strings.Cut(p.next(), "/")
	u.InUse = p.labeled("in-flight")
	u.Want = p.labeled("want")
	u.Applied = share.Generation(p.optional("applied"))
	u.Leave = p.accept("leave")
	p.end()
	return u
}

func describePermit(p *Permit) string {
	if p.Token != 0 {
		return fmt.Sprintf("held with token %d, ttl %d", p.Token, p.TTL)
	}
	s := "not acquired"
	if p.Revoked {
		s = "revoked"
	}
	if p.TTL > 0 {
		s = fmt.Sprintf("queued, ttl %d", p.TTL)
	}
	if p.Ahead > 0 {
		s += fmt.Sprintf(", %d ahead", p.Ahead)
	}
	if p.Holder != "" {
		s += ", " + p.Holder + " holds permits"
	}
	return s
}

func describeShareAnswer(a ShareResponse) string {
	switch {
	case a.Err != nil:
		return "refused: " + a.Err.Error()
	case a.Generation == 0:
		return "no share"
	}
	return describeShare(a.Share)
}

func describeShare(x share.Share) string {
	s := fmt.Sprintf("share %d of %d, generation %d, holders %d, others %d", x.Share, x.Limit, x.Generation, x.Holders, x.Others)
	if x.TTL != 0 {
		s += fmt.Sprintf(", ttl %d", x.TTL)
	}
	if x.Recalls {
		s += ", recalling"
	}
	if x.Contended {
		s += ", contended"
	}
	if x.Full {
		s += ", full"
	}
	return s
}

// describeOccupancy prints who uses the concurrency limit that target names as POLICY/KEY.
func describeOccupancy(m *Machine, target string) []string {
	name, key, _ := strings.Cut(target, "/")
	o, err := m.Freeze().OccupancyOf(name, key)
	if err != nil {
		return []string{"refused: " + err.Error()}
	}
	lines := []string{fmt.Sprintf("limit %d, slots %d, expired shares %d", o.Limit, o.Slots, o.Reclaimed)}
	for _, x := range o.Shares {
		lines = append(lines, fmt.Sprintf("%s: share %d, counted as %d, in flight %d, wants %d, expires at %d",
			holderName(x.Name), x.Share, x.MaxInFlight(), x.InUse, x.Want, x.ExpiresAt))
	}
	for _, x := range o.Tickets {
		if x.Token == 0 {
			lines = append(lines, fmt.Sprintf("%s: waits for %d", x.Holder, x.N))
		} else {
			lines = append(lines, fmt.Sprintf("%s: holds %d with token %d", x.Holder, x.N, x.Token))
		}
	}
	for _, x := range slices.Concat(o.Tickets, o.SlotHolders) {
		if x.Revoked {
			lines = append(lines, fmt.Sprintf("token %d is revoked, and expires at %d", x.Token, x.ExpiresAt))
		}
	}
	if x, ok := m.RegionShare(name, key); ok {
		lines = append(lines,
			fmt.Sprintf("report to the parent: in flight %d, want %d, applied %d", x.Report.InUse, x.Report.Want, x.Report.Applied))
	}
	return lines
}
