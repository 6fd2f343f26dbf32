//go:build slow

package acceptance

import (
	"errors"
	"fmt"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
)

const leasedQuota = "limit: 1000000, period: month, leasing: {}"

// runLateInMonth is like runBeforeEndOfMonth, and starts the cluster the given time before endOfJanuary.
func runLateInMonth(t *testing.T, before time.Duration, spec string, test func(*testing.T, *testcluster.Cluster)) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		time.Sleep(time.Until(endOfJanuary) - before)
		test(t, testcluster.NewCluster(t, policyFile(map[string]string{"month": spec}), testcluster.WithNodes(3)))
	})
}

func statusOfAnn(t *testing.T, keys *edge.Keys) edge.KeyStatus {
	t.Helper()
	s, err := keys.Get(t.Context(), "month", "ann")
	must(t, err)
	return s
}

// expectHonestBill checks that the only listed key has not used more in January than the clients have counted, that it can have used as
// much, and that the list is incomplete for exactly the given reasons.
func expectHonestBill(t *testing.T, keys *edge.Keys, admitted int64, wantReasons ...string) (p edge.PreviousPeriod) {
	t.Helper()
	var reasons []string
	for s, err := range keys.List(t.Context(), "month", edge.KeyQuery{Select: edge.KeysWithPrevious}) {
		if incomplete, ok := errors.AsType[*edge.IncompleteError](err); ok {
			for _, x := range incomplete.Reasons {
				reasons = append(reasons, x.Reason)
			}
			break
		}
		must(t, err)
		p = s.Previous
	}
	if !p.End.Equal(endOfJanuary) || p.Used > admitted || admitted > p.Used+p.Assumed+p.Unreported || !slices.Equal(reasons, wantReasons) {
		t.Errorf("%d admitted requests are billed as %+v, with the reasons %q, want %q", admitted, p, reasons, wantReasons)
	}
	return p
}

func destroyRegion(t *testing.T, root, region *testcluster.Cluster, trustsReports bool) {
	t.Helper()
	for _, n := range region.Nodes {
		n.Kill()
	}
	time.Sleep(15 * time.Second)
	cmd := fsm.ChangeRegion{Action: fsm.DestroyRegion, Name: "eu", TrustsReports: trustsReports}
	applied, err := root.Leader().Server().Node().Propose(t.Context(), cmd)
	must(t, errors.Join(err, applied.Err))
	time.Sleep(5 * time.Second)
}

func TestCreditsOfCrashedHoldersAreAssumed(t *testing.T) {
	const admitted = 3000
	crashEdges := func(t *testing.T, c *testcluster.Cluster) {
		f := newFleet(3, []*testcluster.Cluster{c}, limiterClient)
		admit(t, f.clients, "ann", admitted, time.Millisecond)
		f.kill()
	}
	for name, crash := range map[string]func(*testing.T, *testcluster.Cluster){
		"SDK processes": crashEdges,
		"SDK processes in a region": func(t *testing.T, c *testcluster.Cluster) {
			crashEdges(t, c.NewRegion("eu", testcluster.WithRoundTrip(20*time.Millisecond)))
		},
		"a node": func(t *testing.T, c *testcluster.Cluster) {
			admit(t, httpCheck.newClients(c, 3), "ann", admitted, time.Millisecond)
			c.Nodes[1].Kill()
		},
	} {
		t.Run(name, func(t *testing.T) {
			runLateInMonth(t, 25*time.Minute, leasedQuota, func(t *testing.T, c *testcluster.Cluster) {
				crash(t, c)
				time.Sleep(untilSessionsEnd + time.Minute)
				keys := c.NewEdge().Keys()
				s := statusOfAnn(t, keys)
				if s.Used > admitted || s.Used+s.Assumed <= admitted || s.Leased != 0 || s.Remaining != s.Limit-s.Used-s.Assumed {
					t.Fatalf("%d admitted requests are shown as %+v", admitted, s)
				}
				released, err := keys.ReleaseAssumed(t.Context(), "month", edge.ReleaseOptions{})
				after := statusOfAnn(t, keys)
				if err != nil || released.Keys != 1 || released.Units != s.Assumed || after.Remaining != s.Limit-s.Used {
					t.Errorf("the release has returned %+v, %v, and has left %+v", released, err, after)
				}
				time.Sleep(time.Until(endOfJanuary) + 2*time.Minute) // A home has then reported.
				expectHonestBill(t, keys, admitted, "assumed")
			})
		})
	}
}

