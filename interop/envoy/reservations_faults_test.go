package envoy

import (
	"context"
	"math/rand/v2"
	"net/http"
	"os/exec"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/jepsen/host"
)

// shortReservations are the edits with which a test can wait for reservations to expire.
var shortReservations = append([]string{"reserveFor: 5m", "reserveFor: 12s", "290s", "6s"}, manyRequests...)

func skipUnlessLong(t *testing.T) {
	if !*long {
		t.Skip("kills programs or waits for reservations to expire; run it with -long")
	}
}

// startCrowd keeps sending calls of a user from several clients, until the function that it returns is called. The calls are
// whole or streamed, cost at most the estimate, and complete, break, lack a usage, run into a timeout or are abandoned.
func (g *gateway) startCrowd(user string) (stop func()) {
	ctx, cancel := context.WithCancel(g.t.Context())
	var clients sync.WaitGroup
	for i := range 3 * maxCalls {
		random := rand.New(rand.NewPCG(1, uint64(i)))
		clients.Go(func() {
			for ctx.Err() == nil {
				c, patience := chat{Tokens: 1 + random.IntN(estimate), Stream: random.IntN(2) == 0, UsageSoFar: true}, time.Minute
				switch random.IntN(12) {
				case 0:
					c.Waits = true
				case 1, 2, 3:
					c.Waits, patience = true, time.Duration(100+random.IntN(100))*time.Millisecond
				case 4:
					c.Breaks = true
				case 5:
					c.Usage = "-1"
				}
				callCtx, hangUp := context.WithTimeout(g.t.Context(), patience)
				if g.call(callCtx, user, c) != http.StatusOK {
					time.Sleep(5 * time.Millisecond)
				}
				hangUp()
			}
		})
	}
	return func() {
		cancel()
		clients.Wait()
	}
}

// A crowd exceeds neither limit while the leader, a follower and an Envoy are killed, and nothing stays held afterwards.
func TestReservationsUnderFaults(t *testing.T) {
	skipUnlessLong(t)
	const budget = 99_000_000
	g := startGateway(t, 2, append([]string{"timeout: 0s", "timeout: 0.3s", "limit: 1000000,", "limit: 99000000,"},
		shortReservations...)...)
	stopCrowd := g.startCrowd("ann")
	awaitCalls := func() {
		want := g.server.counts("ann").requests + 50
		await(t, "the server gets more calls", func() bool { return g.server.counts("ann").requests >= want })
	}
	for _, victim := range []func() *host.Process{
		func() *host.Process { return g.leader().Process },
		func() *host.Process { return g.follower().Process },
		func() *host.Process { return g.envoys[0].Process },
	} {
		awaitCalls()
		kill(t, time.Second, victim())
		g.envoys[0].await(t)
	}
	awaitCalls()
	stopCrowd()
	g.awaitNoReservations("ann")
	t.Logf("the server has seen %+v, and %d reservations have expired", g.server.counts("ann"), g.expiredReservations("chat-tokens"))
	impatient := g.envoys
	g.envoys = []*proxy{g.startChatEnvoy(shortReservations...)} // These calls must not run into the route's timeout.
	g.requireAllPermits("ann")

	// One large call leaves room for a few more, for which the crowd then competes.
	g.call(t.Context(), "ann", chat{Tokens: budget - g.awaitNoReservations("ann").Used - 10*estimate})
	g.awaitNoReservations("ann")
	g.envoys = impatient
	stopCrowd = g.startCrowd("ann")
	await(t, "the budget is used up", func() bool { return g.key("chat-tokens", "ann").Used > budget-estimate })
	stopCrowd()
	charged, seen := g.awaitNoReservations("ann").Used, g.server.counts("ann")
	if seen.tokens > charged || charged > budget || seen.peak > maxCalls {
		t.Errorf("the server has seen %+v, and %d of %d tokens are charged", seen, charged, budget)
	}
}

func (g *gateway) follower() *node {
	leader := g.leader()
	return &g.nodes[slices.IndexFunc(g.nodes, func(n node) bool { return n.Node != leader.Node })]
}

// The second calls find the remaining nodes, also during an election. Without a cluster, no call reaches the server.
func TestReservationsSurviveKilledNode(t *testing.T) {
	skipUnlessLong(t)
	g := startGateway(t, 1, manyRequests...)
	for i, victim := range []func() *node{g.follower, g.leader} {
		b, n := g.startBurst("ann", 2*maxCalls, chat{Tokens: 600, Stream: true}), victim()
		check(t, n.Kill())
		b.finish()
		if got, want := g.awaitNoReservations("ann").Used, (i+1)*maxCalls*600; got != want {
			t.Errorf("%d tokens are charged, want %d", got, want)
		}
		g.requireAllPermits("ann")
		check(t, n.Start())
		g.envoys[0].await(t)
	}
	for _, n := range g.nodes {
		check(t, n.Kill())
	}
	if status := g.call(t.Context(), "bob", chat{}); status != http.StatusServiceUnavailable || g.server.counts("bob").requests != 0 {
		t.Errorf("without a cluster, a call gets the status %d, and the server has seen %+v", status, g.server.counts("bob"))
	}
}

