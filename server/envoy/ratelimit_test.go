package envoy

import (
	"context"
	"encoding/json"
	"fmt"
	"log/slog"
	"math"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"go.opentelemetry.io/otel/metric/noop"
	"google.golang.org/grpc"
	"google.golang.org/grpc/status"
	"google.golang.org/grpc/tap"
	"google.golang.org/protobuf/types/known/structpb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/tkcoord/tkcoord/api/envoyv1"
	"github.com/tkcoord/tkcoord/internal/capacity"
	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/internal/testing/fakecluster"
	"github.com/tkcoord/tkcoord/internal/testing/fakecluster/fakenode"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/server/admission"
	"github.com/tkcoord/tkcoord/server/nodelease"
)

const rules = `domain: d
descriptors:
  - { key: user, rate_limit: { unit: minute, requests_per_unit: 2, name: usual } }
  - { key: user, value: free }
  - { key: user, value: root, rate_limit: { unlimited: true } }
  - { key: user, value: banned, rate_limit: { unit: hour, requests_per_unit: 0 } }
  - { key: team, rate_limit: { unit: minute, requests_per_unit: 100 } }
  - { key: paid, rate_limit: { unit: minute, requests_per_unit: 5, replaces: [ { name: usual } ] } }
  - { key: trial, shadow_mode: true, rate_limit: { unit: minute, requests_per_unit: 1 } }
  - { key: smooth, rate_limit: { unit: minute, requests_per_unit: 2, strategy: gcra } }
  - { key: sliding, rate_limit: { unit: minute, requests_per_unit: 2, strategy: slidingWindow } }
  - { key: path, value: /a/*/b, share_threshold: true, rate_limit: { unit: second, unit_multiplier: 30, requests_per_unit: 5 } }
  - { key: path, value: /a*, descriptors: [ { key: user, rate_limit: { unit: minute, requests_per_unit: 1 } } ] }
  - { key: wide, rate_limit: { unit: hour, requests_per_unit: 4000000000 } }
  - { key: model, value: a, quota_mode: true, rate_limit: { unit: minute, requests_per_unit: 1 }, metadata: { a: 1, to: { x: a } } }
  - { key: model, value: b, quota_mode: true, rate_limit: { unit: hour, requests_per_unit: 3 }, metadata: { to: { x: b, y: b } } }
  - { key: model, value: none, quota_mode: true, rate_limit: { unit: hour, requests_per_unit: 0 } }
  - { key: model, value: free, quota_mode: true, rate_limit: { unlimited: true }, metadata: { free: true } }
  - { key: model, value: trial, quota_mode: true, shadow_mode: true, rate_limit: { unit: hour, requests_per_unit: 0 } }
`

type testNode struct {
	*Server
	t       testing.TB
	credits *nodelease.Holder
	behind  atomic.Bool
}

func startNode(t testing.TB, c *fakecluster.Cluster, name string) *testNode {
	n, log := &testNode{t: t}, slog.New(slog.DiscardHandler)
	cfg := nodelease.DefaultConfig()
	cfg.Clock, cfg.Exchange, cfg.Edge.EdgeID, cfg.Edge.Logger = fakecluster.WallClock, c.Exchange, name, log
	cfg.WatchNotices = c.WatchNotices
	credits, err := nodelease.New(cfg)
	if err != nil {
		t.Fatal(err)
	}
	node := fakenode.New(c)
	node.UseCredits(credits)
	n.credits = credits
	gate := admission.NewGate(admission.Config{
		MaxDelay: admission.DefaultMaxDelay, Bytes: capacity.NewMonitor(log).NewPool("request_bytes", admission.DefaultMaxBytes),
		Progress: func() uint64 { return 0 }, Backlogged: func(admission.Priority) bool { return false },
		CommitDelay: func() time.Duration { return 0 }, Observe: func(admission.Priority, time.Duration) {}, Log: log,
	})
	gateName := func(context.Context) string { return "envoy" }
	n.Server, err = NewServer(Config{
		Gate: gate, GateName: gateName, Tap: func(c admission.Classifier) tap.ServerInHandle { return gate.Tap(c, gateName) },
		Registrar:     func(s *grpc.Server) grpc.ServiceRegistrar { return s },
		CountResponse: func(_ context.Context, res any) any { return res },
		HasRules:      func() bool { return !n.behind.Load() },
		IsReady:       func() bool { return true },
		Policies:      c.Policies, Clock: fakecluster.WallClock, Meter: noop.Meter{}, Log: log,
		Decide: node.Decide, Refund: c.Refund,
	})
	if err != nil {
		t.Fatal(err)
	}
	all, _ := c.Policies()
	n.applyPolicies(all)
	go n.watchPolicies(t.Context())
	t.Cleanup(func() {
		credits.Abandon()
		n.grpc.Stop()
		n.finishReports()
	})
	return n
}

