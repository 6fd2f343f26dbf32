package server_test

import (
	"context"
	"crypto/rand"
	"fmt"
	"log/slog"
	"os"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/tkcoord/tkcoord/api/envoyv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/policyproto"
)

const reservingPolicies = `
version: 2
policies:
  requests: {strategy: fixedWindow, limit: 1000, period: 24h}
  tokens: {strategy: fixedWindow, limit: 1000, period: 24h}
  plan: {limit: 100, period: month, then: credits}
  credits: {limit: 0, period: never}
  calls: {concurrency: {limit: 2, perKey: true}}
  tried: {concurrency: {limit: 1, perKey: true}}
  paced: {strategy: leakyBucket, limit: 10, period: 1s, maxDelay: 1s}
domains:
  d:
    request: {policy: requests}
    user: {policy: tokens, reserveFor: 5m}
    user=banned: {deny: 1m}
    team: {policy: tokens, reserveFor: 1m}
    paid: {policy: plan, reserveFor: 5m}
    call: {policy: calls, reserveFor: 5m}
    pace: {policy: paced}
    old: {policy: tokens, refunds: true}
    trial: {policy: tried, reserveFor: 10s, shadow: true}
  other:
    user: {policy: tokens, reserveFor: 5m}
`

// A reservingEnvoy makes the two calls of requests in the domain d, at each node in turn.
type reservingEnvoy struct {
	reserver
	cluster *testcluster.Cluster
	conns   []*grpc.ClientConn
	sent    *atomic.Int64
	domain  string
	timeout time.Duration
}

func newReservingEnvoy(t *testing.T, c *testcluster.Cluster, nodes ...*testcluster.Node) reservingEnvoy {
	e := reservingEnvoy{reserver: reserverAt(t, nodes[0]), cluster: c, sent: new(atomic.Int64), domain: "d", timeout: 2 * time.Second}
	for _, n := range nodes {
		e.conns = append(e.conns, n.EnvoyConn())
	}
	for range nodes { // Short timeouts must not be spent on connecting.
		e.second("none", "")
	}
	return e
}

func runReservingEnvoy(t *testing.T, test func(reservingEnvoy)) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		c := testcluster.NewCluster(t, reservingPolicies, testcluster.WithNodes(3), testcluster.WithNodeRoundTrip(10*time.Millisecond))
		test(newReservingEnvoy(t, c, c.Nodes...))
	})
}

// call sends descriptors of the form KEY=VALUE or KEY=VALUE+HITS, which are separated by spaces.
func (e reservingEnvoy) call(ctx context.Context, descriptors string) (*envoyv1.RateLimitResponse, error) {
	req, res := &envoyv1.RateLimitRequest{Domain: e.domain}, new(envoyv1.RateLimitResponse)
	for word := range strings.FieldsSeq(descriptors) {
		entry, hits, hasHits := strings.Cut(word, "+")
		key, value, _ := strings.Cut(entry, "=")
		d := &envoyv1.Descriptor{Entries: []*envoyv1.Entry{{Key: key, Value: []byte(value)}}}
		if n, _ := strconv.ParseInt(hits, 10, 64); hasHits {
			d.HitsAddend, d.IsNegativeHits = wrapperspb.UInt64(uint64(max(n, -n))), n < 0
		}
		req.Descriptors = append(req.Descriptors, d)
	}
	ctx, cancel := context.WithTimeout(ctx, e.timeout)
	defer cancel()
	return res, e.conns[e.sent.Add(1)%int64(len(e.conns))].Invoke(ctx, envoyv1.ShouldRateLimit, req, res)
}

func reservationIn(res *envoyv1.RateLimitResponse) string {
	return res.GetDynamicMetadata().GetFields()["reservation"].GetStringValue()
}

// first makes a first call, and returns its reservation, or "" if the request is denied.
func (e reservingEnvoy) first(descriptors string) string {
	e.t.Helper()
	res, err := e.call(e.t.Context(), descriptors)
	if err != nil || (res.OverallCode == envoyv1.Code_CODE_OK) != (reservationIn(res) != "") {
		e.t.Errorf("%s: got %v, %v", descriptors, res, err)
	}
	return reservationIn(res)
}

