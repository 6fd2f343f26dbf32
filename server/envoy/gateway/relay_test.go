package gateway

import (
	"context"
	"errors"
	"fmt"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/anypb"
	"google.golang.org/protobuf/types/known/fieldmaskpb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/tkcoord/tkcoord/api/envoyv1"
	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/policyproto"
	"github.com/tkcoord/tkcoord/server"
	"github.com/tkcoord/tkcoord/server/service"
)

// dailyPolicy returns the name of the policy for the rule daily(route) in the domain web.
func dailyPolicy(route string) string {
	return "envoy-gateway:main:default:eg:http/" + routeName(route) + "/rule-0-match-0/day"
}

func (f *fixture) setKeyLimit(policy, key string, limit int64) {
	f.Helper()
	_, err := tkcoordv1.NewKeysClient(f.cluster.Conn(withToken("ops"))).SetKeys(f.Context(), &tkcoordv1.SetKeysRequest{
		Policy: policy, Changes: []*tkcoordv1.KeyChange{
			{Key: key, Record: &tkcoordv1.KeyRecord{Limit: &limit}, UpdateMask: &fieldmaskpb.FieldMask{Paths: []string{"limit"}}},
		},
	})
	f.check(err)
}

func TestRulesApply(t *testing.T) {
	runFixture(t, func(f *fixture) {
		shadow, long := daily("shadow", 1), strings.Repeat("x", 300)
		shadow.Descriptors[0].ShadowMode = true
		r := f.startRelay("main", f.startController(
			domain(web, daily("a", 5), daily("*", 2), daily("closed", 0), shadow, daily(long+"1", 3), daily(long+"2", 4)),
			domain(long+"1", daily("a", 1)), domain(long+"2", daily("a", 2)),
		))
		r.wantAdmitted(request(web, "a", "ann"), 5)
		r.wantAdmitted(request(web, "a", "\xff*"), 5)
		r.wantAdmitted(request(web, "*", "ann"), 2)
		r.wantAdmitted(request(web, "no_rule", "ann"), unlimited) // The route for all hosts is no wildcard.
		r.wantAdmitted(request(web, "closed", "ann"), 0)
		r.wantAdmitted(request(web, "shadow", "ann"), unlimited)
		r.wantAdmitted(request(web, long+"1", "ann"), 3)
		r.wantAdmitted(request(web, long+"2", "ann"), 4)
		r.wantAdmitted(request(long+"1", "a", "ann"), 1)
		r.wantAdmitted(request(long+"2", "a", "ann"), 2)

		// A key is the header's value alone, so that operators can find it.
		f.setKeyLimit(dailyPolicy("+"), "ann", 3)
		r.wantAdmitted(request(web, "*", "ann"), 1)

		// A limit from metadata continues the rule's count if it has the same unit.
		req := request(web, "a", "ann")
		req.Descriptors[0].Limit = &envoyv1.Override{RequestsPerUnit: 7, Unit: envoyv1.Unit_UNIT_DAY}
		r.wantAdmitted(req, 2)
		req.Descriptors[0].Limit.Unit = envoyv1.Unit_UNIT_HOUR
		r.wantAdmitted(req, 7)

		req = request(web, "a", "bob")
		req.Descriptors[0].HitsAddend = wrapperspb.UInt64(2)
		r.wantAdmitted(req, 2)
		r.wantMetric("tkcoord_gateway_rejected_rules 0")
	})
}

func TestEditsResetNoCount(t *testing.T) {
	runFixture(t, func(f *fixture) {
		valid := domain(web, daily("a", 5), daily("b", 5))
		c := f.startController(valid, domain(shop, daily("a", 5)))
		r := f.startRelay("main", c)
		for i, edit := range []struct {
			snapshot []*envoyv1.DomainConfig
			admitted int // how many more requests a user gets who has used 5
		}{
			{[]*envoyv1.DomainConfig{domain(web, daily("b", 5))}, unlimited},
			{[]*envoyv1.DomainConfig{domain(shop, daily("a", 5))}, unlimited},
			{nil, unlimited},
			{[]*envoyv1.DomainConfig{domain(web, daily("a", 8))}, 3},
			{[]*envoyv1.DomainConfig{domain(web, daily("a", 2))}, 0},
			{[]*envoyv1.DomainConfig{domain(web, daily("a", 0))}, 0},
			{[]*envoyv1.DomainConfig{domain(web, perUser("a", 6, envoyv1.Unit_UNIT_HOUR))}, 6},
			{[]*envoyv1.DomainConfig{domain(web, perUser("a", 6, 99))}, 0},
		} {
			req := request(web, "a", fmt.Sprint("edit-", i))
			r.wantAdmitted(req, 5)
			c.publish(edit.snapshot...)
			r.wantAdmitted(req, edit.admitted)
			c.publish(valid)
			r.wantAdmitted(req, 0)
		}
	})
}

