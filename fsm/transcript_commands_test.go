package fsm

import (
	"strconv"
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy"
)

// The commands of a transcript:
//
//	bootstrap ID [max-lease-ttl MS] [idle MS] [budgets N] [edges N] [holders N] [responses N] [key-records N]
//	step TO
//	recover GENERATION TO [reopen]
//	policies [put NAME RATE [BLOCK] [keys N] [never-leases] [pool NAME]; ] [delete NAME; ] [expect VERSION]
//	edge ID/INCARNATION session S seq N [generation G][: LEASE_REQUEST; LEASE_REQUEST ...]
//	alarm KIND NODE DETAIL     clear KIND NODE     digest
//	broken HOW                 an entry that cannot be applied
//	check POLICY COST: [KEY ...]           - is the empty key
//	stack [any] POLICY/KEY COST [POLICY/KEY COST ...]
//	consume POLICY/KEY COST [POLICY/KEY COST ...]
//	fleet POLICY/KEY WANTS     debit POLICY/KEY TOKENS
//	admit POLICY/KEY NONCE     release LEASE [dropped]     heartbeat [LEASE ...]
//	idempotent ID COMMAND      one of check, reserve, debit and admit; ID is 1 to 9
//
//	RATE is LIMIT per CADENCE, gcra LIMIT per PERIOD burst N, bucket CAPACITY
//	refill PER_SECOND, sliding LIMIT per PERIOD buckets N, log LIMIT per PERIOD or
//	none.
//	BLOCK is strict, leased, federated, meter, fair or reference, or concurrency MIN..MAX or
//	aimd MIN..MAX, which begin at MIN and may be followed by per-key. After fair and reference
//	come any number of weighs TENANT THOUSANDTHS.
//	A policy can be followed by block-for MS, and by window NAME RATE [meter] [window-plan NAME SIZE].
//	LEASE is INDEX.POSITION/NONCE, or any other word as it is.
//	CADENCE is 1000, 1000@250, day, week, month, month+60, month-60 or never.
//	LEASE_REQUEST is POLICY/KEY NEED..WANT [in WINDOW] [used N] [returned N] [expect N] [cost N]
//	[leave] [unrecoverable N].
//
// The other files transcript_*_test.go list further commands.

// parseEntry builds the entry and returns its commands too.
func parseEntry(t testing.TB, term uint64, stamp clock.Millis, lines []string) ([]byte, []Command) {
	t.Helper()
	b := Batch{Term: term}
	var cmds []Command
	for _, line := range lines {
		word, rest, _ := strings.Cut(line, " ")
		p := &words{t: t, line: line, list: strings.Fields(rest)}
		switch word {
		case "broken":
			return brokenEntry(t, stamp, rest), nil
		case "bootstrap":
			cmds = append(cmds, p.bootstrap())
		case "state-bytes":
			cmds = append(cmds, SetBounds{int(p.number())})
		case "step":
			cmds = append(cmds, Step{To: clock.Millis(p.number())})
		case "recover":
			c := Recover{Generation: uint64(p.number()), To: clock.Millis(p.number())}
			c.Reopen = len(p.list) > 0 && p.next() == "reopen"
			cmds = append(cmds, c)
		case "reopen":
			cmds = append(cmds, Reopen{Policies: p.list, All: len(p.list) == 0})
		case "policies":
			cmds = append(cmds, parsePolicies(t, rest))
		case "edge":
			cmds = append(cmds, parseExchange(t, rest))
		case "alarm":
			cmds = append(cmds, Alarm{Kind: p.next(), Node: p.next(), Detail: strings.Join(p.list, " ")})
		case "clear":
			cmds = append(cmds, Alarm{Kind: p.next(), Node: p.next(), Clear: true})
		case "digest":
			cmds = append(cmds, Digest{})
		case "check", "stack", "consume", "fleet", "reserve", "settle", "debit", "admit", "release", "heartbeat",
			"set", "topup", "refund", "reset":
			cmds = append(cmds, p.request(word))
		case "acquire":
			cmds = append(cmds, p.acquire())
		case "revoke":
			cmds = append(cmds, Revoke{Policy: p.next(), Token: uint64(p.number())})
		case "release-ticket":
			cmds = append(cmds, ReleaseTicket{Ticket: p.ticket()})
		case "region":
			cmds = append(cmds, p.changeRegion())
		case "request":
			cmds = append(cmds, parseRegionRequest(t, rest))
		case "reply":
			cmds = append(cmds, parseParentReply(t, rest))
		case "lost":
			cmds = append(cmds, p.parentLost())
		case "mirror":
			version, change, _ := strings.Cut(rest, ":")
			cmds = append(cmds, Mirror{Version: uint64(p.parse(version)), Change: parsePolicies(t, change)})
		case "return":
			cmds = append(cmds, p.giveBack())
		case "idempotent":
			id := IdempotencyKey{byte(p.number())}
			cmds = append(cmds, &Idempotent{Key: id, Command: p.request(p.next())})
		default:
			t.Fatalf("unknown command: %q", line)
		}
		b.Add(cmds[len(cmds)-1])
	}
	return b.Finish(stamp, 1), cmds
}