// doctor returns the output of tkcoord doctor as one line.
func (g *gateway) doctor() string {
	out, _ := exec.CommandContext(g.t.Context(), tkcoord(g.t), "doctor", "--addr", g.leader().GRPC).CombinedOutput() // Warnings fail it.
	return strings.Join(strings.Fields(string(out)), " ")
}

// Reservations without a second call last until their TTL. The metric counts them, and doctor names their rules.
func TestReservationsExpire(t *testing.T) {
	skipUnlessLong(t)
	_, config := recipe(t)
	secondCall := config[strings.Index(config, "# After the call"):strings.Index(config, "\n              - match: { prefix: / }")]
	for name, edits := range map[string][]string{"killed Envoy": nil, "no second call": {secondCall, ""}} {
		t.Run(name, func(t *testing.T) {
			g := startGateway(t, 1, slices.Concat(edits, shortReservations)...)
			if out := g.doctor(); strings.Contains(out, "reservations of the rule") {
				t.Errorf("doctor warns before any reservation has expired:\n%s", out)
			}
			sound, begin := g.startChatEnvoy(shortReservations...), time.Now()
			b := g.startBurst("ann", maxCalls, chat{Tokens: 600})
			if edits == nil {
				check(t, g.envoys[0].Kill())
			}
			b.finish()
			g.envoys[0] = sound
			await(t, "a call is admitted", func() bool {
				time.Sleep(100 * time.Millisecond)
				return g.call(t.Context(), "ann", chat{}) == http.StatusOK
			})
			// The cluster clock may catch up a little with the wall clock.
			if waited := time.Since(begin); waited < 11*time.Second || *quiet && waited > 14*time.Second {
				t.Errorf("reservations of 12 s have lasted for %v", waited)
			}
			if got := g.awaitNoReservations("ann").Used; got != maxCalls*estimate {
				t.Errorf("%d tokens are charged, want the estimates of %d calls", got, maxCalls)
			}
			for rule, policy := range map[string]string{"tokens": "chat-tokens", "calls": "chat-calls"} {
				await(t, "the metric of "+policy+" counts the reservations", func() bool {
					return g.expiredReservations(policy) >= maxCalls
				})
				if got := g.expiredReservations(policy); got != maxCalls {
					t.Errorf("the metric of %s counts %d expired reservations, want %d", policy, got, maxCalls)
				}
				if out := g.doctor(); !strings.Contains(out, `reservations of the rule "`+rule+`" in the domain "llm" have expired`) {
					t.Errorf("doctor does not name the rule %s:\n%s", rule, out)
				}
			}
			g.requireAllPermits("ann")
		})
	}
}

// A client that hangs up while the response to the first call is on its way leaves a reservation until its TTL. The test aims at that
// moment, and logs how often it hits.
func TestReservationsAfterEarlyHangUps(t *testing.T) {
	skipUnlessLong(t)
	const calls = 1000
	g := startGateway(t, 1, append([]string{"limit: 4,", "limit: 2000,", "limit: 1000000,", "limit: 99000000,"}, shortReservations...)...)
	var latencies []time.Duration
	for range 21 {
		begin := time.Now()
		g.call(t.Context(), "bob", chat{})
		latencies = append(latencies, time.Since(begin))
	}
	slices.Sort(latencies)
	span := 2 * latencies[len(latencies)/2]
	for i := range calls {
		ctx, hangUp := context.WithTimeout(t.Context(), span*time.Duration(i)/calls)
		g.call(ctx, "ann", chat{Tokens: 600, Waits: true})
		hangUp()
		time.Sleep(span / 2)
	}
	charged, seen := g.awaitNoReservations("ann").Used, g.server.counts("ann")
	time.Sleep(2 * time.Second) // The metric is not updated at once.
	t.Logf("of %d hang-ups within %v, %d have reached the server, %d are charged, and %d have left a reservation until its TTL",
		calls, span, seen.requests, charged/estimate, g.expiredReservations("chat-tokens"))
	if seen.requests == 0 || charged < seen.requests*estimate {
		t.Errorf("the server has seen %+v, and %d tokens are charged", seen, charged)
	}
}