// A controller that restarts counts its versions from 1 again, and sends one gateway after another.
// The Envoys keep their configuration meanwhile, so the rules of the other gateways must stay in
// force.
func TestRestartsLiftNoLimit(t *testing.T) {
	runFixture(t, func(f *fixture) {
		c := f.startController(domain(web, daily("a", 5)), domain(shop, daily("a", 5)))
		r := f.startRelay("main", c)
		r.wantAdmitted(request(shop, "a", "ann"), 5)
		c.server.Stop()
		c.start()
		settle()
		c.publish(domain(web, daily("a", 6)))
		r.wantAdmitted(request(web, "a", "ann"), 6)
		r.wantAdmitted(request(shop, "a", "ann"), 0)

		r.stop()
		r = f.startRelay("main", c)
		c.publish()
		r.wantAdmitted(request(shop, "a", "bob"), 5)
		c.publish(domain(web, daily("a", 6)), domain(shop, daily("a", 5)))
		r.wantAdmitted(request(shop, "a", "ann"), 0)
		r.wantAdmitted(request(web, "a", "ann"), 0)

		// A relay also serves while there is no controller.
		c.server.Stop()
		r = f.startRelay("main", c)
		r.wantAdmitted(request(shop, "a", "cy"), 5)
		if code, _ := r.get("/healthcheck"); code != http.StatusOK {
			f.Errorf("the health check responds with %d", code)
		}
	})
}

func TestBadRulesAreReportedAndBlockNothing(t *testing.T) {
	runFixture(t, func(f *fixture) {
		addField := func(m proto.Message, number protowire.Number) {
			m.ProtoReflect().SetUnknown(protowire.AppendVarint(protowire.AppendTag(nil, number, protowire.VarintType), 1))
		}
		quota, nested, named := daily("quota", 1), daily("nested", 1), daily("named", 1)
		wildcard, unnamed := daily("wild", 1), daily("key", 1)
		addField(quota.Descriptors[0], 7)
		addField(nested, 8)
		addField(named.Descriptors[0].RateLimit, 5)
		wildcard.Descriptors[0].Value, unnamed.Descriptors[0].Key = "a*", ""
		newer := domain(shop, daily("a", 1))
		addField(newer, 4)
		c := f.startController(domain(shop, daily("a", 3)))
		r := f.startRelay("main", c)
		c.publish(domain(web, quota, nested, named, wildcard, unnamed, perUser("unit", 1, 0), daily("a", 5), daily("a", 6)), newer)

		r.wantAdmitted(request(web, "a", "ann"), 5)
		r.wantAdmitted(request(shop, "a", "ann"), 3)
		r.wantAdmitted(request(web, "quota", "ann"), unlimited)
		r.wantMetric("tkcoord_gateway_rejected_rules 8")
		responses, rejection := c.status()
		for _, want := range []string{
			"field 7 of its RateLimitDescriptor", "field 8 of its RateLimitDescriptor", "field 5 of its RateLimitPolicy",
			"field 4 of its RateLimitConfig", "a * is supported only", "an entry has no key", "the unit 0", "has the same descriptor",
		} {
			if !strings.Contains(rejection, want) || !strings.Contains(r.log.String(), want) {
				f.Errorf("the NACK or the log lacks %q: %s", want, rejection)
			}
		}
		time.Sleep(2 * resyncInterval)
		if now, _ := c.status(); now > responses+2 || strings.Count(r.log.String(), "level=ERROR") != 1 {
			f.Errorf("the relay has asked for %d more snapshots, or has repeated its error", now-responses)
		}

		c.publishResources(&anypb.Any{TypeUrl: envoyv1.DomainConfigType, Value: []byte{0xff}})
		r.wantMetric("tkcoord_gateway_rejected_rules 1")
		r.wantAdmitted(request(web, "a", "bob"), 5)
		c.publish(domain(web, daily("a", 5)))
		r.wantMetric("tkcoord_gateway_rejected_rules 0")
		if _, rejection := c.status(); rejection != "" {
			f.Errorf("a valid snapshot was rejected: %s", rejection)
		}
	})
}

