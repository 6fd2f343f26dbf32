package fair

import (
	"fmt"
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/testenv"
)

// TestReferenceTranscripts checks the transcripts that the ThrottleKit contract publishes. Each
// line has the time in ms, the tenant, the cost, and the result: allowed, limit, remaining and
// retry_after_ms.
func TestReferenceTranscripts(t *testing.T) {
	for _, tt := range []struct {
		length  escrow.Millis
		weights map[string]Weight
		script  string
	}{
		{1000, map[string]Weight{"C": 2}, `
			100 A 1 = 1 10 9 0
			101 A 1 = 1 10 8 0
			102 A 4 = 1 10 4 0
			103 B 1 = 1 5 4 0
			104 A 1 = 0 5 0 896
			105 C 2 = 1 5 3 0
			106 C 3 = 0 5 3 894
			107 B 1 = 1 2 0 0
			108 A 1 = 0 6 0 892
			109 B 2 = 0 2 0 891
			110 B 1 = 0 2 0 890
			111 C 1 = 0 5 3 889`},
		{60000, map[string]Weight{"a": 3}, `
			0 a 4 = 1 10 6 0
			10 b 3 = 1 3 0 0
			20 b 1 = 0 2 0 59980
			30 a 5 = 0 7 3 59970
			50 c 1 = 1 2 1 0
			60 a 1 = 1 6 1 0`},
	} {
		var p Reference
		accounts := map[string]*Account{}
		for line := range strings.Lines(strings.TrimSpace(tt.script)) {
			var at escrow.Millis
			var tenant, want string
			var cost escrow.Credits
			if _, err := fmt.Sscanf(line, "%d %s %d", &at, &tenant, &cost); err != nil {
				t.Fatal(line, err)
			}
			_, want, _ = strings.Cut(strings.TrimSpace(line), "= ")
			if accounts[tenant] == nil {
				accounts[tenant] = &Account{}
			}
			r := p.Take(accounts[tenant], &Request{
				Window: 1, Elapsed: at, Length: tt.length, Limit: 10, Weight: max(1, tt.weights[tenant]) * One, Cost: cost,
			})
			allowed := 0
			if r.Allowed {
				allowed = 1
			}
			if got := fmt.Sprint(allowed, r.Allowance, r.Left, r.RetryAfter); got != want {
				t.Errorf("%s: got %s", strings.TrimSpace(line), got)
			}
		}
	}
}

// The incremental sums give the same results as evaluating the contract's rule over all tenants.
func TestReferenceIsTheRule(t *testing.T) {
	r := testenv.Rand(0)
	for range 300 {
		var p Reference
		accounts := make([]Account, 2+r.IntN(6))
		limit := escrow.Credits(1 + r.Int64N(60))
		for step := range 60 {
			a := &accounts[r.IntN(len(accounts))]
			q := Request{
				Window: 1 + int64(step/30), Length: 10, Limit: limit, Weight: One / 2 * Weight(1+r.IntN(3)),
				Cost: 1 + escrow.Credits(r.IntN(4)),
			}
			if a.Weight != 0 && r.IntN(5) > 0 {
				q.Weight = a.Weight
			}
			want := naiveTake(accounts, a, &q)
			if got := p.Take(a, &q); got.Allowed != want.Allowed || got.Allowance != want.Allowance || got.Left != want.Left {
				t.Fatalf("step %d of %+v: got %+v, want %+v", step, q, got, want)
			}
		}
	}
}

// naiveTake is a literal transcription of the contract's rule.
func naiveTake(all []Account, a *Account, q *Request) Result {
	weight, used := escrow.Credits(0), escrow.Credits(0)
	here := func(o *Account) (w, credits escrow.Credits) {
		switch {
		case o.Window == q.Window && o.Weight > 0:
			w, credits = escrow.Credits(o.Weight), o.Credits
		case o != a:
			return 0, 0
		}
		if o == a {
			w = escrow.Credits(q.Weight)
		}
		return w, credits
	}
	for i := range all {
		w, credits := here(&all[i])
		weight, used = weight+w, used+credits
	}
	reserve := escrow.Credits(0)
	for i := range all {
		if w, credits := here(&all[i]); &all[i] != a {
			reserve += max(0, w*q.Limit/weight-credits)
		}
	}
	w, credits := here(a)
	g, rest := w*q.Limit/weight, q.Limit-used
	if q.Cost > rest {
		return Result{Allowance: max(g, credits), Left: max(0, g-credits)}
	}
	if credits+q.Cost <= g {
		return Result{Allowed: true, Allowance: g, Left: g - credits - q.Cost}
	}
	allowance := g + min(credits+q.Cost-g, q.Cost, max(0, rest-reserve), rest)
	if credits+q.Cost <= allowance {
		return Result{Allowed: true, Allowance: allowance, Left: allowance - credits - q.Cost}
	}
	return Result{Allowance: allowance, Left: max(0, allowance-credits)}
}
