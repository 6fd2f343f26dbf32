package decide

import (
	"context"
	"errors"
	"slices"
	"strconv"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/escrow/region"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
	"github.com/tkcoord/tkcoord/transport"
)

// These tests check which steps a request takes. Package frontends checks the decisions of real
// clusters.

// A script plays the node of a region, and notes each step that a Decider asks of it. The name of a
// policy describes it: it belongs to the root if the name contains "root", and is in shadow mode,
// federated or leased by nodes if the name contains "shadow", "federated" or "leased". The key
// "full" is denied, and the node has credits for the key "held".
type script struct {
	Node
	steps []string
	// isBehind is true while the node knows no policy.
	isBehind bool
	// ownErr and rootErr fail all requests to the region's log and to the root.
	ownErr, rootErr error
	// during is called while a request is at a cluster, if it is not nil.
	during     func(*Request) error
	keyVersion uint64
	cause      Cause
	recorded   []string
}

// ExecuteOnce panics, because these tests send no batches.
func (*script) ExecuteOnce(context.Context, []*Item) { panic("the script has no batches") }

func newScript(failsOpen bool) (*script, *Decider) {
	s := &script{cause: Outage}
	d := New(Config{Catalog: s, View: s, Cluster: s, Node: s, Recorder: s, FailsOpen: failsOpen})
	d.UseCredits(s)
	return s, d
}

func (s *script) Find(name string) Policy {
	if name == "missing" || s.isBehind {
		return Policy{}
	}
	p := &policy.Policy{
		Name: name, Strategy: policy.FixedWindow, Limit: 10, Cadence: escrow.Cadence{Kind: escrow.Fixed, Period: 60_000},
		Shadow: strings.Contains(name, "shadow"),
	}
	switch {
	case strings.Contains(name, "federated"):
		p.Leasing.ByNodes, p.NeverFailsOpen = true, true
	case strings.Contains(name, "leased"):
		p.Leasing.ByNodes = true
	}
	return Policy{Policy: p, ReportedLimit: 10, IsInherited: strings.Contains(name, "root")}
}

func (s *script) Version() uint64                  { return 1 }
func (s *script) Refresh()                         {}
func (s *script) Query(read func(*fsm.Machine))    { read(fsm.NewUnreplicated()) }
func (s *script) Now() clock.Millis                { return 1000 }
func (s *script) KeyVersion(string, string) uint64 { return s.keyVersion }
func (s *script) IsServing() bool                  { return true }
func (s *script) InRegion() bool                   { return true }

func (s *script) MatchPattern(*fsm.Part) error { return nil }

func (s *script) FindBlock(*fsm.Part, *fsm.ReservationTerms) (block *strategy.Decision, _ error) {
	return block, nil
}

func (s *script) Diagnose(context.Context, time.Time, int, error) Cause { return s.cause }

func (s *script) Execute(_ context.Context, r *Request) (Result, error) {
	res, err := s.answer("log", r, s.ownErr)
	isRoots := func(p fsm.Part) bool { return s.Find(p.Policy).IsInherited }
	for i, p := range r.Parts {
		if err == nil && isRoots(p) { // The region's log tests only the region's own parts.
			res.Decisions[i] = strategy.Decision{Allowed: true}
		}
	}
	if err == nil && slices.ContainsFunc(r.Parts, isRoots) && Admits(&r.Charge, res.Decisions) {
		return Result{}, fsm.ErrForward
	}
	return res, err
}

func (s *script) Forward(_ context.Context, r *Request) (Result, error) {
	return s.answer("root", r, s.rootErr)
}

// answer notes that r has reached a cluster, and decides it there.
func (s *script) answer(cluster string, r *Request, err error) (res Result, _ error) {
	step := cluster
	if r.Mode == fsm.ModeTest {
		step += " tests"
	}
	for _, p := range r.Parts {
		step += " " + p.Policy
		d := strategy.Decision{Allowed: true, ResetAt: 60_000}
		if p.Key == "full" {
			d.Allowed, d.Reason, d.RetryAfter = false, strategy.ReasonLimit, 59_000
		}
		if p.Shadow || strings.Contains(p.Policy, "shadow") {
			d.AdmitInShadow()
		}
		res.Decisions = append(res.Decisions, d)
	}
	if r.Once.Key != "" {
		step += " once " + strings.ReplaceAll(r.Once.Key, "\x00", "+")
	}
	if r.Once.StoresDenial {
		step += " stored"
	}
	s.steps = append(s.steps, step)
	if err == nil && s.during != nil {
		err = s.during(r)
	}
	if err != nil {
		return Result{}, err
	}
	return res, nil
}