// request parses a request from space-separated descriptors. After a descriptor, +N sets its
// hits_addend, -N a negative hits_addend, and ~N a limit override of N per minute. *N sets the
// request's hits_addend, and @D its domain.
func request(text string) *envoyv1.RateLimitRequest {
	req := &envoyv1.RateLimitRequest{Domain: "d"}
	var d *envoyv1.Descriptor
	for word := range strings.FieldsSeq(text) {
		var n uint64
		_, _ = fmt.Sscan(word[1:], &n)
		switch word[0] {
		case '@':
			req.Domain = word[1:]
		case '*':
			req.HitsAddend = uint32(n)
		case '+', '-':
			d.HitsAddend, d.IsNegativeHits = wrapperspb.UInt64(n), word[0] == '-'
		case '~':
			d.Limit = &envoyv1.Override{RequestsPerUnit: uint32(n), Unit: envoyv1.Unit_UNIT_MINUTE}
		default:
			d = new(envoyv1.Descriptor)
			for _, e := range policy.ParseDescriptor(word) {
				d.Entries = append(d.Entries, &envoyv1.Entry{Key: e.Key, Value: []byte(e.Value)})
			}
			req.Descriptors = append(req.Descriptors, d)
		}
	}
	return req
}

// ask sends a request and returns its overall code, followed by remaining/limit for each
// descriptor. "!" marks a descriptor that is over its limit, and "-" one that has no limit.
func (n *testNode) ask(text string) string {
	ctx, cancel := context.WithTimeout(context.Background(), 250*time.Millisecond)
	defer cancel()
	res, err := n.shouldRateLimit(ctx, request(text), &access.Identity{})
	if end, _ := ctx.Deadline(); time.Until(end) < 10*time.Millisecond {
		n.t.Errorf("%s: answered too late for Envoy", text)
	}
	if err != nil {
		return status.Code(err).String()
	}
	out := strings.TrimPrefix(res.OverallCode.String(), "CODE_")
	for _, s := range res.Statuses {
		switch {
		case s.CurrentLimit != nil:
			out += fmt.Sprintf(" %d/%d", s.LimitRemaining, s.CurrentLimit.RequestsPerUnit)
		case s.LimitRemaining == math.MaxUint32:
			out += " all"
		default:
			out += " -"
		}
		if s.Code != envoyv1.Code_CODE_OK {
			out += "!"
		}
	}
	return out
}

// play runs a script. Each line is either "request → expected response" or a duration to wait.
func (n *testNode) play(story string) {
	n.t.Helper()
	for line := range strings.Lines(strings.TrimSpace(story)) {
		text, want, _ := strings.Cut(strings.TrimSpace(line), " → ")
		if d, err := time.ParseDuration(text); err == nil {
			time.Sleep(d)
		} else if got := n.ask(text); got != want {
			n.t.Errorf("%.80s → %s, want %s", text, got, want)
		}
	}
}

