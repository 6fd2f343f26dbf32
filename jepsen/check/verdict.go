// Package check verifies a run of the fault suite. Each checker is a pure function of the run's
// records: the clients' histories, the committed Raft log, the injected faults and the nodes'
// output. The checkers report no false positives, but a run that passes proves nothing about other
// runs.
//
// The checkers compare three sources. The clients' histories say what was admitted and
// acknowledged, and when. The Raft log says what the cluster decided; it is replayed both through
// the real state machine and through a deliberately simple reference ledger (the type oracle). The
// timestamps that Raft gives to log entries place the histories and the log on one timeline.
//
// A black-box run has a Plan instead of a log, and its limits are judged from the clients' histories alone.
//
// This package is not a stable API.
package check

import (
	"fmt"
	"slices"

	"github.com/tkcoord/tkcoord/jepsen/history"
)

// A Verdict is the result of one checker.
type Verdict struct {
	Name  string `json:"name"`
	Claim string `json:"claim"` // what holds if it is OK
	// OK is true if the checker has found no problem. That shows nothing unless Exercised is true too.
	OK bool `json:"ok"`
	// Exercised is true if the run had records that could have contradicted the claim.
	Exercised bool `json:"exercised"`
	// Problems are the first ones found; Found is how many there were.
	Problems []Problem `json:"problems,omitempty"`
	Found    int       `json:"found"`
	// Stats say how much was looked at.
	Stats []Stat `json:"stats,omitempty"`
	// shortfalls say what the checker has seen too little of. The function Judge reports them in the verdict on traffic.
	shortfalls []string
}

// A State summarizes a verdict or a limit for people.
type State string

// The states of verdicts and limits.
const (
	Passed       State = "passed"
	Failed       State = "failed"
	NotExercised State = "not exercised"
)

// State returns Passed only if the verdict rests on evidence.
func (v Verdict) State() State {
	switch {
	case !v.OK:
		return Failed
	case v.Exercised:
		return Passed
	}
	return NotExercised
}

// A Problem describes one violation and where it occurred.
type Problem struct {
	Text string `json:"text"`
	// Where it belongs on the time line; 0 if it has no place there.
	At     history.Time `json:"at,omitempty"`
	Index  uint64       `json:"index,omitempty"` // of the log
	Client string       `json:"client,omitempty"`
	Op     int64        `json:"op,omitempty"`
	Budget string       `json:"budget,omitempty"`
	place  int          // in the entry
}

// A Stat is a named statistic in a Verdict.
type Stat struct {
	Name  string `json:"name"`
	Value string `json:"value"`
}

// maxProblems bounds the list of one verdict.
const maxProblems = 20

// problems collects what a checker finds.
type problems struct {
	list       []Problem
	found      int
	stats      []Stat
	shortfalls []string
	exercised  bool
}

// noteEvidence says that the checker has judged n records that could have contradicted its claim. The verdict of a checker that
// never calls it with a positive n is NotExercised.
func (p *problems) noteEvidence(n int) { p.exercised = p.exercised || n > 0 }

// add reports a problem at a place.
func (p *problems) add(at Problem, format string, args ...any) {
	p.found++
	if len(p.list) < maxProblems {
		at.Text = fmt.Sprintf(format, args...)
		p.list = append(p.list, at)
	}
}

// addShortfall reports that the run gave the checker too little to judge. That fails the verdict on traffic instead of the
// checker's own verdict, whose failure would claim a violation, and would count as the detection of a mutant.
func (p *problems) addShortfall(format string, args ...any) {
	p.shortfalls = append(p.shortfalls, fmt.Sprintf(format, args...))
}

func (p *problems) stat(name, format string, args ...any) {
	p.stats = append(p.stats, Stat{name, fmt.Sprintf(format, args...)})
}

// take adds the problems of another collection.
func (p *problems) take(from problems) {
	p.found += from.found
	p.exercised = p.exercised || from.exercised
	p.list = append(p.list, from.list[:min(len(from.list), maxProblems-len(p.list))]...)
	p.stats = append(p.stats, from.stats...)
	p.shortfalls = append(p.shortfalls, from.shortfalls...)
}

// A Checker verifies one property of a run.
type Checker struct {
	Name  string
	Claim string
	check func(*Case, *problems)
	scope scope
}

