package fair

import (
	"fmt"
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/internal/testing/testenv"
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
		accounts := make([]Account, 3)
		for line := range strings.Lines(strings.TrimSpace(tt.script)) {
			var at escrow.Millis
			var tenant, want string
			var cost escrow.Credits
			if _, err := fmt.Sscanf(line, "%d %s %d", &at, &tenant, &cost); err != nil {
				t.Fatal(line, err)
			}
			_, want, _ = strings.Cut(strings.TrimSpace(line), "= ")
			r := referenceTake(accounts, &accounts[strings.ToLower(tenant)[0]-'a'], &Request{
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

// An Allocator departs from the contract only to protect other tenants, so a tenant that is alone
// is admitted exactly when the contract admits it.
func TestLoneTenantIsAdmittedAsInTheContract(t *testing.T) {
	r := testenv.Rand(0)
	for range 300 {
		var p Allocator
		var a Account
		reference := make([]Account, 1)
		limit, weight := escrow.Credits(1+r.Int64N(60)), One/2*Weight(1+r.IntN(3))
		for step := range 90 {
			q := Request{
				Window: 1 + int64(step/30), Elapsed: escrow.Millis(step % 30), Length: 30, Limit: limit, Weight: weight,
				Cost: 1 + escrow.Credits(r.IntN(4)),
			}
			want := referenceTake(reference, &reference[0], &q)
			if got := p.Take(&a, &q); got.Allowed != want.Allowed {
				t.Fatalf("step %d of %+v: got %+v, want %+v", step, q, got, want)
			}
		}
	}
}

// referenceTake decides and counts a request of the tenant with the account a, which is an element
// of all, as the ThrottleKit contract specifies. Each tenant that has made a request in the window
// is guaranteed ⌊weight·limit/total weight⌋. A tenant may exceed its guarantee with credits that are
// guaranteed to no one, by at most the cost of one request. Nothing carries over to the next window.
func referenceTake(all []Account, a *Account, q *Request) Result {
	r := referenceRule(all, a, q)
	if a.Window != q.Window {
		a.Credits = 0
	}
	a.Window, a.Weight = q.Window, q.Weight
	if r.Allowed {
		a.Credits += q.Cost
	} else {
		r.RetryAfter = q.Length - q.Elapsed
	}
	return r
}

// referenceRule is a literal transcription of the contract's rule.
func referenceRule(all []Account, a *Account, q *Request) Result {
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