func TestAnswers(t *testing.T) {
	for name, story := range map[string]string{
		"a limit for each value": `
			user=ann → OK 1/2
			user=ann → OK 0/2
			user=ann → OVER_LIMIT 0/2!
			user= user=%25 user=%FF → OK 1/2 1/2 1/2
			1m
			user=ann → OK 1/2`,
		"without a budget": `
			user=free user=root other=x user=ann,more=x → OK - all - -
			@unknown user=banned → OK -
			user=ann user=banned → OVER_LIMIT - 0/0!
			user=ann → OK 1/2`,
		"patterns": `
			path=/a/1/b → OK 4/5
			path=/a/2/b → OK 3/5
			path=/a/b path=/a/1/b,user=x → OK - -
			path=/a%2Cx,user=y path=/a,user=x%2Cy → OK 0/1 0/1`,
		"all or none": `
			*2 team=t user=ann smooth=s → OK 98/100 0/2 0/2
			team=t user=ann → OVER_LIMIT 98/100 0/2!
			team=t smooth=s → OVER_LIMIT 98/100 0/2!
			smooth=other user=ann → OVER_LIMIT 2/2 0/2!
			team=t smooth=other → OK 97/100 1/2`,
		"costs that are known afterwards": `
			team=t +0 smooth=s +0 → OK 100/100 2/2
			*9 team=t +70 → OK 30/100
			team=t +0 → OK 30/100
			team=t +70 → OVER_LIMIT 0/100!
			team=t +0 → OVER_LIMIT 0/100!
			team=u +18446744073709551615 → OVER_LIMIT 0/100!
			team=u +0 → OVER_LIMIT 0/100!
			smooth=s +3 → OVER_LIMIT 0/2!
			smooth=s +0 → OVER_LIMIT 0/2!`,
		"negative hits": `
			team=t +70 → OK 30/100
			team=t -50 → OK 80/100
			team=t -0 → OK 80/100
			team=t -50 → OK 100/100
			team=t +130 → OVER_LIMIT 0/100!
			team=t -10 → OK 0/100
			team=t -25 → OK 5/100
			team=t -5 user=banned → OVER_LIMIT 10/100 0/0!
			*2 smooth=s sliding=s → OK 0/2 0/2
			smooth=s -1 sliding=s -9 smooth=s → OK 1/2 2/2 0/2
			user=root -1 user=banned -1 user=free -1 → OK all - -
			other=x ~9 +4 → OK 5/9
			other=x ~9 -3 → OK 8/9
			model=a → OK 0/1
			model=a model=b -1 → OVER_LIMIT 0/1! 3/3
			1m
			team=t -50 → OK 100/100
			team=t +100 → OK 0/100`,
		"a limit of the request's own": `
			user=ann ~1 → OK 0/1
			user=ann ~1 team=t → OVER_LIMIT 0/1! 100/100
			user=ann ~1 +0 → OVER_LIMIT 0/1!
			user=ann ~9 → OK 7/9
			user=ann ~9 +0 → OK 7/9
			user=ann → OVER_LIMIT 0/2!
			user=ann ~9 user=ann → OVER_LIMIT 0/2! 0/2!
			team=u team=u ~9 team=u ~20 → OK 6/9 6/9 6/9
			other=ann ~9 → OK 8/9
			path=/a/1/b → OK 4/5
			path=/a/1/b ~9 → OK 8/9
			user=root ~0 → OVER_LIMIT 0/0!`,
		"quota mode": `
			model=a model=b team=t → OK 0/1 2/3 99/100
			model=a model=b team=t → OK 0/1! 1/3 98/100
			model=a team=t → OVER_LIMIT 0/1! 98/100
			model=a model=free other=x → OVER_LIMIT 0/1! all -
			model=a model=trial → OK 0/1! 0/0
			model=b user=banned → OVER_LIMIT - 0/0!
			model=none model=b → OK 0/0! 0/3
			model=a model=b model=none team=t → OVER_LIMIT 0/1! 0/3! 0/0! 98/100
			team=t → OK 97/100`,
		"quota mode with costs that are known afterwards": `
			model=a +2 model=b +2 → OK 0/1! 1/3
			model=a +0 model=b +0 team=t → OK 0/1! 1/3 99/100
			model=a +2 model=b +2 → OVER_LIMIT 0/1! 0/3!
			model=a +0 model=b +0 team=t → OVER_LIMIT 0/1! 0/3! 99/100`,
		"replaces": `
			user=ann paid=ann → OK - 4/5
			user=ann → OK 1/2`,
		"shadow mode": `
			trial=x user=ann → OK 0/1 1/2
			trial=x user=ann → OK 0/1 0/2
			trial=y user=ann → OVER_LIMIT 1/1 0/2!`,
		"no doubling at the edge of a window": `
			59s
			*2 user=a smooth=a sliding=a → OK 0/2 0/2 0/2
			2s
			user=a → OK 1/2
			smooth=a → OVER_LIMIT 0/2!
			sliding=a → OVER_LIMIT 0/2!`,
		"wrong requests": "@ user=a → InvalidArgument\n@d → InvalidArgument\n" +
			strings.Repeat("team=t ", 65) + "→ InvalidArgument\n" + strings.Repeat("x ", 1025) + "→ InvalidArgument",
	} {
		t.Run(name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) { startNode(t, fakecluster.FromFile(t, rules), "n").play(story) })
		})
	}
}