func (e reservingEnvoy) second(reservation, descriptors string) {
	e.t.Helper()
	if _, err := e.call(e.t.Context(), descriptors+" tkcoord.reservation="+reservation); err != nil {
		e.t.Errorf("the second call with %s: %v", descriptors, err)
	}
}

func TestEnvoyReservationsKeepABudgetUnderParallelCalls(t *testing.T) {
	runReservingEnvoy(t, func(e reservingEnvoy) {
		var all sync.WaitGroup
		for range 40 {
			all.Go(func() {
				if reservation := e.first("request=ann user=ann+300"); reservation != "" {
					time.Sleep(time.Second)
					e.second(reservation, "user=ann+250")
				}
			})
		}
		all.Wait()
		e.wantCount("tokens", "ann", 750, 0)
		e.wantCount("requests", "ann", 3, 0) // A denied request is charged nothing.
	})
}

func TestEnvoySecondCalls(t *testing.T) {
	runReservingEnvoy(t, func(e reservingEnvoy) {
		for i, c := range []struct {
			name, first, second string
			user, team          int64
		}{
			{"a lower cost", "user=U+100", "user=U+30", 30, 0},
			{"a cost of 0", "user=U+100", "user=U+0", 0, 0},
			{"a cost beyond the limit", "user=U+100", "user=U+1000000000", 1000000000, 0},
			{"Envoy's value for NaN", "user=U+100", "user=U+9223372036854775807", 100, 0},
			{"no cost", "user=U+100", "", 100, 0},
			{"descriptors without costs", "user=U+100", "user=U call=U", 100, 0},
			{"an estimate of 0", "user=U+0", "user=U+30", 30, 0},
			{"two costs for one estimate", "user=U+100", "user=U+30 user=U+5", 35, 0},
			{"one cost for two estimates", "user=U+100 user=U+50", "user=U+30", 80, 0},
			{"two keys of one policy", "user=U+100 team=T+200", "team=T+7 user=U+9", 9, 7},
			{"the cost of one key is missing", "user=U+100 team=T+200", "team=T+7", 100, 7},
			{"a cost without an estimate", "user=U+100", "team=T+7 user=U+9", 9, 7},
		} {
			user, team := fmt.Sprint("user", i), fmt.Sprint("team", i)
			named := strings.NewReplacer("=U", "="+user, "=T", "="+team)
			e.t.Log(c.name)
			reservation := e.first(named.Replace("call=U " + c.first))
			e.wantCount("calls", user, 1, 0)
			for range 2 { // Envoy may retry a call. Only a cost without an estimate then counts twice.
				e.second(reservation, named.Replace(c.second))
				e.wantCount("tokens", user, c.user, 0)
				e.wantCount("tokens", team, c.team, 0)
				e.wantCount("calls", user, 0, 0)
				if strings.Contains(c.name, "without an estimate") {
					break
				}
			}
		}

		// Envoy has failed open. The second call of a denied request has no cost, and takes nothing.
		e.second("none", "user=open+2000 trial=open")
		e.wantCount("tokens", "open", 2000, 0)
		e.second("none", "user=denied")
		e.wantCount("tokens", "denied", 0, 0)

		// The descriptor of the reservation lacks apply_on_stream_done, so it is part of the first call.
		_, err := e.call(e.t.Context(), "user=early+100 call=early tkcoord.reservation=none")
		if !strings.Contains(fmt.Sprint(err), "apply_on_stream_done") {
			e.t.Errorf("got %v, want a refusal instead of a request without a permit", err)
		}
		e.wantCount("tokens", "early", 0, 0)

		if e.first("user=banned+1 call=banned request=banned") != "" {
			e.t.Error("a rule with deny has admitted a request")
		}
		e.wantCount("calls", "banned", 0, 0)
	})
}