// words takes the words of a line one by one.
type words struct {
	t    testing.TB
	line string
	list []string
}

func (p *words) next() string {
	if len(p.list) == 0 {
		p.t.Fatalf("%q: a word is missing", p.line)
	}
	w := p.list[0]
	p.list = p.list[1:]
	return w
}

// accept takes the next word if it is w, and reports whether it did.
func (p *words) accept(w string) bool {
	if len(p.list) == 0 || p.list[0] != w {
		return false
	}
	p.next()
	return true
}

// labeled takes a label, which must be the next word, and the number after it.
func (p *words) labeled(label string) int64 {
	if !p.accept(label) {
		p.t.Fatalf("%q: %q is missing", p.line, label)
	}
	return p.number()
}

// optional is like labeled, but returns 0 if the next word is not the label.
func (p *words) optional(label string) int64 {
	if !p.accept(label) {
		return 0
	}
	return p.number()
}

// end fails the test if words are left.
func (p *words) end() {
	if len(p.list) > 0 {
		p.t.Fatalf("%q: unknown word %q", p.line, p.list[0])
	}
}

// clauses splits a line of the form HEAD[: CLAUSE; CLAUSE ...].
func clauses(t testing.TB, line string) (head *words, rest []*words) {
	first, others, _ := strings.Cut(line, ":")
	for clause := range strings.SplitSeq(others, ";") {
		if list := strings.Fields(clause); len(list) > 0 {
			rest = append(rest, &words{t: t, line: line, list: list})
		}
	}
	return &words{t: t, line: line, list: strings.Fields(first)}, rest
}

func (p *words) number() int64 { return p.parse(p.next()) }

func (p *words) parse(w string) int64 {
	n, err := strconv.ParseInt(w, 10, 64)
	if err != nil {
		p.t.Fatalf("%q: %v", p.line, err)
	}
	return n
}

func (p *words) bootstrap() Bootstrap {
	g := Bootstrap{ClusterID: p.next(), Settings: DefaultSettings()}
	for len(p.list) > 0 {
		switch w := p.next(); w {
		case "max-lease-ttl":
			g.Settings.MaxLeaseTTL = clock.Millis(p.number())
		case "idle":
			g.Settings.SessionIdle = clock.Millis(p.number())
		case "state-bytes":
			g.Settings.MaxStateBytes = int(p.number())
		case "holders":
			g.Settings.MaxHolders = int(p.number())
		default:
			p.t.Fatalf("%q: unknown setting %q", p.line, w)
		}
	}
	return g
}

