package check

import (
	"cmp"
	"maps"
	"slices"

	"github.com/tkcoord/tkcoord/jepsen/history"
)

// InvoiceVerdict is the name of the verdict that compares the clients' books with an Invoice.
const InvoiceVerdict = "invoice"

// An Invoice is the usage that the root has exported after all clients have ended.
type Invoice struct {
	Lines []InvoiceLine `json:"lines"`
	// Error is not empty if the export has failed, or is incomplete.
	Error string `json:"error,omitempty"`
}

// An InvoiceLine is the usage of one key, summed over all calendar periods of the run.
type InvoiceLine struct {
	Policy string `json:"policy"`
	Key    string `json:"key"`
	// Used is what the key's limit has covered, and Drawn what a balance has paid. Reserved is what open reservations hold, and will be
	// charged when they expire.
	Used     int64 `json:"used"`
	Drawn    int64 `json:"drawn,omitempty"`
	Reserved int64 `json:"reserved,omitempty"`
	// Then names the balance that pays beyond the limit, or is "". Balance is what the key has left there.
	Then    string `json:"then,omitempty"`
	Balance int64  `json:"balance,omitempty"`
}

// An account sums the books of all clients for one key.
type account struct {
	served, purchased int64
	// doubtful is how many more units the cluster may rightly bill, because a client was killed or has abandoned a request.
	doubtful int64
}

// accounts sums the clients' books. It also returns the number of units of the kind history.Recovered.
func (x *Case) accounts() (all map[history.Budget]account, recovered int64) {
	all = make(map[history.Budget]account)
	for _, c := range x.History {
		unresolved := make(map[history.Budget]int64)
		for _, e := range c.Books {
			b := history.Budget{Policy: e.Policy, Key: e.Key}
			a := all[b]
			switch e.Kind {
			case history.Requested:
				unresolved[b] += e.Units
			case history.Served:
				unresolved[b] -= e.Units
				a.served += e.Units
			case history.Unused, history.Undone:
				unresolved[b] -= e.Units
			case history.Recovered:
				recovered += e.Units
			case history.Abandoned:
				unresolved[b] -= e.Units
				a.doubtful += e.Units
			case history.Purchased:
				a.purchased = e.Units
			}
			all[b] = a
		}
		if c.Complete { // Its other unresolved requests were denied or never sent, unless the SDK has failed to undo them.
			continue
		}
		for b, units := range unresolved {
			a := all[b]
			a.doubtful += max(0, units)
			all[b] = a
		}
	}
	return all, recovered
}

// invoice checks that each key is billed exactly the units that clients have served, and that its balance agrees.
func invoice(x *Case, p *problems) {
	accounts, recovered := x.accounts()
	switch {
	case x.Invoice == nil && len(accounts) == 0:
		return
	case x.Invoice == nil || x.Invoice.Error != "":
		p.addShortfall("the usage was not exported: %+v", x.Invoice)
		return
	}
	lines := make(map[history.Budget]InvoiceLine)
	for _, l := range x.Invoice.Lines {
		b := history.Budget{Policy: l.Policy, Key: l.Key}
		lines[b] = l
		if _, ok := accounts[b]; !ok { // No client has used this key, so nothing must be billed.
			accounts[b] = account{}
		}
	}
	var served, drawn, doubtful, excess, exactUnits int64
	for _, b := range slices.SortedFunc(maps.Keys(accounts), func(a, b history.Budget) int { return cmp.Compare(a.String(), b.String()) }) {
		a, l, at := accounts[b], lines[b], Problem{Budget: b.String()}
		billed := l.Used + l.Drawn + l.Reserved
		if billed < a.served || billed > a.served+a.doubtful {
			p.add(at, "%s is billed %d units (%+v), but clients have served %d, and %d more are in doubt",
				b, billed, l, a.served, a.doubtful)
		}
		// Open reservations may hold a part of the balance. A key that has drawn nothing may have been abandoned before its top-up.
		purchased := accounts[history.Budget{Policy: l.Then, Key: l.Key}].purchased
		held, hasBalance := purchased-l.Drawn-l.Balance, l.Then != "" && billed > 0
		if hasBalance && (held < 0 || held > l.Reserved) {
			p.add(at, "%s has the balance %d, but has bought %d units and was billed %d of them", b, l.Balance, purchased, l.Drawn)
		}
		served, drawn, doubtful, excess = served+a.served, drawn+l.Drawn, doubtful+a.doubtful, excess+billed-a.served
		if a.doubtful == 0 {
			exactUnits += a.served
		}
	}
	p.noteEvidence(int(min(exactUnits, recovered)))
	p.stat("units served", "%d, %d of them under keys without doubtful charges", served, exactUnits)
	p.stat("units paid by balances", "%d", drawn)
	p.stat("units given back after errors", "%d", recovered)
	p.stat("units billed but not served", "%d, of %d that killed clients and failed undos have left in doubt", excess, doubtful)
	if recovered == 0 {
		p.addShortfall("no undo has given back the charge of a request that had ended in an error")
	}
	if exactUnits == 0 || drawn == 0 {
		p.addShortfall("%d units were compared exactly, and balances have paid %d: want some of each", exactUnits, drawn)
	}
}