func TestReplicasAgree(t *testing.T) {
	runFixture(t, func(f *fixture) {
		c := f.startController(domain(web, daily("a", 1), daily("b", 1)))
		stale, r := f.startRelay("main", c), f.startRelay("main", c)
		f.startRelay("main", c)
		before, _ := f.listPolicies("")
		c.publish(domain(web, daily("b", 2), daily("a", 2)), domain(shop, daily("a", 2)))

		// One replica silently loses the controller, and must not restore the rules that it knows.
		controllerIP, _, _ := strings.Cut(c.address, ":")
		f.network.SetCut(stale.ip, controllerIP, true)
		f.network.SetCut(controllerIP, stale.ip, true)
		c.publish(domain(web, daily("a", 3), daily("b", 2)), domain(shop, daily("a", 2)))
		time.Sleep(3 * resyncInterval)
		if after, _ := f.listPolicies(""); after != before+3 {
			f.Errorf("three changes of a domain have made %d versions", after-before)
		}
		stale.wantAdmitted(request(web, "a", "ann"), 3)
		r.wantAdmitted(request(web, "a", "ann"), 0)
		if !strings.Contains(stale.log.String(), "get a snapshot") {
			f.Error("the replica has not logged that it lacks the controller")
		}
	})
}

// A replica that is paused between its snapshot and its write does not overwrite a newer snapshot,
// not even for a moment.
func TestDelayedWriteIsRefused(t *testing.T) {
	runFixture(t, func(f *fixture) {
		c := f.startController(domain(web, daily("a", 1)))
		f.startRelay("main", c, intercept(tkcoordv1.Admin_ApplyPolicies_FullMethodName, func(invoke func() error) error {
			time.Sleep(5 * time.Second)
			return invoke()
		}))
		c.publish(domain(web, daily("a", 2)))
		r := f.startRelay("main", c)
		before, _ := f.listPolicies("")
		time.Sleep(resyncInterval)
		if after, _ := f.listPolicies(""); after != before {
			f.Errorf("the policies have changed %d times", after-before)
		}
		r.wantAdmitted(request(web, "a", "ann"), 2)
	})
}

// A relay that has rules from neither the controller nor the cluster would admit everything.
func TestRelayWithoutRulesIsNotReady(t *testing.T) {
	runFixture(t, func(f *fixture) {
		c := f.startController(domain(web, daily("a", 1)))
		c.server.Stop()
		r := f.startRelay("main", c)
		if code, _ := r.get("/healthcheck"); code != http.StatusServiceUnavailable {
			f.Errorf("without a controller, the health check responds with %d", code)
		}
		c.start()
		time.Sleep(2 * retryInterval)
		if code, _ := r.get("/healthcheck"); code != http.StatusOK {
			f.Errorf("with a controller, the health check responds with %d", code)
		}
	})
}

func TestEndlessConflictsAreLogged(t *testing.T) {
	runFixture(t, func(f *fixture) {
		limit := uint32(1)
		changeAnotherPolicy := intercept(tkcoordv1.Admin_ApplyPolicies_FullMethodName, func(invoke func() error) error {
			limit++
			put := []*tkcoordv1.Policy{policyproto.ToProto(policy.NewFixedWindow("busy", limit, 1000))}
			_, _ = f.admin.ApplyPolicies(f.Context(), &tkcoordv1.ApplyPoliciesRequest{Put: put}) // It fails once the test has ended.
			return invoke()
		})
		r := f.startRelay("main", f.startController(domain(web, daily("a", 1))), changeAnotherPolicy)
		time.Sleep(2 * maxConflicts * roundInterval)
		if !strings.Contains(r.log.String(), "others have changed the cluster's policies") {
			f.Error("the log does not say why the rules are not applied")
		}
	})
}

// The policy file of a standalone node has no say in the relay's policies, even while it is invalid.
func TestPolicyFileDoesNotStopTheRelay(t *testing.T) {
	file := &service.PolicyFile{
		Path: "policies.yaml", FormatCommand: func([]string) string { return "" },
		Read: func(context.Context) (service.PolicyFileContent, error) {
			return service.PolicyFileContent{}, errors.New("the file is missing")
		},
	}
	runFixture(t, func(f *fixture) {
		r := f.startRelay("main", f.startController(domain(web, daily("a", 2))))
		r.wantAdmitted(request(web, "a", "ann"), 2)
	}, testcluster.WithNodes(1), testcluster.WithServerConfig(func(cfg *server.Config) { cfg.PolicyFile = file }))
}