func TestExpiredLeasesOfARateAreAssumedThroughRegions(t *testing.T) {
	const admitted, spec = 3000, "strategy: slidingWindow, limit: 1000000, period: 24h"
	for _, depth := range []int{1, 2} {
		t.Run(fmt.Sprint("depth ", depth), func(t *testing.T) {
			runLateInMonth(t, time.Hour, spec, func(t *testing.T, root *testcluster.Cluster) {
				region := root
				for i := range depth {
					region = region.NewRegion(fmt.Sprint("region-", i))
				}
				f := newFleet(3, []*testcluster.Cluster{region}, limiterClient)
				admit(t, f.clients, "ann", admitted, time.Millisecond)
				f.kill()
				time.Sleep(time.Minute)
				if s := statusOfAnn(t, root.NewEdge().Keys()); s.Used > admitted || s.Used+s.Assumed <= admitted || s.Leased != 0 {
					t.Errorf("%d admitted requests are shown as %+v", admitted, s)
				}
			})
		})
	}
}

// One edge crashes while another keeps the key busy, so that each region on the way to the root remains a holder.
func TestHoldingsOfRegionsShowAssumedUnitsSeparately(t *testing.T) {
	for name, tt := range map[string]struct {
		spec         string
		untilAssumed time.Duration
	}{
		"quota": {leasedQuota, untilSessionsEnd + time.Minute},
		"rate":  {"strategy: slidingWindow, limit: 1000000, period: 24h", time.Minute},
	} {
		t.Run(name, func(t *testing.T) {
			runLateInMonth(t, time.Hour, tt.spec, func(t *testing.T, root *testcluster.Cluster) {
				const beforeCrash, interval = 3000, 500 * time.Millisecond
				parent := root.NewRegion("eu")
				region := parent.NewRegion("paris")
				f, survivor := newFleet(1, []*testcluster.Cluster{region}, limiterClient), region.NewEdge()
				must(t, survivor.Limiter("month").SetBatch(edge.Batch{Size: 50}))
				admit(t, f.clients, "ann", beforeCrash, time.Millisecond)
				f.kill()
				afterCrash := int(tt.untilAssumed / interval)
				admit(t, []client{limiterClient(survivor)}, "ann", afterCrash, interval)

				s, admitted := statusOfAnn(t, root.NewEdge().Keys()), int64(beforeCrash+afterCrash)
				if len(s.Holders) != 1 || s.Assumed == 0 {
					t.Fatalf("the test needs assumed units, and the region as the only holder: %+v", s)
				}
				if h := s.Holders[0]; h.Used > s.Used || h.Assumed != s.Assumed {
					t.Errorf("the key has %d used and %d assumed units, and its holder is %+v", s.Used, s.Assumed, h)
				}
				for _, c := range []*testcluster.Cluster{root, parent} {
					res, err := tkcoordv1.NewRegionsClient(c.Leader().Conn()).Get(t.Context(), &tkcoordv1.RegionsGetRequest{Holdings: true})
					must(t, err)
					if h := res.Regions[0].Holdings[0]; h.Used > admitted || h.Assumed != s.Assumed {
						t.Errorf("%s has admitted %d units and assumed %d, and holds %v", res.Regions[0].Name, admitted, s.Assumed, h)
					}
				}
			})
		})
	}
}

// The edge runs low on credits during the partition, so it keeps trying to report what it has spent. It learns only from the response
// that its session has ended, so its last credit stays assumed.
func TestEdgeThatReturnsTurnsAssumedIntoUsed(t *testing.T) {
	runLateInMonth(t, 25*time.Minute, leasedQuota, func(t *testing.T, c *testcluster.Cluster) {
		e, admitted := c.NewEdge(), int64(1000)
		admit(t, []client{limiterClient(e)}, "ann", int(admitted), time.Millisecond)
		c.Partition()
		for held := int64(2); held > 1; admitted++ {
			d, err := e.Limiter("month").Check(t.Context(), "ann", 1)
			must(t, err)
			held = d.Held
		}
		time.Sleep(untilSessionsEnd)
		var assumed int64
		c.Leader().Server().Node().Replica().Query(func(m *fsm.Machine) {
			_, all := m.Policies()
			assumed = int64(all[0].Counters.LiveAssumed)
		})
		c.Heal()
		time.Sleep(time.Until(endOfJanuary) + time.Second)
		if p := expectHonestBill(t, c.NewEdge().Keys(), admitted, "assumed"); p.Used != admitted || p.Assumed >= assumed {
			t.Errorf("the bill is %+v, after %d units were assumed", p, assumed)
		}
	})
}

