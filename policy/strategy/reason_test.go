package strategy

import "testing"

func TestEveryReasonHasProperties(t *testing.T) {
	for r := range Reason(NumReasons) {
		p := PropertiesOf(r)
		switch {
		case p.Name == "" || p.Title == "":
			t.Errorf("reason %d has no Name or no Title: add its row to the table in reason.go", r)
		case PropertiesOfName(p.Name) != p:
			t.Errorf("two reasons have the name %s", p.Name)
		case p.IsBlock && !p.CachedInOutage:
			t.Errorf("%s: set CachedInOutage, or the SDK asks an unreachable cluster about every request of a blocked key", p.Name)
		case p.IsBlock && p.Ends == EndsByWaiting:
			t.Errorf("%s: set Ends, or the SDK retries at once after a block without an end", p.Name)
		}
	}
}

// A reason from a later version is a denial that ends at its retry time, and that no fail mode overrides.
func TestUnknownReason(t *testing.T) {
	const r = Reason(200)
	if *PropertiesOf(r) != (ReasonProperties{}) || *PropertiesOfName("FUTURE") != (ReasonProperties{}) {
		t.Errorf("an unknown reason has the properties %+v and %+v", PropertiesOf(r), PropertiesOfName("FUTURE"))
	}
	if r.String() != "Reason(200)" || r.Undecided() || r.WaitingNeverHelps(false) {
		t.Errorf("%v: Undecided = %t, WaitingNeverHelps = %t", r, r.Undecided(), r.WaitingNeverHelps(false))
	}
}