// intercept returns a change of the configuration that passes each attempt to call a method of a
// node through f.
func intercept(method string, f func(invoke func() error) error) func(*Config) {
	return func(cfg *Config) {
		cfg.NodeOptions = append(cfg.NodeOptions, grpc.WithChainUnaryInterceptor(func(
			ctx context.Context, called string, req, res any, conn *grpc.ClientConn, invoker grpc.UnaryInvoker, options ...grpc.CallOption,
		) error {
			invoke := func() error { return invoker(ctx, called, req, res, conn, options...) }
			if called != method {
				return invoke()
			}
			return f(invoke)
		}))
	}
}

func TestInstallationsAreSeparate(t *testing.T) {
	runFixture(t, func(f *fixture) {
		c := f.startController(domain(web, daily("a", 2)))
		main, other := f.startRelay("main", c), f.startRelay("other", f.startController(domain(web, daily("a", 3))))
		main.wantAdmitted(request(web, "a", "ann"), 2)
		c.publish()
		other.wantAdmitted(request(web, "a", "ann"), 3)

		// A relay with the credential of another installation does not become healthy, and decides
		// nothing.
		wrong := f.startRelay("main", c, func(cfg *Config) { cfg.Name = "other" })
		_, err := wrong.call(request(web, "a", "bob"))
		code, _ := wrong.get("/healthcheck")
		if code != http.StatusServiceUnavailable || status.Code(err) != codes.PermissionDenied {
			f.Errorf("the health check responds with %d, and the call with %v", code, err)
		}
		if !strings.Contains(wrong.log.String(), "envoy-gateway:other:*") {
			f.Error("the log does not name the policies that the credential lacks")
		}
		// Nor does one that cannot reach a listener for Envoy.
		wrong = f.startRelay("main", c, func(cfg *Config) { cfg.EnvoyAddresses = []string{cfg.NodeAddresses[0] + "9"} })
		if code, _ := wrong.get("/healthcheck"); code != http.StatusServiceUnavailable {
			f.Errorf("the health check responds with %d", code)
		}
	})
}

func TestChangesOfOthersAreRepaired(t *testing.T) {
	runFixture(t, func(f *fixture) {
		r := f.startRelay("main", f.startController(domain(web, daily("a", 5)), domain(shop, daily("a", 5))))
		replace := func(p policy.Policy, deleted ...string) {
			_, err := f.admin.ApplyPolicies(f.Context(), &tkcoordv1.ApplyPoliciesRequest{
				Put: []*tkcoordv1.Policy{policyproto.ToProto(p)}, Delete: deleted, ForgetUsage: []string{"*"},
			})
			f.check(err)
			settle()
		}
		replace(policy.NewFixedWindow(dailyPolicy("a"), 9, 86_400_000), "envoy-gateway:main:default:shop:http/")
		time.Sleep(resyncInterval)
		r.wantAdmitted(request(web, "a", "ann"), 5)
		r.wantAdmitted(request(shop, "a", "ann"), 5)

		// The relay does not repair a change if that would reset counts. It reports the domain, and
		// goes on with the others.
		replace(policy.NewFixedWindow(dailyPolicy("a"), 9, 3_600_000), "envoy-gateway:main:default:shop:http/")
		r.wantAdmitted(request(web, "a", "bob"), 9)
		time.Sleep(resyncInterval)
		r.wantAdmitted(request(web, "a", "bob"), 0)
		r.wantAdmitted(request(shop, "a", "bob"), 5)
		r.wantMetric("tkcoord_gateway_rejected_rules 1")
	})
}

