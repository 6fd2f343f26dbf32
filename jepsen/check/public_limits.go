package check

import (
	"cmp"
	"encoding/hex"
	"slices"
	"strings"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/jepsen/history"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// local reports whether nodes may decide checks of a policy.
func (x *Case) local(name string) bool {
	p := x.Replayed.Policies[name]
	return p.Leasing.ByNodes
}

// nodeAdmissions sums what nodes admitted from leases, by window.
func (x *Case) nodeAdmissions(p *problems) map[*Window]escrow.Credits {
	of := make(map[history.Budget][]*Window)
	for _, w := range x.Replayed.Windows {
		of[w.Budget] = append(of[w.Budget], w)
	}
	sums := make(map[*Window]escrow.Credits)
	for _, o := range x.ops {
		if o.Kind != history.KindPublic || o.Outcome != history.OK || !o.PublicReply.Local || !o.PublicReply.Decisions[0].Allowed {
			continue
		}
		if refills(x.Replayed.Policies[o.Public.Policy]) {
			continue // See centralLimiter.
		}
		b, end := history.Budget{Policy: o.Public.Policy, Key: o.Public.Keys[0]}, clock.Millis(o.PublicReply.Decisions[0].ResetAt)
		at := place(o)
		at.Budget = b.String()
		var w *Window // the newest that there was by then
		for _, of := range of[b] {
			// A step of the clock moves the end of a window away, never nearer.
			if of.Start < end && end <= of.End && of.Opened <= o.Ended && (w == nil || w.Recoveries < of.Recoveries) {
				w = of
			}
		}
		if w == nil {
			if len(x.Replayed.Bridged)+len(x.Replayed.Missing) == 0 {
				p.add(at, "%s was admitted by a node in a window to %d, which the log does not know", describeCall(o.Public), end)
			}
			continue
		}
		sums[w] += escrow.Credits(o.Public.Amount)
		if w.Ended != history.Never && o.At > w.Ended.Add(placeWithin+x.Wall.MaxSkew()) {
			p.add(at, "%s was sent %v after window [%d, %d) had ended, and admitted in it",
				describeCall(o.Public), o.At.Sub(w.Ended), w.Start, w.End)
		}
	}
	edgeOf := x.edgeOf()
	for w, units := range sums {
		kept := w.takenInGap
		for h, a := range w.Holders {
			// NB: edges record their holders, and nodes keep no record. So one that is
			// known from a snapshot alone, since it began in a gap of the log, is a node's.
			if edge, known := edgeOf[h]; !known || strings.HasPrefix(edge, nodeEdge) {
				kept += a.Granted - a.Returned
			}
		}
		if !w.Partial && units > kept {
			p.add(Problem{Budget: w.WindowID.String(), Index: w.OpenedAt},
				"nodes admitted %d units in window [%d, %d), for which they were granted %d more than they returned",
				units, w.Start, w.End, kept)
		}
	}
	return sums
}

// publicSums sums, for each window of a ledger, the units that responses allowed clients to use,
// and the part of them that nodes allowed from their own leases.
func (x *Case) publicSums(p *problems) (sums map[*Window]escrow.Credits, nodes escrow.Credits) {
	sums = x.nodeAdmissions(p)
	for _, n := range sums {
		nodes += n
	}
	for o, e := range x.public.effectOf {
		if o.Outcome != history.OK || o.IsUndone {
			continue
		}
		for i, w := range e.windows {
			switch {
			case w == nil:
			case o.Public.Method == history.Reserve:
				sums[w] += o.PublicReply.Granted
			case i < len(o.PublicReply.Decisions) && o.PublicReply.Decisions[i].Allowed:
				sums[w] += escrow.Credits(o.Public.Amount)
			}
		}
	}
	return sums, nodes
}

// publicLimits checks the limits against the responses that clients received, not against the
// results in the log.
func publicLimits(x *Case, p *problems) {
	edges := x.admissions()
	sums, nodes := x.publicSums(p)
	windows := make([]*Window, 0, len(sums))
	for w := range sums {
		windows = append(windows, w)
	}
	slices.SortFunc(windows, func(a, b *Window) int {
		return cmp.Or(cmp.Compare(a.Start, b.Start), cmp.Compare(a.Key, b.Key), cmp.Compare(a.Policy, b.Policy))
	})
	full := 0
	for _, w := range windows {
		units, of := sums[w], escrow.Credits(0)
		if s := edges[w.WindowID]; s != nil {
			of = s.units
		}
		if old := w.Continues; old != nil {
			before := sums[old]
			if s := edges[old.WindowID]; s != nil {
				before += s.units
			}
			if before+units+of > max(old.Peak, w.Peak) {
				p.add(Problem{Budget: w.WindowID.String(), Index: w.OpenedAt},
					"%d units were admitted in window [%d, %d) before a recovery, and %d after it from %d on: its limit was never above %d",
					before, old.Start, old.End, units+of, w.Start, max(old.Peak, w.Peak))
			}
		}
		if units+of > w.Peak && x.peakIsKnown(w) {
			p.add(Problem{Budget: w.WindowID.String(), Index: w.OpenedAt},
				"calls were admitted %d units and edges %d in window [%d, %d), its limit was never above %d",
				units, of, w.Start, w.End, w.Peak)
		}
		if units+of == w.Peak {
			full++
		}
	}
	p.noteEvidence(len(sums))
	p.stat("windows", "%d, %d of them spent to the last unit", len(sums), full)
	if nodes > 0 {
		p.stat("units admitted by nodes", "%d", nodes)
	}
	x.spans(p)
}

// An allowedCheck is a check whose response allowed the request.
type allowedCheck struct {
	now   clock.Millis
	index uint64
	units float64
}

// spans checks the strategies without windows, over any span between two stamps.
func (x *Case) spans(p *problems) {
	all := make(map[history.Budget][]allowedCheck)
	for o, e := range x.public.effectOf {
		if o.Outcome != history.OK || o.Public.Method != history.Check && o.Public.Method != history.CheckMany {
			continue
		}
		for i, d := range o.PublicReply.Decisions {
			if d.Allowed {
				b := history.Budget{Policy: o.Public.Policy, Key: o.Public.Keys[i]}
				all[b] = append(all[b], allowedCheck{e.now, e.index, float64(o.Public.Amount)})
			}
		}
	}
	checked := 0
	for b, list := range all {
		rate := x.Replayed.Policies[b.Policy].Rate
		slices.SortFunc(list, func(a, b allowedCheck) int { return cmp.Compare(a.index, b.index) })
		for i := 1; i < len(list); i++ {
			if x.Replayed.clockSetBack(list[i-1].index, list[i].index) { // no span leads over that
				x.span(b, rate, list[:i], p)
				list, i = list[i:], 0
			}
		}
		if x.span(b, rate, list, p) {
			checked++
		}
	}
	p.noteEvidence(checked)
	p.stat("keys without windows", "%d", checked)
}

// span checks what a key was admitted while the clock ran on. It reports false for strategies
// with windows.
func (x *Case) span(b history.Budget, rate strategy.Params, list []allowedCheck, p *problems) bool {
	var over float64
	var at allowedCheck
	switch rate.Name {
	case strategy.GCRA, strategy.TokenBucket:
		over, at = overBucket(list, rate.Burst, rate.Limit/rate.Period)
	case strategy.SlidingWindowLog:
		over, at = overLog(list, rate.Limit, clock.Millis(rate.Period))
	default:
		return false
	}
	if over > 1e-6 {
		p.add(Problem{Index: at.index, Budget: b.String()}, "%g units more were admitted until %d than %+v allows over some span",
			over, at.now, rate)
	}
	return true
}

// overBucket returns by how much the units between any two admittances exceed
// burst + rate·span, and where.
func overBucket(list []allowedCheck, burst, rate float64) (worst float64, at allowedCheck) {
	level := 0.0 // units above what the rate took away, since the worst beginning
	for i, a := range list {
		if i > 0 {
			level = max(0, level-rate*float64(a.now-list[i-1].now))
		}
		level += a.units
		if level-burst > worst {
			worst, at = level-burst, a
		}
	}
	return worst, at
}

// overLog does the same for the units within less than a period.
func overLog(list []allowedCheck, limit float64, period clock.Millis) (worst float64, at allowedCheck) {
	sum, from := 0.0, 0
	for _, a := range list {
		sum += a.units
		for list[from].now <= a.now-period {
			sum -= list[from].units
			from++
		}
		if sum-limit > worst {
			worst, at = sum-limit, a
		}
	}
	return worst, at
}

// publicDebits checks token budgets, both with the oracle and against the responses that clients received.
func publicDebits(x *Case, p *problems) {
	p.take(x.Replayed.oracle.debited)
	type meter struct {
		history.Budget
		end int64
	}
	debitOps := make(map[meter][]*history.Op)
	for _, o := range x.ops {
		if o.Kind == history.KindPublic && o.Public.Method == history.Debit && o.Outcome == history.OK {
			of := x.Replayed.Policies[o.Public.Policy]
			of.Name = o.Public.Policy // also if the log does not know it
			m := meter{countOf(&of, o.Public.Keys[0]), o.PublicReply.Decisions[0].ResetAt}
			debitOps[m] = append(debitOps[m], o)
		}
	}
	// What edges debited from blocks that they leased.
	blocks, peak, leased := make(map[meter]int64), make(map[meter]int64), int64(0)
	for id, s := range x.admissions() {
		if of, w := x.Replayed.Policies[id.Policy], x.Replayed.Windows[id]; of.Overdraft && w != nil && !w.draining {
			m := meter{countOf(&of, id.Key), int64(w.End)}
			blocks[m] += int64(s.units)
			peak[m] = max(peak[m], int64(w.Peak))
			leased += int64(s.units)
		}
	}
	overdrawn := int64(0)
	for m, ops := range debitOps {
		slices.SortStableFunc(ops, func(a, b *history.Op) int { return cmp.Compare(a.PublicReply.Index, b.PublicReply.Index) })
		var served, before, largest int64 // before: by earlier entries
		limit := peak[m]                  // the highest
		for i, o := range ops {
			d := o.PublicReply.Decisions[0]
			if i > 0 && ops[i-1].PublicReply.Index != o.PublicReply.Index {
				before = served
			}
			if most := max(0, d.Limit-before); d.Remaining > most {
				at := place(o)
				at.Budget = m.String()
				p.add(at, "a debit is answered that %d remain, although debits of %d were acknowledged at earlier entries",
					d.Remaining, before)
			}
			if d.Allowed && !o.IsUndone {
				served += o.Public.Amount
				largest = max(largest, o.Public.Amount)
			}
			limit = max(limit, d.Limit)
			if over := served + blocks[m] - limit; over > max(0, largest-1) || d.Allowed && before >= d.Limit {
				at := place(o)
				at.Budget = m.String()
				p.add(at, "%d tokens were debited of %d until %d, and %d by edges from blocks; the largest debit was %d",
					served, d.Limit, m.end, blocks[m], largest)
			} else {
				overdrawn = max(overdrawn, over)
			}
		}
	}
	p.noteEvidence(len(debitOps) + int(leased))
	p.stat("windows of token budgets", "%d", len(debitOps))
	p.stat("debited by edges from blocks", "%d", leased)
	p.stat("overdrawn at most by", "%d", overdrawn)
}

// fenceOf returns the fence of a lease id.
func fenceOf(lease string) (string, bool) {
	fence, nonce, ok := strings.Cut(lease, "-")
	if _, err := hex.DecodeString(nonce); err != nil {
		return "", false
	}
	return fence, ok
}