func TestReservationsInShadowModeChangeNoOtherRule(t *testing.T) {
	runReservingEnvoy(t, func(e reservingEnvoy) {
		reservation := e.first("old=ann+0 trial=ann")
		e.wantCount("tried", "ann", 1, 0)
		res, err := e.call(e.t.Context(), "request=ann trial=ann")
		if shadow := res.GetDynamicMetadata().GetFields()["shadow"]; res.GetOverallCode() != envoyv1.Code_CODE_OK || shadow == nil {
			e.t.Errorf("got %v, %v, want an admission that the rule would have denied", res, err)
		}
		e.second(reservation, "old=ann+900")
		e.wantCount("tried", "ann", 0, 0)

		// A reported cost stays one, and a denied request makes no trial.
		if e.first("old=ann+500 trial=ann") != "" {
			e.t.Error("the cost beyond the limit was admitted")
		}
		e.wantCount("tokens", "ann", 1400, 0)
		e.wantCount("tried", "ann", 0, 0)

		reservation = e.first("trial=bob user=bob+100 call=bob")
		time.Sleep(4 * time.Minute)
		e.wantCount("calls", "bob", 1, 0)
		e.wantCount("tokens", "bob", 0, 100)
		e.second(reservation, "user=bob+1")
		e.wantCount("calls", "bob", 0, 0)
	})
}

func TestRefundsBesideAReservation(t *testing.T) {
	runReservingEnvoy(t, func(e reservingEnvoy) {
		e.second(e.first("user=ann+100 old=ann+50"), "old=ann+-20")
		e.wantCount("tokens", "ann", 130, 0)
	})
}

func TestOnlyItsDomainSettlesAReservation(t *testing.T) {
	runReservingEnvoy(t, func(e reservingEnvoy) {
		reservation, other := e.first("user=ann+100 call=ann"), e
		other.domain = "other"
		if _, err := other.call(e.t.Context(), "tkcoord.reservation="+reservation); err == nil {
			e.t.Error("another domain has settled the reservation")
		}
		id, _, _ := strings.Cut(reservation, "~")
		if _, err := e.Settle(e.t.Context(), &tkcoordv1.SettleRequest{Id: id, Costs: []int64{0}}); err == nil {
			e.t.Error("an application has settled the reservation")
		}
		e.wantCount("calls", "ann", 1, 0)
		e.cluster.ApplyPolicies(strings.Replace(reservingPolicies, "    call: {policy: calls, reserveFor: 5m}\n", "", 1))
		e.second(reservation, "user=ann+1")
		e.wantCount("calls", "ann", 0, 0)
	})
}

func TestEnvoyReservationsDrawOnABalance(t *testing.T) {
	runReservingEnvoy(t, func(e reservingEnvoy) {
		topUp := &tkcoordv1.TopUpKeyRequest{Policy: "credits", Key: "ann", Amount: 500, Reference: rand.Text()}
		if _, err := e.keys.TopUpKey(e.t.Context(), topUp); err != nil {
			e.t.Fatal(err)
		}
		first, second := e.first("paid=ann+300"), e.first("paid=ann+300")
		if second == "" || e.first("paid=ann+1") != "" {
			e.t.Error("an allowance of 100 and a balance of 500 must cover exactly 600")
		}
		e.second(first, "paid=ann+80")
		e.second(second, "paid=ann+70")
		e.wantCount("credits", "ann", 50, 0)
	})
}

func TestEnvoyReservationsExpire(t *testing.T) {
	runReservingEnvoy(t, func(e reservingEnvoy) {
		e.first("team=ann+100 call=ann")
		e.first("user=ann+100 call=ann")
		e.first("call=bob")
		time.Sleep(5*time.Minute - time.Second)
		e.wantCount("tokens", "ann", 100, 100) // The shorter reserveFor of the team does not shorten the permit.
		if e.first("call=ann") != "" {
			e.t.Error("a permit was freed before its reservation had ended")
		}
		time.Sleep(2 * time.Second)
		e.wantCount("tokens", "ann", 200, 0)
		e.wantCount("calls", "ann", 0, 0)
		res, err := tkcoordv1.NewAccessClient(e.cluster.Leader().Conn()).Diagnostics(e.t.Context(), new(tkcoordv1.DiagnosticsRequest))
		rules := res.GetExpiringRules()
		if len(rules) != 1 || rules[0].Domain != "d" || rules[0].Entries != "call" || rules[0].Expired != 3 {
			e.t.Errorf("the expiring rules are %v (%v), want the rule call", rules, err)
		}
	})
}