func TestStatusFieldsForHeaders(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := startNode(t, fakecluster.FromFile(t, rules), "n")
		n.play("20500ms\nsmooth=a +2 → OK 0/2")
		for text, want := range map[string]string{
			"user=a": "usual UNIT_MINUTE 0 40", "path=/a//b": " UNIT_SECOND 30 10", "user=banned": " UNIT_HOUR 0 0",
			"smooth=a": " UNIT_MINUTE 0 30",
		} {
			res, err := n.shouldRateLimit(t.Context(), request(text), &access.Identity{})
			if err != nil {
				t.Fatal(err)
			}
			l := res.Statuses[0].CurrentLimit
			if got := fmt.Sprintf("%s %v %d %d",
				l.Name, l.Unit, l.UnitMultiplier.GetValue(), res.Statuses[0].DurationUntilReset.GetSeconds()); got != want {
				t.Errorf("%s: %q, want %q", text, got, want)
			}
		}
	})
}

func TestDynamicMetadata(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := startNode(t, fakecluster.FromFile(t, rules), "n")
		const described = `"descriptors":[{"entries":["model=a"]},{"entries":["model=b"]}],"domain":"d"`
		for _, step := range [][2]string{
			{"user=ann model=free", `{}`},
			{"model=a model=b", `{` + described + `,"metadata":{"a":1,"to":{"x":"a","y":"b"}}}`},
			{"model=a model=b", `{` + described + `,"metadata":{"to":{"x":"b","y":"b"}}}`},
			{"model=b,x=%FF +0 model=b", `{"descriptors":[{"entries":["model=b","x=` + "\ufffd" + `"],"hitsAddend":0},` +
				`{"entries":["model=b"]}],"domain":"d","metadata":{"to":{"x":"b","y":"b"}}}`},
			// The request can pass again as soon as one of the quotas has room.
			{"model=a model=b", `{` + described + `,"key":"a","policy":"d/model","reason":"LIMIT","retry_after_ms":60000}`},
		} {
			res, err := n.shouldRateLimit(t.Context(), request(step[0]), &access.Identity{})
			if err != nil {
				t.Fatal(err)
			}
			if retry := res.DynamicMetadata.GetFields()["retry_after_ms"]; retry != nil {
				res.DynamicMetadata.Fields["retry_after_ms"] = structpb.NewNumberValue(1000 * math.Ceil(retry.GetNumberValue()/1000))
			}
			if got, err := json.Marshal(res.DynamicMetadata.AsMap()); string(got) != step[1] {
				t.Errorf("%s:\ngot  %s, %v\nwant %s", step[0], got, err, step[1])
			}
		}
	})
}