func (s *script) Spend(parts []policy.Part) (decisions []strategy.Decision) {
	step := "credits"
	for _, p := range parts {
		if p.Key != "held" {
			return nil
		}
		step, decisions = step+" "+p.Policy.Name, append(decisions, strategy.Decision{Allowed: true, ResetAt: 60_000})
	}
	s.steps = append(s.steps, step)
	return decisions
}

func (s *script) Preview(policy.Part) (strategy.Decision, bool)                   { return strategy.Decision{}, false }
func (s *script) CorrectRemaining(policy.Part, *strategy.Decision, time.Duration) {}
func (s *script) RecordShortDeadline(policy.Part)                                 {}
func (s *script) RecordAdmission([]policy.Part, []strategy.Decision)              {}

func (s *script) Decision(_ context.Context, name string, _ strategy.Name, _ string, _ int64, _ strategy.Decision, _ time.Duration) {
	s.recorded = append(s.recorded, name)
}

func (s *script) Outcome(_ context.Context, p *policy.Policy, _ string, _ strategy.Decision) {
	s.recorded = append(s.recorded, "outcome of "+p.Name)
}

// parse returns a request whose parts are the words of text. A word is a policy, then optionally a
// slash and a key, and then any of ? for an alternative, ! for an incurred part, ~ for a part in
// shadow mode and * for an estimate.
func parse(text string) *Request {
	r := &Request{Credits: ConfiguredCredits}
	for word := range strings.FieldsSeq(text) {
		name, key, _ := strings.Cut(strings.TrimRight(word, "?!~*"), "/")
		r.Parts = append(r.Parts, fsm.Part{
			Policy: name, Key: key, Cost: 1, Alternative: strings.Contains(word, "?"), Incurred: strings.Contains(word, "!"),
			Shadow: strings.Contains(word, "~"), Estimate: strings.Contains(word, "*"),
		})
		if strings.Contains(word, "*") {
			r.Reservation = &fsm.ReservationTerms{TTL: 1000}
		}
	}
	return r
}

// verdict decides r, and returns "admitted", "denied" or "error".
func verdict(t *testing.T, d *Decider, r *Request) string {
	res, err := d.Decide(t.Context(), r)
	switch {
	case err != nil:
		return "error"
	case Admits(&r.Charge, res.Decisions):
		return "admitted"
	}
	return "denied"
}