// Envoy gives up its first call at each phase of the commit, and of the wait for a leaky bucket. It sends a second call only if it
// has got a reservation.
func TestAbandonedFirstCallsLeaveNoReservation(t *testing.T) {
	runReservingEnvoy(t, func(e reservingEnvoy) {
		hasty, abandoned := e, 0
		for i := range 180 {
			ctx, hangUp := context.WithCancel(e.t.Context())
			after, descriptors := time.Duration(i/6)*time.Millisecond+time.Microsecond, "user=ann+100 call=ann"
			hasty.timeout = e.timeout
			switch {
			case i >= 150:
				_, _ = e.call(ctx, "pace=ann") // The next request must wait for its turn.
				after, descriptors = after*time.Duration(i-147)/8, descriptors+" pace=ann"
				time.AfterFunc(after, hangUp)
			case i%6 < 3:
				time.AfterFunc(after, hangUp)
			default:
				hasty.timeout = after
			}
			if res, err := hasty.call(ctx, descriptors); err == nil && reservationIn(res) != "" {
				e.second(reservationIn(res), "user=ann+0")
			} else {
				abandoned++
			}
			hangUp()
			time.Sleep(time.Second)
		}
		if abandoned < 50 || abandoned > 170 {
			e.t.Errorf("%d of 180 calls were abandoned, so the test misses some phases", abandoned)
		}
		e.wantCount("tokens", "ann", 0, 0)
		e.wantCount("calls", "ann", 0, 0)
	})
}

func TestEnvoyReservationsSurviveAFailover(t *testing.T) {
	runReservingEnvoy(t, func(e reservingEnvoy) {
		leader := e.cluster.Leader()
		follower := e.cluster.Nodes[0]
		if follower == leader {
			follower = e.cluster.Nodes[1]
		}
		e = newReservingEnvoy(e.t, e.cluster, follower)
		reservation := e.first("user=ann+100 call=ann")
		// The leader dies after it has replicated a second reservation, and before the follower learns of the result.
		time.AfterFunc(12*time.Millisecond, leader.Kill)
		e.timeout = 50 * time.Millisecond
		for _, descriptors := range []string{"user=ann+100 call=ann", "user=ann+30 tkcoord.reservation=" + reservation} {
			if res, err := e.call(e.t.Context(), descriptors); err == nil {
				e.t.Errorf("got %v without a leader", res)
			}
		}
		time.Sleep(10 * time.Second)
		e.wantCount("tokens", "ann", 30, 0)
		e.wantCount("calls", "ann", 0, 0)
	})
}

func TestSettlementOutlastsALostQuorum(t *testing.T) {
	runReservingEnvoy(t, func(e reservingEnvoy) {
		e = newReservingEnvoy(e.t, e.cluster, e.cluster.Nodes[0])
		reservation := e.first("user=ann+100 call=ann")
		for _, n := range e.cluster.Nodes[1:] {
			n.Kill()
		}
		time.Sleep(5 * time.Second) // A leader would keep the settlement in its log.
		if res, err := e.call(e.t.Context(), "user=ann+30 tkcoord.reservation="+reservation); err == nil {
			e.t.Errorf("got %v without a quorum", res)
		}
		time.Sleep(40 * time.Second)
		e.cluster.Nodes[1].Start()
		time.Sleep(15 * time.Second)
		e.wantCount("tokens", "ann", 30, 0)
		e.wantCount("calls", "ann", 0, 0)
	})
}

func TestEnvoyReservationsInARegion(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		root := testcluster.NewCluster(t, reservingPolicies)
		eu := newFarRegion(root, "eu")
		eu.ApplyPolicies(`
version: 2
policies:
  gpus: {concurrency: {limit: 1, perKey: true}}
domains:
  local:
    gpu: {policy: gpus, reserveFor: 5m}
`)
		time.Sleep(time.Second)
		e := newReservingEnvoy(t, eu, eu.Nodes...)
		reservation := e.first("user=ann+100 call=ann")
		time.Sleep(time.Minute)
		e.wantCount("calls", "ann", 1, 0)
		e.second(reservation, "user=ann+30")
		e.wantCount("calls", "ann", 0, 0)

		// Envoy gives up before, during and after the round trip to the root.
		for i := range time.Duration(12) {
			ctx, hangUp := context.WithCancel(t.Context())
			time.AfterFunc(i*farRoundTrip/8+time.Microsecond, hangUp)
			if res, err := e.call(ctx, "user=ann+100 call=ann"); err == nil {
				e.second(reservationIn(res), "user=ann+0")
			}
			time.Sleep(2 * time.Second)
			e.wantCount("tokens", "ann", 30, 0)
			e.wantCount("calls", "ann", 0, 0)
		}

		// The reservations under the region's own policies do not need the root.
		eu.PartitionFromParent()
		e.domain = "local"
		reservation = e.first("gpu=ann")
		if e.first("gpu=ann") != "" {
			t.Error("two requests are in flight under a limit of 1")
		}
		e.second(reservation, "")
		e.wantCount("gpus", "ann", 0, 0)
	})
}

