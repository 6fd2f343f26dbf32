package fsm

import (
	"fmt"
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/escrow/fair"
	"github.com/tkcoord/tkcoord/policy"
)

// The commands of a transcript for single keys, which idempotent can wrap, and its queries:
//
//	set POLICY: KEY CHANGE... [; KEY CHANGE... ...]
//	topup POLICY/KEY N [window NAME] [plan NAME]
//	refund POLICY/KEY N [plan NAME] [no-wait]
//	reset POLICY/KEY [plan NAME] [no-wait]
//	key POLICY/KEY [plan NAME] [at NOW]
//	keys POLICY records|all|nearest MAX [prefix P] [from KEY]
//
//	CHANGE is SIZE, plan NAME, expires AT, block, block-for MS, unblock, note WORD, period START END, unset,
//	window NAME [SIZE], under POLICY or event AT.
//	SIZE is unlimited, or [limit N] [burst N] [weight THOUSANDTHS].
//
// A policy can be followed by plan NAME SIZE and pattern PATTERN SIZE, and a part of a stack by plan NAME.

// size parses a SIZE, which may be empty.
func (p *words) size() policy.Size {
	return policy.Size{
		Unlimited: p.accept("unlimited"), Limit: p.optional("limit"), Burst: p.optional("burst"), Weight: fair.Weight(p.optional("weight")),
	}
}

// addSize parses a name and a SIZE, and adds them to sizes.
func (p *words) addSize(sizes *policy.Sizes) {
	sizes.Set(p.next(), p.size())
}

func (p *words) requested() (r policy.Requested) {
	if p.accept("plan") {
		r.Plan = p.next()
	}
	return r
}

// keyCommand parses the words that follow set, topup, refund or reset.
func (p *words) keyCommand(word string) Command {
	if word == "set" {
		head, rest := clauses(p.t, strings.Join(p.list, " "))
		c := &SetKeys{Policy: head.next()}
		for _, clause := range rest {
			c.Changes = append(c.Changes, clause.keyChange())
		}
		return c
	}
	c := &AdjustKey{Kind: map[string]AdjustKind{"topup": TopUp, "reset": Reset, "refund": Refund}[word]}
	c.Policy, c.Key, _ = strings.Cut(p.next(), "/")
	if c.Kind != Reset {
		c.Amount = p.number()
	}
	if p.accept("window") {
		c.Window = p.next()
	}
	c.Requested, c.NoWait = p.requested(), p.accept("no-wait")
	p.end()
	return c
}

func (p *words) keyChange() KeyChange {
	c := KeyChange{Key: p.next()}
	for len(p.list) > 0 {
		if size := p.size(); size != (policy.Size{}) {
			c.Fields, c.Record.Size = c.Fields|FieldLimit, size
			continue
		}
		switch w := p.next(); w {
		case "plan":
			c.Fields, c.Record.Plan = c.Fields|FieldPlan, p.next()
		case "expires":
			if c.Fields == 0 {
				c.Fields = FieldPlanExpiry
			}
			c.Record.SetExpiry(clock.Millis(p.number()))
		case "window":
			c.Fields, c.Record.Windows = c.Fields|FieldWindows, append(c.Record.Windows, WindowException{Window: p.next(), Size: p.size()})
		case "under":
			c.Policy = p.next()
		case "event":
			c.EventTime = clock.Millis(p.number())
		case "block":
			c.Fields, c.Record.BlockedUntil = c.Fields|FieldBlock, Forever
		case "block-for":
			c.Fields, c.BlockFor = c.Fields|FieldBlock, clock.Millis(p.number())
		case "unblock":
			c.Fields |= FieldUnblock
		case "note":
			c.Fields, c.Record.Note = c.Fields|FieldNote, p.next()
		case "period":
			c.Fields, c.Record.PeriodStart, c.Record.PeriodEnd = c.Fields|FieldPeriod, clock.Millis(p.number()), clock.Millis(p.number())
		case "unset":
			c.Fields |= PlanAndExceptions
		default:
			p.t.Fatalf("%q: unknown change %q", p.line, w)
		}
	}
	return c
}

// describeKeyResult prints the response to a SetKeys or an AdjustKey.
func describeKeyResult(r *Result) []string {
	switch {
	case r.KeysChanged != nil:
		lines := []string{fmt.Sprintf("%d records changed", r.KeysChanged.Count)}
		for _, x := range r.KeysChanged.Ignored {
			lines = append(lines, fmt.Sprintf("ignored %+v", x))
		}
		return lines
	case r.Adjusted != nil && r.Adjusted.ToBalance != 0:
		return []string{fmt.Sprintf("the key gets %d, and %d of them in its balance", r.Adjusted.Amount, r.Adjusted.ToBalance)}
	case r.Adjusted != nil:
		return []string{fmt.Sprintf("the key gets %d", r.Adjusted.Amount)}
	}
	return nil
}

// queryKeys executes the query key or keys.
func queryKeys(t testing.TB, m *Machine, line string) (lines []string) {
	p := &words{t: t, line: line, list: strings.Fields(line)}
	if p.next() == "key" {
		name, key, _ := strings.Cut(p.next(), "/")
		s, err := m.Keys().Describe(name, key, p.requested(), clock.Millis(p.optional("at")))
		if err != nil {
			return []string{"refused: " + err.Error()}
		}
		lines = append(lines, describeKey(&s), describeDecision(s.Decision))
		for i := range s.Windows {
			lines = append(lines, "window "+s.Windows[i].Window+": "+describeKey(&s.Windows[i]))
		}
		for _, h := range s.Holders {
			lines = append(lines, fmt.Sprintf("holder %+v", h))
		}
		return lines
	}
	selections := map[string]KeySelection{"records": KeysWithRecords, "all": AllKeys, "nearest": KeysNearestLimit}
	q := KeyQuery{Policy: p.next(), Selection: selections[p.next()], MaxKeys: int(p.number())}
	if p.accept("prefix") {
		q.Prefix = p.next()
	}
	if p.accept("from") {
		q.From = p.next()
	}
	view := m.Freeze()
	defer view.Release()
	page, more, err := view.ListKeys(q)
	if err != nil {
		return []string{"refused: " + err.Error()}
	}
	for i := range page {
		lines = append(lines, describeKey(&page[i]))
	}
	if more {
		lines = append(lines, "and more")
	}
	return lines
}

func describeKey(s *KeyStatus) string {
	source := [...]string{FromPolicy: "policy", FromPattern: "pattern", FromRequest: "request", FromRecord: "record"}[s.Source]
	text := fmt.Sprintf("%q: limit %d from the %s, used %d, remaining %d", s.Key, s.Limit,
		strings.TrimSpace(source+" "+s.Plan+s.Pattern), s.Used, s.Remaining)
	for _, field := range []struct {
		name  string
		value escrow.Credits
	}{
		{"burst", s.Burst},
		{"weight", escrow.Credits(s.Weight)},
		{"assumed", s.Assumed},
		{"leased", s.Leased},
		{"reserved", s.Reserved},
		{"drawn", s.Drawn},
		{"balance", s.Balance},
		{"topped up", s.ToppedUp},
		{"forgiven", s.Forgiven},
		{"plan expires at", escrow.Credits(s.Record.PlanExpiresAt)},
		{"expires at", escrow.Credits(s.Record.ExpiresAt)},
		{"blocked until", escrow.Credits(s.BlockedUntil)},
	} {
		if field.value != 0 {
			text += fmt.Sprintf(", %s %d", field.name, field.value)
		}
	}
	if s.Record.Note != "" {
		text += ", note " + s.Record.Note
	}
	return text
}