func TestSteps(t *testing.T) {
	batch := &tkcoordv1.BatchHeader{SequenceId: []byte{0xab}, Number: 2, Nonce: 3}
	for _, tt := range []struct {
		name, request   string
		once            Once
		ownErr, rootErr error
		want            string
		failMode        FailMode
	}{
		{name: "the region's own policy", request: "own", want: "log own: admitted"},
		{name: "a policy that only the root serves", request: "root", want: "root root: admitted"},
		{name: "a policy that escrows serve", request: "federated-root", want: "log federated-root, root federated-root: admitted"},
		{name: "credits", request: "leased/held", want: "credits leased: admitted"},
		{name: "credits for only one part", request: "leased/held own", want: "log leased own: admitted"},
		{name: "credits and an idempotency key", request: "leased/held", once: Once{Key: "k"}, want: "log leased once k: admitted"},
		{
			name: "credits beside shadow mode", request: "leased/held leased-shadow/full own/full~",
			want: "credits leased, log leased-shadow, log own: admitted",
		},
		{
			name: "credits beside a failing part in shadow mode", request: "leased/held own~", ownErr: transport.ErrOverloaded,
			want: "credits leased, log own: admitted",
		},
		{name: "two owners", request: "own root", want: "log own root, root root, log own: admitted"},
		{name: "the region denies", request: "own/full root", want: "log own root: denied"},
		{name: "the root denies", request: "own root/full", want: "log own root, root root: denied"},
		{
			name: "two owners and an idempotency key", request: "own root", once: Once{Key: "k"},
			want: "log own root once k, root root once k+inherited, log own once k+own: admitted",
		},
		{
			name: "two owners in a batch", request: "own root", once: Once{Batch: batch, Position: 4},
			want: "log own root, root root once \x01ab/2/3/4/inherited stored, log own once \x01ab/2/3/4/own stored: admitted",
		},
		{name: "alternatives of two owners", request: "own? root?", want: ": error"},
		{name: "alternatives of the root", request: "own root/full? root2?", want: "log tests own, root root root2, log own: admitted"},
		{name: "alternatives that the region denies", request: "own/full? own2/full? root", want: "log tests own own2: denied"},
		{
			name: "cut off from a policy in shadow mode", request: "own shadow-root", rootErr: region.ErrParentUnreachable,
			want: "log own shadow-root, root shadow-root, log own: admitted",
		},
		{
			name: "cut off from an enforced policy", request: "root shadow-root", rootErr: region.ErrParentUnreachable,
			want: "root root shadow-root, root root: error",
		},
		{
			name: "incurred costs come first", request: "own own2!", once: Once{Key: "k", IsOptional: true},
			want: "log own2 once k+incurred+open, log own: admitted",
		},
		{name: "an incurred cost denies", request: "own own2/full!", want: "log own2: denied"},
		{name: "incurred costs of two owners", request: "root! own/full!", want: "log own, root root: denied"},
		{
			name: "incurred costs without a leader", request: "root! own!", ownErr: transport.ErrNotLeader,
			want: "log own, root root: error",
		},
		{
			name: "no room for an optional key", request: "own!", once: Once{Key: "k", IsOptional: true}, ownErr: fsm.ErrExhausted,
			want: "log own once k, log own: error",
		},
		{
			name: "a denial outlasts a failure", request: "root! own/full!", rootErr: region.ErrParentUnreachable, failMode: DenyIfClosed,
			want: "log own, root root: denied",
		},
		{
			name: "a denial does not hide an uncounted cost", request: "root! own/full!", rootErr: region.ErrParentUnreachable,
			want: "log own, root root: error",
		},
		{name: "nor does shadow mode", request: "shadow!", ownErr: transport.ErrNotLeader, want: "log shadow: error"},
		{
			name: "an incurred cost beside an unknown policy", request: "own! missing", ownErr: fsm.ErrUnknownPolicy,
			want: "log own missing: error",
		},
		{
			name: "an incurred cost in shadow mode", request: "own2!~ leased/held", ownErr: transport.ErrNotLeader,
			want: "credits leased, log own2: admitted",
		},
		{
			name: "the root's part in shadow mode", request: "root~ own", rootErr: transport.ErrOverloaded,
			want: "log own, root root: admitted",
		},
		{name: "no room for a client's key", request: "own", once: Once{Key: "k"}, ownErr: fsm.ErrExhausted, want: "log own once k: error"},
	} {
		s, d := newScript(false)
		s.ownErr, s.rootErr = tt.ownErr, tt.rootErr
		r := parse(tt.request)
		r.Once, r.FailMode = tt.once, tt.failMode
		outcome := verdict(t, d, r)
		if got := strings.Join(s.steps, ", ") + ": " + outcome; got != tt.want {
			t.Errorf("%s:\ngot  %s\nwant %s", tt.name, got, tt.want)
		}
	}
}

// A part that the front end has put into shadow mode must not make its request invalid.
func TestShadowPartThatCannotBeCombined(t *testing.T) {
	for request, want := range map[string]string{"own/a own/b~": "admitted", "own/full own/b~": "denied", "own/a own/b": "error"} {
		s, d := newScript(false)
		s.during = func(r *Request) error {
			if len(r.Parts) > 1 {
				return &fsm.FieldError{Field: "parts"}
			}
			return nil
		}
		if got := verdict(t, d, parse(request)); got != want {
			t.Errorf("%s: %s, want %s", request, got, want)
		}
	}
}