func TestFailover(t *testing.T) {
	runFixture(t, func(f *fixture) {
		c := f.startController(domain(web, daily("a", 5)))
		var losesResponses atomic.Bool
		r := f.startRelay("main", c, intercept(envoyv1.ShouldRateLimit, func(invoke func() error) error {
			if err := invoke(); err != nil || !losesResponses.Load() {
				return err
			}
			return status.Error(codes.Unavailable, "the connection was reset")
		}))

		// A call that a node has received is not repeated, and Envoy learns of the error.
		losesResponses.Store(true)
		if _, err := r.call(request(web, "a", "lost")); status.Code(err) != codes.Unavailable {
			f.Fatalf("got %v, want the error", err)
		}
		losesResponses.Store(false)
		r.wantAdmitted(request(web, "a", "lost"), 4)
		r.wantMetric(`tkcoord_gateway_calls_total{code="Unavailable"} 1`)

		// A node that is cut off from the others still accepts connections, but gets no more calls.
		f.cluster.Leader().Isolate()
		time.Sleep(10 * time.Second)
		r.wantAdmitted(request(web, "a", "isolated"), 5)
		f.cluster.Heal()
		time.Sleep(10 * time.Second)

		for i, n := range f.cluster.Nodes {
			n.Kill()
			time.Sleep(3 * time.Second)
			c.publish(domain(web, daily("a", uint32(6+i))))
			r.wantAdmitted(request(web, "a", n.Name), 6+i)
			n.Start()
			time.Sleep(3 * time.Second)
		}

		// Without a cluster, Envoy gets an error and applies its failure mode. A restart of the
		// relay would not help.
		for _, n := range f.cluster.Nodes {
			n.Kill()
		}
		settle()
		_, err := r.call(request(web, "a", "outage"))
		if code, _ := r.get("/healthcheck"); status.Code(err) != codes.Unavailable || code != http.StatusOK {
			f.Errorf("the health check responds with %d, and the call with %v", code, err)
		}
	}, testcluster.WithNodes(3))
}

// A node can stop between the relay's choice and the call.
func TestUnsentCallGoesToAnotherNode(t *testing.T) {
	runFixture(t, func(f *fixture) {
		var victim atomic.Pointer[testcluster.Node]
		r := f.startRelay("main", f.startController(domain(web, daily("a", 5))),
			intercept(envoyv1.ShouldRateLimit, func(invoke func() error) error {
				if n := victim.Swap(nil); n != nil {
					n.Kill()
					time.Sleep(time.Millisecond)
				}
				return invoke()
			}))
		follower := 0
		if f.cluster.Leader() == f.cluster.Nodes[0] {
			follower = 1
		}
		victim.Store(f.cluster.Nodes[follower])
		r.deciders.turn.Store(uint64(follower + 2)) // The next call is the follower's turn.
		r.wantAdmitted(request(web, "a", "ann"), 5)
	}, testcluster.WithNodes(3))
}

func TestRemovalDuringAnOutage(t *testing.T) {
	runFixture(t, func(f *fixture) {
		c := f.startController(domain(web, daily("a", 5)), domain(shop, daily("a", 5)))
		r := f.startRelay("main", c)
		f.cluster.Nodes[0].Kill()
		c.publish(domain(web, daily("a", 6)))
		f.cluster.Nodes[0].Start()
		time.Sleep(5 * retryInterval)
		r.wantAdmitted(request(web, "a", "ann"), 6)
		r.wantAdmitted(request(shop, "a", "ann"), unlimited)
	})
}

// A rule may return while the cluster looks for the usage of its expired policy.
func TestReturnedRuleKeepsItsPolicy(t *testing.T) {
	runFixture(t, func(f *fixture) {
		c := f.startController(domain(web, daily("a", 5), daily("b", 5)))
		r := f.startRelay("main", c)
		c.publish(domain(web, daily("a", 5)))
		version, names := f.listPolicies(dailyPolicy("b"))
		c.publish(domain(web, daily("a", 5), daily("b", 5)))
		if err := r.deleteUnusedPolicies(f.Context(), expiredPolicies{version, names}); reason.Of(err) != reason.PolicyVersion {
			f.Errorf("got %v, want a refusal", err)
		}
		r.wantAdmitted(request(web, "b", "ann"), 5)
	})
}

func TestRelayServesWhileItsPodTerminates(t *testing.T) {
	runFixture(t, func(f *fixture) {
		r := f.startRelay("main", f.startController(domain(web, daily("a", 5))))
		go r.stop()
		time.Sleep(3 * time.Second)
		r.wantAdmitted(request(web, "a", "ann"), 5)
		time.Sleep(shutdownDelay)
	})
}

func TestRoomForPolicies(t *testing.T) {
	const name = "envoy-gateway:main:d"
	current, problems := translateConfig(name, domain(web, daily("a", 1), daily("b", 1)), nil, 8)
	if len(current) != 8 || len(problems) != 1 || !strings.Contains(problems[0].Error(), "/b,rule-0-match-0\": there is no room") {
		t.Errorf("got %d policies and the problems %v, want the second rule rejected", len(current), problems)
	}
	if policies, problems := translateConfig(name, domain(web, daily("a", 1)), nil, 6); policies != nil || len(problems) != 1 {
		t.Errorf("got %d policies and the problems %v, want the domain rejected", len(policies), problems)
	}
}