// The key gets a new home after its first one was lost. Neither that home nor its reports may turn the lost half into usage.
func TestHalfOfALostHomeIsAssumed(t *testing.T) {
	runLateInMonth(t, 12*time.Minute, "limit: 1000, period: month", func(t *testing.T, root *testcluster.Cluster) {
		lost, other := root.NewRegion("eu", testcluster.WithRoundTrip(rootRoundTrip)), root.NewRegion("us")
		keys, atOther, otherKeys := root.NewEdge().Keys(), contractCheck.newClients(other, 1), other.NewEdge().Keys()
		admit(t, contractCheck.newClients(lost, 1), "ann", 20, 200*time.Millisecond)
		time.Sleep(2 * time.Minute)
		destroyRegion(t, root, lost, false)
		s := statusOfAnn(t, keys)
		if s.Used != 20 || s.Assumed < 470 || s.Assumed > 490 {
			t.Fatalf("after the loss of its home, the key is %+v", s)
		}
		expect := func(used, assumed int64) {
			t.Helper()
			time.Sleep(90 * time.Second)
			for _, k := range []*edge.Keys{keys, otherKeys} {
				s := statusOfAnn(t, k)
				if s.Used != used || s.Assumed != assumed || s.Remaining != 1000-used-assumed || s.Home.Region != "us" {
					t.Fatalf("got %+v, want %d used and %d assumed, at the new home", s, used, assumed)
				}
			}
		}
		admit(t, atOther, "ann", 40, 2*time.Second)
		expect(60, s.Assumed)
		_, err := keys.ReleaseAssumed(t.Context(), "month", edge.ReleaseOptions{})
		must(t, err)
		admit(t, atOther, "ann", 10, time.Second)
		expect(70, 0)
		time.Sleep(time.Until(endOfJanuary) + 2*time.Minute)
		if p := expectHonestBill(t, keys, 70, "lost_region", "assumed"); p.Used != 70 {
			t.Errorf("the bill is %+v", p)
		}
	})
}

func TestRegionThatDiesBeforeTheEndOfAMonth(t *testing.T) {
	for name, trustsReports := range map[string]bool{"safety": false, "service": true} {
		t.Run(name, func(t *testing.T) {
			runLateInMonth(t, 3*time.Minute, "limit: 1000, period: month", func(t *testing.T, root *testcluster.Cluster) {
				region, keys := root.NewRegion("eu", testcluster.WithRoundTrip(rootRoundTrip)), root.NewEdge().Keys()
				home := contractCheck.newClients(region, 1)
				admit(t, home, "ann", 20, 200*time.Millisecond)
				time.Sleep(90 * time.Second)
				region.PartitionFromParent()
				admit(t, home, "ann", 400, 10*time.Millisecond)
				time.Sleep(time.Until(endOfJanuary) + time.Minute)
				expectHonestBill(t, keys, 20, "unreported")

				destroyRegion(t, root, region, trustsReports)
				wantAssumed := int64(500)
				if trustsReports {
					wantAssumed = 0
					expectHonestBill(t, keys, 20, "lost_region")
				} else {
					expectHonestBill(t, keys, 420, "lost_region", "assumed")
				}
				if s := statusOfAnn(t, keys); s.Used != 0 || s.Assumed != wantAssumed || s.Previous.Used != 20 {
					t.Errorf("in the new month, the key is %+v", s)
				}
			})
		})
	}
}

func TestBillNamesAdmissionsOfAFallback(t *testing.T) {
	const spec = "limit: 1000, period: month, leasing: never, fallback: {limit: 10, period: 1m}"
	runLateInMonth(t, 3*time.Minute, spec, func(t *testing.T, root *testcluster.Cluster) {
		region := root.NewRegion("eu")
		clients := contractCheck.newClients(region, 1)
		admit(t, clients, "ann", 5, 0)
		region.PartitionFromParent()
		time.Sleep(7 * time.Second) // The root does not yet regard the region as silent.
		admit(t, clients, "ann", 3, 0)
		region.Heal()
		time.Sleep(time.Until(endOfJanuary) + time.Second)
		expectHonestBill(t, root.NewEdge().Keys(), 5, "fallback")
	})
}