// Judge runs the checker.
func (c Checker) Judge(x *Case) Verdict {
	var p problems
	if len(x.clusters) == 0 || c.scope == theWhole {
		c.check(x, &p)
	} else {
		c.judgeTopology(x, &p)
	}
	return Verdict{
		Name: c.Name, Claim: c.Claim, OK: p.found == 0, Exercised: p.exercised || p.found > 0,
		Problems: p.list, Found: p.found, Stats: p.stats, shortfalls: p.shortfalls,
	}
}

// trafficVerdict is the name of the verdict that fails if a run has seen too little to be judged.
const trafficVerdict = "traffic"

// Checkers lists the checkers of a run that is judged with its Raft log, in the order in which a report shows them. The
// first one is about the evidence itself.
func Checkers() []Checker {
	return []Checker{
		{"evidence", "the records of the run are sound: the rest of the verdict means something", evidence, eachCluster},
		{"I1 limit", "the units admitted at all edges in a window are at most its limit, " +
			"and at each edge at most what it was granted and did not return", limits, theRoot},
		{"I1 owner", "every unit was admitted before its window had ended on the owner's clock", owners, theRoot},
		{"I2 conservation", "after every entry, what holders have been granted and did not return sums up to at most the capacity, " +
			"and every answer says so", conservation, eachCluster},
		{"I3 acknowledged", "every acknowledged exchange stands in the log where and as it was answered, and no refused one does",
			acknowledged, eachCluster},
		{"I4 repeats", "however often and in whatever order a request is repeated, " +
			"it never raises a grant beyond the total that it asks for", repeats, eachCluster},
		{"I7 clock", "the cluster clock never runs back, and between any two stamps no faster than Lemma 1 allows; " +
			"no ttl reaches the end of its window", clocks, eachCluster},
		{"cluster time", "the cluster clock shows the time of day, whatever the clock of one initiator showed", timeOfDay, eachCluster},
		{"I9 replicas", "all replicas have the same state at the same index, which is the state of a replay; so do snapshots",
			replicas, eachCluster},
		{"I10 liveness", "after the faults the cluster answers soon, as fast as before, and all nodes catch up", liveness, eachCluster},
		{"slow disk", "a leader's disk that stays slow stops delaying the clients within 20 s", slowDiskService, theRoot},
		{"I12 logs", "no node panicked, raced or reported an error that the faults do not explain", nodeLogs, theWhole},
		{"linearizable", "takes, returns and reads of each budget have an order that the clients' times allow; so has the log",
			linearizable, eachCluster},
		{"P1 decided", "every answer of the public contract stands in the log where it says and as a replay gives it, " +
			"and no refused call does", decided, eachCluster},
		{"P2 limits", "what checks, reservations and edges together were admitted is within every limit, in each window and over any span",
			publicLimits, theRoot},
		{"P3 order", "a call that was sent after another was answered comes after it; " +
			"calls on each key have an order in which the strategy gives their answers", publicOrder, theRoot},
		{"P4 debits", "a budget is overdrawn by less than one debit, and no acknowledged one is forgotten", publicDebits, theRoot},
		{"P5 slots", "never are more slots held than the limit, as their holders see it; fences grow; " +
			"a slot that was given up is free in time, and none comes back", publicSlots, theWhole},
		{"P6 shares", "tenants that share a budget are together admitted at most its limit; " +
			"who was there in the window before is not denied its part of what is left of this one", publicShares, theRoot},
		{"P7 concurrency", "the share of a silent edge is back in time; a resource that checks fencing tokens loses no write, " +
			"and refuses nobody who holds the lock", concurrencyShares, theWhole},
		{"P8 central limiter", "under a strategy without fixed windows, one central limiter admits all that leases, checks and " +
			"reservations have admitted", centralLimiter, theWhole},
		{"P9 reservations", "a reservation is settled once, and is charged its real cost, or its estimate if it has expired; " +
			"a denied one takes nothing, and permits last exactly until their release or their TTL", reservations, theWhole},
		{"P10 shadow mode", "a policy in shadow mode denies nothing, and a stack with an enforced part is admitted only if that part is",
			shadowMode, theWhole},
		{"G8 denials", "LIMIT is said only if the reported usage leaves no room, and LEASED_ELSEWHERE only during a recall or of " +
			"credits that cannot be recalled; edges and nodes only repeat recent denials", falseDenials, theWhole},
		{"K1 keys", "every acknowledged change of a key stands in the log once, and none that was not sent; " +
			"a block, a lower limit and a reset recall the key's leases", keyChanges, theRoot},
		{"F1 regions", "the root and all regions together admit at most the limit in the window of each number; " +
			"a meter is overdrawn by less than one debit", withRegions(regionLimits), theWhole},
		{"F2 escrow", "a region admits at most what it was granted and did not return, and nothing after the window has ended at the root",
			withRegions(regionEscrows), theWhole},
		{"F3 service", "after the faults each region admits, has shares and forwards calls again", withRegions(regionService), theWhole},
		{"G11 limit", "all sites together admit an ordinary user at most the limit, on the root's clock", withUsers(userLimits), theWhole},
		{"G11 denials", "an ordinary user is denied only if the limit, or the half of the side that denies, is used up",
			withUsers(userDenials), theWhole},
		{"G11 service", "a user within half of the limit is admitted by the home without the root, and by the root without the home",
			withUsers(userService), theWhole},
		{"G12 limit", "all sites together admit a visitor at most the limit, and each region's fallback at most its own in addition",
			withRegions(withVisits(fallbackLimits)), theWhole},
		{"G12 use", "no fallback decides at the root, or in a region whose link is healthy",
			withRegions(withVisits(fallbackUse)), theWhole},
		{"G12 service", "new users who stay within the fallback are served in a region that has noticed a cut",
			withRegions(withVisits(fallbackService)), theWhole},
		{InvoiceVerdict, "each key is billed exactly the units that clients have served, unless a killed client or a failed undo leaves " +
			"some in doubt; its balance agrees", invoice, theWhole},
		{trafficVerdict, "the run saw enough traffic to mean something", traffic, theWhole},
		{"faults", "every fault really hit operations", faults, theWhole},
		{"identity", "no node comes back as who it was without its log, none takes the name of another, and a cluster is bootstrapped once",
			identity, theWhole},
		{"last write", "a write at the end of the run succeeded", lastWrite, eachCluster},
	}
}

