//go:build slow

package gateway

import (
	"fmt"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/api/envoyv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/policyproto"
	"github.com/tkcoord/tkcoord/server"
)

func TestRetention(t *testing.T) {
	// The cluster's day ends 90 minutes after the start.
	lateEvening := testcluster.WithServerConfig(func(cfg *server.Config) {
		cfg.Node.Clocks.Wall = func() clock.Millis { return clock.Millis(time.Now().Add(22*time.Hour + 30*time.Minute).UnixMilli()) }
	})
	runFixture(t, func(f *fixture) {
		start := time.Now()
		sleepUntil := func(minute time.Duration) { time.Sleep(time.Until(start.Add(minute * time.Minute))) }
		kept := daily("kept", 5)
		c := f.startController(
			domain(web, kept, daily("idle", 5), daily("used", 5), daily("record", 5), daily("back", 5)), domain(shop, kept))
		r := f.startRelay("main", c)
		r.wantAdmitted(request(web, "used", "ann"), 5)
		f.setKeyLimit(dailyPolicy("record"), "ann", 7)

		// The domain shop is removed while the controller is down, so the relay cannot tell that
		// from a partial snapshot.
		c.server.Stop()
		c.start()
		c.publish(domain(web, kept))
		sleepUntil(15)
		c.publish(domain(web, kept, daily("back", 5)))
		c.publish(domain(web, kept))

		sleepUntil(59)
		f.wantPolicies(":eg:", 7+5)
		f.wantPolicies(":shop:", 7+1)
		sleepUntil(62)
		f.wantPolicies("/idle/", 0)
		f.wantPolicies(":shop:", 0)
		sleepUntil(74)
		f.wantPolicies("/back/", 1)
		sleepUntil(89)
		f.wantPolicies("/back/", 0)
		f.wantPolicies("/used/", 1)
		sleepUntil(102)
		f.wantPolicies("/used/", 0)
		f.wantPolicies("/record/", 1)
		f.wantPolicies("", 1+7+2)
		r.wantAdmitted(request(web, "kept", "ann"), 5)
	}, lateEvening)
}

// The time in which the relay has seen no snapshots does not count as an absence.
func TestOutageRestartsTheRetention(t *testing.T) {
	runFixture(t, func(f *fixture) {
		c := f.startController(domain(web, daily("a", 5), daily("b", 5)))
		f.startRelay("main", c)
		c.publish(domain(web, daily("a", 5)))
		for range 3 { // In a longer outage, gRPC would close the idle connection to the controller.
			f.cluster.Nodes[0].Kill()
			time.Sleep(retention / 3)
			f.cluster.Nodes[0].Start()
			time.Sleep(resyncInterval)
		}
		c.publish(domain(web, daily("a", 5), daily("c", 5)))
		f.wantPolicies("/day", 3)
	})
}

func TestFullCluster(t *testing.T) {
	runFixture(t, func(f *fixture) {
		c := f.startController(domain(web, daily("a", 1), daily("b", 1)))
		r := f.startRelay("main", c)
		req := new(tkcoordv1.ApplyPoliciesRequest)
		for i := range policy.MaxPolicies - 1 - 7 - 2 {
			req.Put = append(req.Put, policyproto.ToProto(policy.NewFixedWindow(fmt.Sprint("other-", i), 1, 1000)))
		}
		_, err := f.admin.ApplyPolicies(f.Context(), req)
		f.check(err)
		c.publish(domain(shop, daily("a", 1)), domain(web, daily("new", 1), daily("a", 2), perUser("b", 3, envoyv1.Unit_UNIT_HOUR)))
		r.wantAdmitted(request(web, "a", "ann"), 2)
		r.wantAdmitted(request(web, "b", "ann"), 1)
		r.wantMetric("tkcoord_gateway_rejected_rules 3")
	})
}

func TestInstallationLeavesRoomForOthers(t *testing.T) {
	runFixture(t, func(f *fixture) {
		many := domain(web)
		for i := range maxPolicies {
			many.Descriptors = append(many.Descriptors, daily(fmt.Sprint(i), 1))
		}
		r := f.startRelay("main", f.startController(many))
		f.wantPolicies("envoy-gateway:", maxPolicies)
		r.wantMetric("tkcoord_gateway_rejected_rules 7")
		r.wantAdmitted(request(web, "0", "ann"), 1)
	})
}