func parsePolicies(t testing.TB, line string) Policies {
	var c Policies
	for part := range strings.SplitSeq(line, ";") {
		p := &words{t: t, line: line, list: strings.Fields(part)}
		switch w := p.next(); w {
		case "put":
			c.Put = append(c.Put, p.policy())
		case "delete":
			c.Delete = append(c.Delete, p.next())
		case "expect":
			c.ExpectVersion = uint64(p.number())
		default:
			t.Fatalf("%q: unknown change %q", line, w)
		}
	}
	return c
}

func (p *words) cadence() (policy.Strategy, escrow.Cadence) {
	w := p.next()
	name, tail := w, ""
	if i := strings.IndexAny(w, "@+-"); i >= 0 {
		name, tail = w[:i], strings.TrimPrefix(w[i:], "@")
	}
	extra, _ := strconv.ParseInt(tail, 10, 64)
	if k, ok := escrow.ParseKind(name); ok {
		return policy.FixedWindow, escrow.Cadence{Kind: k, OffsetMinutes: int32(extra)}
	}
	period, err := strconv.ParseInt(name, 10, 64)
	if err != nil {
		p.t.Fatalf("%q: %v", p.line, err)
	}
	c := escrow.Cadence{Kind: escrow.Fixed, Period: clock.Millis(period), Anchor: clock.Millis(extra)}
	if tail != "" {
		return policy.FixedWindow, c
	}
	return policy.FixedWindow, c
}

func parseExchange(t testing.TB, line string) *Exchange {
	head, rest := clauses(t, line)
	x := head.exchangeHead()
	for _, p := range rest {
		p.addTo(x)
	}
	return x
}

// exchangeHead takes ID/INCARNATION session S seq N [generation G].
func (p *words) exchangeHead() *Exchange {
	id, incarnation, _ := strings.Cut(p.next(), "/")
	return &Exchange{
		EdgeID: id, Incarnation: uint64(p.parse(incarnation)), Session: escrow.HolderID(p.labeled("session")),
		Seq: uint64(p.labeled("seq")), Generation: uint64(p.optional("generation")),
	}
}

// addTo adds a lease request or a concurrency report to x.
func (p *words) addTo(x *Exchange) {
	if p.accept("report") {
		x.ConcurrencyReports = append(x.ConcurrencyReports, p.concurrencyReport())
	} else {
		x.Leases = append(x.Leases, p.ask())
	}
}

func (p *words) ask() LeaseRequest {
	var a LeaseRequest
	a.Policy, a.Key, _ = strings.Cut(p.next(), "/")
	need, want, _ := strings.Cut(p.next(), "..")
	a.Need = escrow.Credits(p.parse(need))
	a.Want = escrow.Credits(p.parse(want))
	for len(p.list) > 0 {
		switch w := p.next(); w {
		case "in":
			a.Window = clock.Millis(p.number())
		case "used":
			a.Used = escrow.Credits(p.number())
		case "returned":
			a.Returned = escrow.Credits(p.number())
		case "expect":
			a.Expect = escrow.Credits(p.number())
		case "cost":
			a.TypicalCost = escrow.Credits(p.number())
		case "leave":
			a.Leave = true
		case "unrecoverable":
			a.Unrecoverable = escrow.Credits(p.number())
		default:
			p.t.Fatalf("%q: unknown word %q", p.line, w)
		}
	}
	return a
}

// brokenEntry returns an entry that no replica may apply.
func brokenEntry(t testing.TB, stamp clock.Millis, how string) []byte {
	t.Helper()
	var b Batch
	b.Add(Digest{})
	switch how {
	case "unknown kind":
		b.buf[0] = 99
	case "command cut short":
		b.Reset()
		b.Add(&Exchange{EdgeID: "e1", Incarnation: 1, Seq: 1})
		b.buf = b.buf[:len(b.buf)-3]
	case "bytes behind":
		b.buf = append(b.buf, 0)
	}
	e := b.Finish(stamp, 1)
	switch how {
	case "flipped bit":
		e[3] ^= 1
	case "too short":
		e = e[:5]
	}
	return e
}