// An alternative in shadow mode is reported only if no other alternative has had room.
func TestShadowAmongQuotas(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := startNode(t, fakecluster.FromFile(t, rules), "n")
		for i, want := range []bool{false, true} {
			res, err := n.shouldRateLimit(t.Context(), request("model=a model=trial"), &access.Identity{})
			if got := res.GetDynamicMetadata().GetFields()["shadow"] != nil; err != nil || got != want {
				t.Errorf("request %d: shadow mode is reported: %t (%v), want %t", i, got, err, want)
			}
		}
	})
}

// domainOf returns an envoyproxy/ratelimit configuration for the domain d. Each word of text is a
// descriptor of one or two entries, a colon and a limit per minute. A ! after the first entry sets
// share_threshold.
func domainOf(text string) string {
	var order []string
	nested := map[string]string{}
	for word := range strings.FieldsSeq(text) {
		entries, limit, _ := strings.Cut(word, ":")
		first, second, isNested := strings.Cut(entries, ",")
		if nested[first] == "" {
			order = append(order, first)
		}
		rule := "rate_limit: {unit: minute, requests_per_unit: " + limit + "}"
		if isNested {
			e := policy.ParseDescriptor(second)[0]
			rule = fmt.Sprintf("{key: %q, value: %q, %s},", e.Key, e.Value, rule)
		}
		nested[first] += rule
	}
	file := "domain: d\ndescriptors:\n"
	for _, first := range order {
		entry, shared := strings.CutSuffix(first, "!")
		e, rest := policy.ParseDescriptor(entry)[0], nested[first]
		if rest[0] == '{' {
			rest = "descriptors: [" + rest + "]"
		}
		file += fmt.Sprintf("- {key: %q, value: %q, share_threshold: %v, %s}\n", e.Key, e.Value, shared, rest)
	}
	return file
}

// A descriptor keeps its count when another rule begins to match it, as in envoyproxy/ratelimit.
func TestRulesShareCounts(t *testing.T) {
	long := strings.Repeat("x", 100)
	for _, tt := range []struct {
		name, before, after, descriptor string
		// used requests pass under the first rules. Then want more pass under the second ones.
		used, want int
	}{
		{"raised", "user:10", "user:10 user=ann:15", "user=ann", 10, 5},
		{"cut", "user:10", "user:10 user=bob:5", "user=bob", 8, 0},
		{"another value", "user:10", "user:10 user=bob:5", "user=ann", 8, 2},
		{"the request's limit", "user:10", "user:10", "user=cy ~15", 10, 5},
		{"the request's limit and no rule", "user=cy:10 user=ann:1", "user=ann:1", "user=cy ~15", 10, 5},
		{"removed", "user:10 user=ann:15", "user:10", "user=ann", 7, 3},
		{"general rule added", "user=ann:15", "user:10 user=ann:15", "user=ann", 12, 3},
		{"general rule removed", "user:10 user=ann:15", "user=bob:1 user=ann:15", "user=ann", 12, 3},
		{"long value", "user:10", "user:10 user=" + long + ":15", "user=" + long, 10, 5},
		{"wildcard", "user:10", "user:10 user=a*:15", "user=ann", 10, 5},
		{"inner wildcard", "user:10", "user:10 user=a*n:15", "user=ann", 10, 5},
		{"inner wildcard and a long value", "user:10", "user:10 user=x*y:15", "user=" + long + "y", 10, 5},
		{"long prefix", "user:10", "user:10 user=" + long + "a*:12 user=" + long + "b*:15", "user=" + long + "a", 10, 2},
		{"the first wildcard wins", "user:10", "user:10 user=a*:12 user=an*:15", "user=ann", 10, 2},
		{"nested", "org,user:10", "org,user:10 org=x,user:15", "org=x,user=ann", 10, 5},
		{"nested value", "org,user:10", "org,user:10 org,user=ann:15", "org=x,user=ann", 10, 5},
		{"the outer entry wins", "org,user:10", "org,user=annette:15 org=x,user:12", "org=x,user=annette", 10, 2},
		{"shared", "path=/a*!:10", "path:3 path=/a*!:15 path=/ab:1", "path=/a1", 10, 5},
		{"shared and nested", "path=/a*!,user:10", "path=/a*!,user:10 path=/a*!,user=ann:15", "path=/a1,user=ann", 10, 5},
		{"newly shared", "path=/a*:10", "path=/a*!:15", "path=/a1", 10, 15},
		{"taken out of a shared rule", "path=/a*!:10", "path=/a*!:10 path=/a1:4", "path=/a1", 10, 4},
	} {
		t.Run(tt.name, func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				c := fakecluster.FromFile(t, domainOf(tt.before))
				n := startNode(t, c, "n")
				plain, _, _ := strings.Cut(tt.descriptor, " ")
				if got := n.countAllowed(plain, tt.used); got != tt.used {
					t.Fatalf("%d of the first %d requests passed", got, tt.used)
				}
				c.ApplyFile(t, domainOf(tt.after))
				time.Sleep(10 * time.Millisecond)
				if got := n.countAllowed(tt.descriptor, 20); got != tt.want {
					t.Errorf("%d more requests passed, want %d", got, tt.want)
				}
			})
		})
	}
}

