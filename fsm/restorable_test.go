package fsm

import (
	"bytes"
	"fmt"
	"math"
	"testing"

	"pgregory.net/rapid"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/concurrency"
	"github.com/tkcoord/tkcoord/concurrency/share"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/escrow/region"
	"github.com/tkcoord/tkcoord/internal/testing/property"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// TestEveryStateRestores checks that the snapshot reader accepts every state that the machine can
// reach. A root and one of its regions get generated commands, extreme reports from hundreds of
// holders, clock steps and recoveries. After every step, restoring each of them must give an
// identical snapshot.
func TestEveryStateRestores(t *testing.T) {
	property.Check(t, func(t *rapid.T) {
		root, region := newExtremeStory(t, "root"), newExtremeStory(t, "region")
		root.run(root.changePolicies(3))
		root.run(ChangeRegion{Action: AddRegion, Name: "eu"})
		linked := rapid.Bool().Draw(t, "linked")
		for range rapid.IntRange(4, 16).Draw(t, "steps") {
			if linked && root.one("inRegion", 2) == 1 {
				region.exchangeWith(root)
				if root.one("isCutOff", 2) == 1 {
					region.run(ParentLost{Lost: LostContact})
					region.runCommands()
					region.mustRestore()
				}
				region.step()
				region.exchangeWith(root)
				region.mustRestore()
			} else {
				root.step()
			}
			root.mustRestore()
		}
	})
}

// TestOverspentLedgerRestores covers a ledger whose sum of reported usage has saturated at its
// bound, and then grows through honest usage. The snapshot reader once refused such a ledger.
func TestOverspentLedgerRestores(t *testing.T) {
	const now = 1_500_000
	m := New()
	apply(t, m, now, Bootstrap{ClusterID: "c", Settings: DefaultSettings(), Policies: []policy.Policy{fixed("api", 10_000, 1_000_000)}})
	report := func(edge int, used escrow.Credits) {
		x := &Exchange{
			EdgeID: fmt.Sprint("e", edge), Incarnation: 1, Seq: 1, Leases: []LeaseRequest{{Policy: "api", Key: "k", Need: 1, Want: 1}},
		}
		window := apply(t, m, now, x).Results[0].Leases[0].Window
		x.Seq, x.Leases = 2, []LeaseRequest{{Policy: "api", Key: "k", Window: window.Start, Used: used}}
		apply(t, m, now, x)
	}
	for edge := range 513 {
		report(edge, escrow.MaxCredits)
	}
	report(513, 1)
	apply(t, m, now, NewCheck("api", 5, "k"))
	report(514, escrow.MaxCredits)
	if thaw(t, m.Freeze()).Freeze().Digest() != m.Freeze().Digest() {
		t.Error("the restored state differs")
	}
}

// An extremeGenerator extends a generator with numbers at the ends of their ranges, large numbers
// of edges, recoveries and regions.
type extremeGenerator struct {
	*generator
	seq uint64 // of the latest exchange, by a crowd or with the parent
}

// crowdSize is more than the 512 claims of escrow.MaxCredits that add up to 2^62.
const crowdSize = 520

func newExtremeStory(t *rapid.T, id string) *extremeGenerator {
	s := &extremeGenerator{generator: newGenerator(t, New())}
	s.wide, s.queues, s.now = true, true, 1_800_000_000_000
	settings := DefaultSettings()
	settings.MaxLeaseTTL = pick[clock.Millis](s.generator, "longestLease", 600_000, 40)
	s.run(Bootstrap{ClusterID: id, Settings: settings})
	return s
}

func (s *extremeGenerator) run(commands ...Command) Outcome {
	var b Batch
	for _, c := range commands {
		b.Add(c)
	}
	out, err := applyAndAudit(s.m, s.m.Index()+1, b.Finish(s.now, 1))
	if err != nil {
		s.t.Fatal(err)
	}
	return out
}

func (s *extremeGenerator) mustRestore() {
	var written, again bytes.Buffer
	view := s.m.Freeze()
	defer view.Release()
	if _, err := view.WriteTo(&written); err != nil {
		s.t.Fatal(err)
	}
	restored, err := Restore(bytes.NewReader(written.Bytes()))
	if err != nil {
		s.t.Fatalf("cluster %s: %v", s.m.clusterID, err)
	}
	if err := Verify(bytes.NewReader(written.Bytes())); err != nil {
		s.t.Fatalf("cluster %s: %v", s.m.clusterID, err)
	}
	if _, err := restored.Freeze().WriteTo(&again); err != nil || !bytes.Equal(again.Bytes(), written.Bytes()) {
		s.t.Fatalf("cluster %s: the restored state differs: %v", s.m.clusterID, err)
	}
}

func (s *extremeGenerator) step() {
	s.now = max(s.now, s.m.now)
	switch s.one("step", 12) {
	case 0, 1, 2:
		s.crowd()
	case 3, 4:
		s.run(s.changePolicies(1))
	case 5:
		s.now += pick[clock.Millis](s.generator, "pause", 100, 20_000, 40*86_400_000)
		s.run()
		if s.m.recovery.At != 0 && s.one("reopens", 2) == 1 {
			s.run(Reopen{Policies: []string{fmt.Sprint("p", s.one("name", 3))}})
		}
	case 6:
		s.run(Step{To: s.now + pick[clock.Millis](s.generator, "to", 50, 20_000, 400*86_400_000)})
	case 7:
		to := s.now + pick[clock.Millis](s.generator, "to", 0, 5000, -5000, -86_400_000)
		c := Recover{Generation: s.m.NextGeneration(to), To: to, Reopen: s.one("reopen", 2) == 1, AuditNote: AuditNote{What: "recover"}}
		index, entry := s.m.RecoveryEntry(c)
		if _, err := s.m.Apply(index, entry, false); err != nil {
			s.t.Fatal(err)
		}
		s.now = to
	case 8:
		s.run(ChangeRegion{Action: pick(s.generator, "change", AddRegion, AddRegion, RemoveRegion, DestroyRegion, LeaveParent), Name: "eu"})
	default:
		s.runCommands()
	}
}

// runCommands runs a few commands of the ordinary generator.
func (s *extremeGenerator) runCommands() {
	for range 6 {
		if c := s.command(); c != nil {
			s.observeResult(c, s.run(c).Results[0])
		}
	}
}

// changePolicies draws n policies whose parameters may be at the ends of their ranges.
func (s *extremeGenerator) changePolicies(n int) Command {
	c := Policies{Local: s.m.regions.parent.Owner != ""}
	first := s.one("name", 3)
	for i := range n {
		p := s.policy(fmt.Sprint("p", (first+i)%3))
		switch s.one("forRegions", 5) {
		case 3:
			p = policy.Policy{Name: p.Name, Kind: policy.Concurrency, MaxKeys: 9, Concurrency: concurrency.DefaultConfig()}
		case 4:
			p = fixed(p.Name, 1000, 100)
			p.Leasing.ByNodes, p.FleetLeases = true, true
		}
		if q := s.stretch(p); q.Validate() == nil {
			p = q
		}
		q, limit := p, s.policy(p.Name)
		q.Fallback = &policy.Policy{Strategy: limit.Strategy, Limit: limit.Limit, Cadence: limit.Cadence, Rate: limit.Rate}
		if !c.Local && q.Validate() == nil && s.one("hasFallback", 3) > 0 {
			p = q
		}
		c.Put = append(c.Put, p)
	}
	return &Audited{Command: c, Note: AuditNote{What: "policies"}}
}

// stretch changes some parameters of a policy to extreme values. The result may be invalid.
func (s *extremeGenerator) stretch(p policy.Policy) policy.Policy {
	if p.Limit > 0 {
		p.Limit = pick(s.generator, "limit", p.Limit, 10_000, escrow.MaxCredits)
	}
	if p.Cadence.Period > 0 {
		p.Cadence.Period = pick(s.generator, "period", 3_600_000, p.Cadence.Period, escrow.MaxPeriod)
	}
	if p.Rate.Limit > 0 {
		p.Rate.Limit = pick(s.generator, "rateLimit", p.Rate.Limit, strategy.MaxNumber)
		p.Rate.Period = pick(s.generator, "ratePeriod", p.Rate.Period, float64(escrow.MaxPeriod))
	}
	if l := &p.Concurrency; p.Kind == policy.Concurrency {
		l.MaxLimit = pick(s.generator, "maxLimit", l.MaxLimit, concurrency.MaxMaxLimit)
		l.Heartbeat = pick(s.generator, "heartbeat", concurrency.MaxHeartbeat, concurrency.MinHeartbeat)
		switch s.one("concurrency", 4) {
		case 1:
			l.Aggregate = concurrency.Median
		case 2:
			*l = l.WithProbing()
		case 3:
			l.MinLimit, l.InitialLimit, l.PerKey = l.MaxLimit, l.MaxLimit, true
		}
	}
	return p
}

func (s *extremeGenerator) credits(label string) escrow.Credits {
	return pick(s.generator, label, 1, escrow.MaxCredits, 0, 17, escrow.MaxCredits/crowdSize)
}

func (s *extremeGenerator) use(name string) ConcurrencyReport {
	requests := func(label string) int64 { return pick[int64](s.generator, label, 1, 0, share.MaxShare) }
	var samples concurrency.Samples
	samples.Add(float64(requests("rtt")), requests("units"), s.one("dropped", 2) == 1)
	return ConcurrencyReport{Policy: name, Samples: samples, Report: share.Report{
		Applied: pick[share.Generation](s.generator, "applied", 0, math.MaxUint64), UsesSlots: s.one("queues", 2) == 1,
		InUse: requests("inUse"), Want: requests("want"), Waiting: requests("waiting"), Estimate: requests("estimate"),
		Spare: requests("spare"),
	}}
}

// crowd lets hundreds of edges ask for one key of a policy and then report on it. Nearly all of
// them make the same claim, and the last few make another one.
func (s *extremeGenerator) crowd() {
	name, size := fmt.Sprint("p", s.one("name", 3)), pick(s.generator, "crowd", crowdSize, 4)
	want, expect, use := max(1, s.credits("want")), s.credits("expect"), s.use(name)
	claims := [2]LeaseRequest{{Used: s.credits("used")}, {Used: s.credits("used"), Returned: s.credits("returned")}}
	window, generation := s.now, uint64(0)
	if s.m.recovery.At > 0 && s.one("ofLostCluster", 2) == 1 {
		generation = 1
	}
	for round := range 2 {
		s.seq++
		exchanges := make([]Command, size)
		for i := range exchanges {
			a := LeaseRequest{Policy: name, Key: "k0", Need: 1, Want: want, Expect: expect}
			if claim := claims[i/(size-2)]; round == 1 {
				a.Window, a.Used, a.Returned = window, claim.Used, claim.Returned
			}
			x := &Exchange{
				EdgeID: fmt.Sprint("crowd", i), Incarnation: 1, Seq: s.seq, Leases: []LeaseRequest{a},
				ConcurrencyReports: []ConcurrencyReport{use},
			}
			if generation != 0 {
				x.Generation, x.Session = generation, escrow.HolderID(i+1)
			}
			exchanges[i] = x
		}
		if answers := s.run(exchanges...).Results[0].Leases; len(answers) > 0 && answers[0].Window.Start > 0 {
			window = answers[0].Window.Start
		}
	}
	s.run(NewCheck(name, 1, "k0"), NewDebit(name, "k0", strategy.MaxCost))
}

// exchangeWith performs one round of a region's leader: it sends the parent a lease request for
// every policy, and applies the parent's response and policies to the region.
func (s *extremeGenerator) exchangeWith(parent *extremeGenerator) {
	s.seq++
	if s.m.regions.parent.Incarnation == 0 || s.one("lost", 10) == 9 {
		s.run(ParentLost{Lost: pick(s.generator, "loss", LostSession, LostContact, LostClockSample, LostAcceptance), Incarnation: s.seq})
	}
	self := s.m.regions.parent.Holder
	x := &RegionExchange{ClusterID: s.m.clusterID, OwnGeneration: s.m.Generation()}
	x.Exchange = Exchange{
		EdgeID: "eu", Incarnation: max(1, self.Incarnation), Session: self.Session, Seq: s.seq, Generation: self.Generation,
	}
	want, use := s.credits("want"), s.use("")
	for _, name := range []string{"p0", "p1", "p2"} {
		held := s.m.Escrow(name, "k0").Holding
		s.run(ReturnCredits{[]CreditReturn{{Policy: name, Key: "k0", Recall: escrow.RecallKind(want % 3)}}})
		x.Leases = append(x.Leases, LeaseRequest{
			Policy: name, Key: "k0", Window: held.Window.Start, Used: held.Used, Returned: held.Returned, Want: want, Expect: want,
		})
		use.Policy = name
		x.ConcurrencyReports = append(x.ConcurrencyReports, use)
	}
	res := parent.run(x).Results[0]
	if res.Err != nil {
		s.run(ParentLost{Lost: LostSession, Incarnation: s.seq, Generation: parent.m.Generation()})
		return
	}
	link := &ParentReply{SentAt: s.m.now, ParentStatus: *res.ParentStatus, To: escrow.Holder{
		Owner: parent.m.clusterID, Generation: parent.m.Generation(), Incarnation: x.Incarnation, Session: res.Session, Seq: x.Seq,
	}}
	for i, a := range res.Leases {
		if a.Err == nil {
			rest := region.Upstream{ParentLeft: a.Left, TenantFairShare: a.TenantFairShare, Headroom: a.Headroom, AllHolders: a.Outlook}
			link.Grants = append(link.Grants, region.Grant{
				Policy: x.Leases[i].Policy, Key: "k0", Window: a.Window, Granted: a.Granted, TTL: a.TTL, Upstream: rest,
			})
		}
	}
	for i, a := range res.Shares {
		if a.Err == nil {
			a.Others = min(a.Others, share.MaxShare)
			link.Shares = append(link.Shares, ShareGrant{Policy: x.ConcurrencyReports[i].Policy, Share: a.Share})
		}
	}
	mirror := Mirror{Version: parent.m.policyVersion}
	for _, name := range []string{"p0", "p1", "p2"} {
		if p := parent.m.lookUpPolicy([]byte(name)); p != nil && !p.deleted {
			mirror.Change.Put = append(mirror.Change.Put, p.Policy)
		} else {
			mirror.Change.Delete = append(mirror.Change.Delete, name)
		}
	}
	if self.Owner == "" {
		// only a region accepts mirrored policies, and the first response makes the cluster a
		// region
		s.run(link, mirror)
	} else {
		s.run(mirror, link)
	}
}
