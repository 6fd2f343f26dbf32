package check

import (
	"testing"

	"github.com/tkcoord/tkcoord/jepsen/history"
)

func TestInvoice(t *testing.T) {
	entry := func(kind history.BookKind, units int64) history.BookEntry {
		return history.BookEntry{Kind: kind, Policy: "api", Key: "ann", Units: units}
	}
	// The client serves 12 units, undoes 3, and has not resolved a request for 2.
	books := []history.BookEntry{
		{Kind: history.Purchased, Policy: "credits", Key: "ann", Units: 100},
		entry(history.Requested, 12), entry(history.Served, 12),
		entry(history.Requested, 3), entry(history.Undone, 3),
		entry(history.Requested, 2),
	}
	recovered := entry(history.Recovered, 3)
	for _, tt := range []struct {
		name                     string
		isKilled                 bool
		more                     []history.BookEntry
		drawn, reserved, balance int64
		want                     State
	}{
		{"exact", false, []history.BookEntry{recovered}, 2, 0, 98, Passed},
		{"one unit too many", false, []history.BookEntry{recovered}, 3, 0, 97, Failed},
		{"one unit too few", false, []history.BookEntry{recovered}, 1, 0, 99, Failed},
		{"an open reservation", false, []history.BookEntry{recovered}, 2, 1, 98, Failed},
		{"a wrong balance", false, []history.BookEntry{recovered}, 2, 0, 97, Failed},
		{"no undo has given anything back", false, nil, 2, 0, 98, NotExercised},
		{"killed", true, []history.BookEntry{recovered}, 4, 0, 96, NotExercised},
		{"killed, and more than the doubt", true, []history.BookEntry{recovered}, 5, 0, 95, Failed},
		{"a failed undo", false, []history.BookEntry{recovered, entry(history.Abandoned, 2)}, 4, 0, 96, NotExercised},
	} {
		line := InvoiceLine{
			Policy: "api", Key: "ann", Used: 10, Drawn: tt.drawn, Reserved: tt.reserved, Then: "credits", Balance: tt.balance,
		}
		x := &Case{
			Meta:    Meta{Invoice: &Invoice{Lines: []InvoiceLine{line}}},
			History: history.History{{Books: append(tt.more, books...), Complete: !tt.isKilled}},
		}
		v := Checker{check: invoice}.Judge(x)
		if v.State() != tt.want || tt.want == NotExercised && len(v.shortfalls) == 0 {
			t.Errorf("%s: the verdict is %+v, want %s", tt.name, v, tt.want)
		}
	}
}