// countAllowed sends the same request several times, and returns how often it was allowed.
func (n *testNode) countAllowed(text string, times int) (allowed int) {
	for range times {
		if strings.HasPrefix(n.ask(text), "OK") {
			allowed++
		}
		time.Sleep(time.Millisecond)
	}
	return allowed
}

func TestRulesForValuesAreLeased(t *testing.T) {
	for _, descriptor := range []string{"user=ann", "user=bob", "org=x,method=GET", "org=x,method=POST"} {
		synctest.Test(t, func(t *testing.T) {
			c := fakecluster.FromFile(t, domainOf("user:5 user=ann:1000 user=b*:1000 org,method:5 org,method=GET:1000 org,method=P*:1000"))
			if got := startNode(t, c, "n").countAllowed(descriptor, 1010); got != 1000 || c.Index() > 250 {
				t.Errorf("%s: %d allowed with %d entries, want 1000 with few", descriptor, got, c.Index())
			}
		})
	}
}

func TestRulesWithPlans(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		startNode(t, fakecluster.FromFile(t, `version: 2
policies:
  api: {strategy: fixedWindow, limit: 2, period: 1m, plans: {pro: {limit: 5}, staff: {unlimited: true}}, patterns: {"t:*": {limit: 1}}}
  smooth: {strategy: gcra, limit: 60, period: 1m, burst: 2, plansFrom: smooth, plans: {pro: {limit: 120, burst: 4}}}
domains:
  d:
    user: {policy: api}
    user=ann: {policy: api, plan: pro}
    "tier=pro,user": {policy: api, plan: pro}
    "tier=staff,user": {policy: api, plan: staff}
    "tier=ten,user": {policy: api, limit: 10}
    smooth: {policy: smooth}
    smooth=ann: {policy: smooth, plan: pro}
`), "n").play(`
			user=ann → OK 4/5
			tier=pro,user=ann → OK 3/5
			tier=ten,user=ann → OK 7/10
			user=ann ~20 → OK 16/20
			user=bob → OK 1/2
			tier=pro,user=bob → OK 3/5
			tier=staff,user=bob → OK all
			user=t:1 → OK 0/1
			smooth=bob → OK 1/60
			smooth=ann → OK 3/120`)
	})
}

func TestNodesShareALimitFromCredits(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := fakecluster.FromFile(t, strings.Replace(rules, "unit: 100 ", "unit: 5000 ", 1))
		nodes, allowed := []*testNode{startNode(t, c, "a"), startNode(t, c, "b"), startNode(t, c, "c")}, 0
		for i := range 5010 {
			if strings.HasPrefix(nodes[i%3].ask("team=t wide=w"), "OK") {
				allowed++
			}
			time.Sleep(time.Millisecond)
		}
		if allowed != 5000 || c.Index() > 400 {
			t.Errorf("%d allowed with %d entries, want 5000 with few", allowed, c.Index())
		}
	})
}