// A node that learns the policies of a reservation only from its log's response must not divide the reservation like a plain charge.
func TestReservationUnderLatePolicies(t *testing.T) {
	s, d := newScript(false)
	s.isBehind = true
	s.during = func(*Request) error {
		s.isBehind = false
		return nil
	}
	if got := verdict(t, d, parse("own* root*")); got != "error" || len(s.steps) != 1 {
		t.Errorf("%s after %q, want an error after the first step", got, s.steps)
	}
}

func TestUndecidedRequests(t *testing.T) {
	for _, tt := range []struct {
		request  string
		failMode FailMode
		cause    Cause
		// closed and open are the verdicts of a node that fails closed and of one that fails open.
		closed, open string
	}{
		{"own", UseFailMode, Outage, "denied", "admitted"},
		{"own", UseFailMode, NoAnswer, "denied", "denied"},
		{"own", UseFailMode, Overload, "denied", "denied"},
		{"own", UseFailMode, Refusal, "error", "error"},
		{"own", DenyIfClosed, Outage, "error", "error"},
		{"own", ReturnError, Outage, "error", "error"},
		{"own missing", UseFailMode, Outage, "error", "error"},
		{"own federated", UseFailMode, Outage, "denied", "denied"},
		{"own federated", DenyIfClosed, Outage, "denied", "denied"},
		{"own federated", ReturnError, Outage, "error", "error"},
		{"own? federated?", UseFailMode, Outage, "denied", "admitted"},
		{"own? federated?", DenyIfClosed, Outage, "error", "error"},
		{"shadow own~", ReturnError, NoAnswer, "admitted", "admitted"},
		{"shadow own", UseFailMode, Outage, "denied", "admitted"},
		{"shadow own", ReturnError, Outage, "error", "error"},
		{"shadow? own?", ReturnError, Outage, "admitted", "admitted"},
		{"shadow? own? own2", ReturnError, Outage, "error", "error"},
		{"shadow missing~", ReturnError, Outage, "error", "error"},
	} {
		for failsOpen, want := range map[bool]string{false: tt.closed, true: tt.open} {
			s, d := newScript(failsOpen)
			s.ownErr, s.cause = transport.ErrNotLeader, tt.cause
			r := parse(tt.request)
			r.FailMode = tt.failMode
			if got := verdict(t, d, r); got != want {
				t.Errorf("%+v, failing open %t: %s, want %s", tt, failsOpen, got, want)
			}
		}
	}
}

// An error keeps saying whether the request may have been charged.
func TestErrorsKeepTheirOutcome(t *testing.T) {
	for _, want := range []error{transport.ErrOutcomeUnknown, region.ErrParentUnreachable} {
		s, d := newScript(false)
		s.rootErr = want
		if _, err := d.Decide(t.Context(), parse("own root")); !errors.Is(err, want) {
			t.Errorf("got %v, want %v", err, want)
		}
	}
}

func TestRecordedParts(t *testing.T) {
	for request, want := range map[string]string{
		"own own2":          "own2 own", // The binding part comes last.
		"own own2/full":     "own2",
		"own! own2/full":    "own own2",
		"own? shadow/full?": "own",
		"own shadow/full":   "shadow own",
	} {
		s, d := newScript(false)
		verdict(t, d, parse(request))
		if got := strings.Join(s.recorded, " "); got != want {
			t.Errorf("%s: recorded %q, want %q", request, got, want)
		}
	}
}

func TestDenialInFlightDuringAKeyChangeIsNotRepeated(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, d := newScript(false)
		s.during = func(*Request) error {
			s.keyVersion, s.during = 1, nil
			return nil
		}
		for i, want := range []int{1, 2, 2} {
			if got := verdict(t, d, parse("own/full")); got != "denied" || len(s.steps) != want {
				t.Errorf("request %d: %s after %d commands, want a denial after %d", i, got, len(s.steps), want)
			}
		}
	})
}