func TestEnvoyReservationsAcrossClustersAreRefused(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const limit = "{strategy: fixedWindow, limit: 1000, period: 24h}"
		logFile, err := os.Create(filepath.Join(t.TempDir(), "log"))
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = logFile.Close() })
		root := testcluster.NewCluster(t, "version: 2\npolicies: {tokens: "+limit+"}")
		eu := newFarRegion(root, "eu", testcluster.WithLogger(slog.New(slog.NewTextHandler(logFile, nil))))
		apply := func(text string) error {
			file, err := policy.Parse("local", []byte("version: 2\n"+text))
			if err != nil {
				t.Fatal(err)
			}
			req := &tkcoordv1.ApplyPoliciesRequest{Local: true}
			for _, p := range file.Policies {
				req.Put = append(req.Put, policyproto.ToProto(p))
			}
			_, err = tkcoordv1.NewAdminClient(eu.Conn()).ApplyPolicies(t.Context(), req)
			return err
		}
		const own = "policies: {own: " + limit + "}\n"
		for _, rules := range []string{
			"{a: {policy: own, reserveFor: 1m}, b: {policy: tokens, reserveFor: 1m}}",
			"{a: {policy: own}, b: {policy: tokens, reserveFor: 1m}}",
			"{a: {policy: own, reserveFor: 1m, shadow: true}, b: {policy: tokens}}",
		} {
			err := apply(own + "domains: {d: " + rules + "}")
			wantTwoOwners(t, rules, err, "own", "tokens")
			namesDomain := strings.Contains(fmt.Sprint(err), `domain "d" has reserveFor`)
			if status.Code(err) != codes.InvalidArgument || !namesDomain || !strings.HasSuffix(err.Error(), "to another domain") {
				t.Errorf("%s: got %v, want an invalid request that names the domain and ends with its remedy", rules, err)
			}
		}
		eu.ApplyPolicies(`
version: 2
policies: {own: ` + limit + `, replaced: ` + limit + `}
domains:
  plain: {a: {policy: own}, b: {policy: tokens}}
  waiting: {a: {policy: missing}, b: {policy: tokens, reserveFor: 1m}}
  d:
    a: {policy: own, reserveFor: 1m}
    b: {policy: replaced}
    trial-a: {policy: own, reserveFor: 1m, shadow: true}
    trial-b: {policy: replaced, reserveFor: 1m, shadow: true}
`)
		wantTwoOwners(t, "a new policy", apply("policies: {missing: "+limit+"}"), "missing", "tokens")

		// The region cannot refuse a change of the root.
		root.ApplyPolicies("version: 2\npolicies: {replaced: " + limit + "}")
		time.Sleep(5 * time.Second)
		if err := apply("policies: {unrelated: " + limit + "}"); err != nil {
			t.Errorf("a change that has nothing to do with the domain: %v", err)
		}
		e := newReservingEnvoy(t, eu, eu.Nodes...)
		if res, err := e.call(t.Context(), "trial-a=k trial-b=k"); err != nil || res.OverallCode != envoyv1.Code_CODE_OK {
			t.Errorf("reservations in shadow mode: got %v, %v; want an admission", res, err)
		}
		log, err := os.ReadFile(logFile.Name())
		if want := `refusing a reservation of Envoy.*own.* of this region and .*replaced`; !regexp.MustCompile(want).Match(log) {
			t.Errorf("the log has no line that matches %s (%v):\n%s", want, err, log)
		}
		_, err = e.call(t.Context(), "a=k b=k")
		wantTwoOwners(t, "a call", err, "own", "replaced")
		if status.Code(err) != codes.InvalidArgument {
			t.Errorf("got %v, want an invalid request", err)
		}
		e.wantCount("own", "k", 0, 0)
		e.wantCount("replaced", "k", 0, 0)
	})
}