// A request whose own deadline has expired never gets an OK response, and does not affect later
// requests.
func TestExpiredDeadlineAdmitsNothing(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := startNode(t, fakecluster.FromFile(t, rules), "n")
		for _, text := range []string{"user=ann", "smooth=s"} {
			allowed := 0
			for range 100 {
				ctx, cancel := context.WithTimeout(t.Context(), 0)
				if res, _ := n.shouldRateLimit(ctx, request(text), &access.Identity{}); res.GetOverallCode() == envoyv1.Code_CODE_OK {
					allowed++
				}
				cancel()
				time.Sleep(20 * time.Millisecond)
			}
			if allowed > 2 {
				t.Errorf("%s: %d requests were allowed under a limit of 2", text, allowed)
			}
		}
		n.play("team=t → OK 99/100")
	})
}

func TestClusterUnavailable(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := fakecluster.FromFile(t, strings.Replace(rules, "unit: 100 ", "unit: 1000 ", 1))
		n := startNode(t, c, "n")
		for range 10 { // The key earns a lease.
			n.ask("team=t")
			time.Sleep(10 * time.Millisecond)
		}
		c.LoseLeader(5 * time.Second)
		n.play(`team=t → OK 989/1000
			team=t trial=x → OK 988/1000 -
			team=t user=ann → Unavailable
			user=ann +0 → Unavailable
			smooth=s → Unavailable
			2s
			user=ann → Unavailable
			5s
			team=other user=ann → OK 999/1000 1/2`)
		n.behind.Store(true)
		n.play("1s\n@unknown user=ann → Unavailable")
	})
}

func TestRulesChange(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := fakecluster.FromFile(t, rules)
		n := startNode(t, c, "n")
		n.play("user=ann +2 → OK 0/2\nuser=ann → OVER_LIMIT 0/2!")
		c.ApplyFile(t, strings.Replace(rules, "2, name", "7, name", 1))
		c.ApplyFile(t, "policies: {}", "d/team")
		n.play("10ms\nuser=ann → OK 4/7\nteam=t → FailedPrecondition")
	})
}

func TestLeakyBucketDelays(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := startNode(t, fakecluster.FromFile(t, "version: 2\ndomains: {d: {a: {policy: p}}}\npolicies:\n  p: {strategy: "+
			"leakyBucket, limit: 10, period: 1s, maxDelay: 5s}"), "n")
		begin := time.Now()
		got := n.ask("a")[:2] + n.ask("a +5")[:2] + n.ask("a")[:2]
		if took := time.Since(begin); got != "OKOKOV" || took.Round(50*time.Millisecond) != 100*time.Millisecond {
			t.Errorf("%s in %v: the second one waits 100 ms, and the third one would wait for too long", got, took)
		}
	})
}

func TestLeakyBucketDelayIsNotWork(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := startNode(t, fakecluster.FromFile(t, "version: 2\ndomains: {d: {a: {policy: p}}}\npolicies:\n  p: {strategy: "+
			"leakyBucket, limit: 1, period: 1s, maxDelay: 5s}"), "n")
		n.ask("a")
		call := n.cfg.Gate.NewCall(t.Context(), "envoy", admission.Normal)
		defer call.Finish()
		if err := call.Admit(nil); err != nil {
			t.Fatal(err)
		}
		var delayed sync.WaitGroup
		delayed.Go(func() { _, _ = n.shouldRateLimit(call, request("a +1"), &access.Identity{}) })
		time.Sleep(500 * time.Millisecond)
		if got := n.cfg.Gate.Stats(admission.Normal).InProgress; got != 0 {
			t.Errorf("a call that a leaky bucket delays has the weight %d", got)
		}
		delayed.Wait()
	})
}

// One iteration is a request with two descriptors that is decided from credits, without gRPC.
func BenchmarkShouldRateLimit(b *testing.B) {
	n, req := startNode(b, fakecluster.FromFile(b, rules), "n"), request("wide=ann wide=bob")
	b.ReportAllocs()
	for b.Loop() {
		if _, err := n.shouldRateLimit(b.Context(), req, &access.Identity{}); err != nil {
			b.Fatal(err)
		}
	}
}