// Only the parts of a request in fsm.ModeEach that the node cannot answer go to the log.
func TestEachPartStopsAtTheFirstAnswer(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, d := newScript(false)
		r := parse("own/full leased/held own2")
		r.Mode = fsm.ModeEach
		var got []string
		for range 2 {
			res, err := d.Decide(t.Context(), r)
			if err != nil {
				t.Fatal(err)
			}
			for _, x := range res.Decisions {
				got = append(got, strconv.FormatBool(x.Allowed))
			}
		}
		const want = "credits leased, log own own2, credits leased, log own2: false true true false true true"
		if got := strings.Join(s.steps, ", ") + ": " + strings.Join(got, " "); got != want {
			t.Errorf("got  %s\nwant %s", got, want)
		}
	})
}

// An error must not say that nothing has happened once a group of parts has been charged.
func TestErrorAfterAChargedGroup(t *testing.T) {
	s, d := newScript(false)
	s.during = func(r *Request) error {
		if !r.Parts[0].Incurred {
			return transport.ErrNotLeader
		}
		return nil
	}
	if _, err := d.Decide(t.Context(), parse("own! own2")); !errors.Is(err, transport.ErrOutcomeUnknown) {
		t.Errorf("got %v after %q, want an unknown outcome", err, s.steps)
	}
}

func TestAlternativesOfBothOwners(t *testing.T) {
	for request, want := range map[string]string{
		"own? root?":            "log tests own, root root, log own: admitted",
		"own/full? root?":       "log tests own, root root, log own: admitted",
		"own? root/full?":       "log tests own, root root, log own: admitted",
		"own/full? root/full?":  "log tests own, root root: denied",
		"own/full own2? root?":  "log tests own own2: denied",
		"own? root/full root2?": "log tests own, root root root2: denied",
	} {
		s, d := newScript(false)
		r := parse(request)
		r.MixesAlternatives = true
		outcome := verdict(t, d, r)
		if got := strings.Join(s.steps, ", ") + ": " + outcome; got != want {
			t.Errorf("%s:\ngot  %s\nwant %s", request, got, want)
		}
	}
}

// The fail mode does not deny a key that the node has paid for.
func TestFailModeAppliesOnlyToUndecidedKeys(t *testing.T) {
	s, d := newScript(false)
	s.ownErr = transport.ErrNotLeader
	r := parse("leased/held leased")
	r.Mode, r.FailMode = fsm.ModeEach, UseFailMode
	if res, err := d.Decide(t.Context(), r); err != nil || !res.Decisions[0].Allowed || res.Decisions[1].Allowed {
		t.Errorf("got %+v, %v, want only the first key admitted", res.Decisions, err)
	}
}

// Only an incurred cost outlasts its request. The other parts are not charged after the caller has left.
func TestOnlyIncurredCostsOutlastTheRequest(t *testing.T) {
	s, d := newScript(false)
	r := parse("own own2!")
	r.Outlast = func(_ context.Context, c *fsm.Charge, _ func(context.Context) (Result, error)) (Result, error) {
		s.steps = append(s.steps, "outlast "+c.Parts[0].Policy)
		return Result{}, transport.ErrOutcomeUnknown
	}
	if got := verdict(t, d, r); got != "error" || !slices.Equal(s.steps, []string{"outlast own2"}) {
		t.Errorf("%s after %q, want an error after the incurred part alone", got, s.steps)
	}
}

// The memory of a cached denial grows with its parts, so a bucket has room for only one of the largest stacks.
func TestDenialCacheBoundsTheDecisionsOfABucket(t *testing.T) {
	var c denialCache
	for stack := range denialsPerBucket {
		q, res := new(request), new(Result)
		for i := range fsm.MaxParts {
			q.Parts = append(q.Parts, fsm.Part{Policy: "p", Key: strconv.Itoa(i * (stack*fsm.MaxParts + 1)), Cost: 1})
			q.policies = append(q.policies, Policy{Policy: new(policy.Policy)})
			res.Decisions = append(res.Decisions, strategy.Decision{Allowed: i > 0, Reason: strategy.ReasonLimit, RetryAfter: 60_000})
		}
		now := time.Now()
		c.record(q, cacheKey{sent: now}, res, now)
	}
	if denials := c.bucket(hashPartKey(&fsm.Part{Policy: "p", Key: "0"})); len(denials) != 1 {
		t.Errorf("the bucket has %d denials, want the latest one", len(denials))
	}
}