// BlackBoxCheckers is like Checkers for a black-box run.
func BlackBoxCheckers() []Checker {
	return []Checker{
		{"evidence", "the records of the run are sound: the rest of the verdict means something", clientEvidence, theWhole},
		{"no excess", "all clients together were admitted no more than each limit", noExcess, theWhole},
		{"served", "outside the faults, the clients got most of what one central limiter would have admitted; " +
			"every client got decisions again after the faults", servedShare, theWhole},
		{"weights", "tenants that all want more than their fair shares divide the budget by weight", weights, theWhole},
		{"balances", "a prepaid balance pays no more than its top-ups, only for what the allowance does not cover, and loses no top-up",
			balances, theWhole},
		{"pauses", "no waiting request is admitted during a pause of its key", pauses, theWhole},
		{"site loss", "while one site is lost, the other regions go on serving without an operator", siteLoss, theWhole},
		{"I12 logs", "no node panicked, raced or reported an error that the faults do not explain", nodeLogs, theWhole},
		{trafficVerdict, "the traffic reached a limit, so that the run has judged something", limitsReached, theWhole},
		{"faults", "every fault really hit operations", faults, theWhole},
		{"identity", "no node comes back as who it was without its log, none takes the name of another, and a cluster is bootstrapped once",
			identity, theWhole},
	}
}

// Judge runs all checkers that apply to a run.
func Judge(x *Case) []Verdict {
	checkers := Checkers()
	if x.blackBox != nil {
		checkers = BlackBoxCheckers()
	}
	var all []Verdict
	for _, c := range checkers {
		v := c.Judge(x)
		if !v.Exercised && slices.Contains(x.Need.Exercised, v.Name) {
			v.shortfalls = append(v.shortfalls, "the verdict was not exercised")
		}
		all = append(all, v)
	}
	onTraffic := &all[slices.IndexFunc(all, func(v Verdict) bool { return v.Name == trafficVerdict })]
	for _, v := range all {
		for _, text := range v.shortfalls {
			onTraffic.OK = false
			onTraffic.Found++
			onTraffic.Problems = append(onTraffic.Problems, Problem{Text: "too little for " + v.Name + ": " + text})
		}
	}
	return all
}

// OK reports whether all verdicts are.
func OK(all []Verdict) bool {
	for _, v := range all {
		if !v.OK {
			return false
		}
	}
	return len(all) > 0
}
