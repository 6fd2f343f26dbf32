//go:build slow

package acceptance

import (
	"bytes"
	"cmp"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"net/http"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/internal/testing/docpage"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
)

// A configuration is a typical way to limit users, with the traffic of those users. Each user sends two requests a minute.
type configuration struct {
	// row begins the row of the guide to regions that has the configuration's figures.
	row string
	// spec has the keys of the users' policy, and limit is what that policy admits for a key within some seconds at most.
	spec  string
	limit int64
	// fallback is the limit of the policy's fallback for each minute. The default is 30.
	fallback int64
	// sharedSpec, if it is set, has the keys of a second policy in each request. groupSize users share one key of that policy.
	sharedSpec string
	groupSize  int
	plan       string
	// users is the number of users, and 20 by default. If areRare is true, they together send only as many requests as 20.
	users   int
	areRare bool
	// isRemote reports whether a request of a user goes to the other region. By default none does.
	isRemote func(user int, random *rand.Rand) bool
	// serve makes the calls of one request, and reports whether all have succeeded. The default is one check.
	serve func(s *session, part object) bool
}

const (
	perMinuteSpec = "limit: 100, period: 1m"
	monthlySpec   = "limit: 500, period: month"
	tokensSpec    = "limit: 500, period: day, overdraft: true"
	loginSpec     = "strategy: slidingWindowLog, limit: 5, period: 15m, blockFor: 1h"
	teamSpec      = "limit: 1000000, period: month"
	globalSpec    = "limit: 100000, period: 1m"
)

var configurations = []configuration{
	{row: "A limit for each user", spec: perMinuteSpec, limit: 100},
	{row: "A limit for each user", spec: "strategy: gcra, " + perMinuteSpec, limit: 100},
	{row: "A limit for each user", spec: monthlySpec, limit: 500},
	{row: "A limit for each user", spec: "limit: 10, period: 1m, plans: {pro: {limit: 100}}", plan: "pro", limit: 100},
	{row: "A limit for each user", spec: "limit: 500, period: day, windows: {s: {strategy: gcra, limit: 10, period: 1s}}", limit: 500},
	{row: "A user and an IP address or a team", spec: perMinuteSpec, limit: 100, sharedSpec: "limit: 300, period: 1m", groupSize: 2},
	{row: "A user and an IP address or a team", spec: perMinuteSpec, limit: 100, sharedSpec: teamSpec, groupSize: 10},
	{row: "LLM tokens", spec: tokensSpec, limit: 500, serve: (*session).peekAndDebit},
	{row: "Users who send 2 %", spec: monthlySpec, limit: 500, users: 50, isRemote: remotePercent(2)},
	{row: "Users who send 10 %", spec: monthlySpec, limit: 500, users: 50, isRemote: remotePercent(10)},
	{row: "Users who send 50 %", spec: monthlySpec, limit: 500, users: 50, isRemote: remotePercent(50)},
	{row: "A user and a team, with", spec: perMinuteSpec, limit: 100, sharedSpec: teamSpec, groupSize: 10, users: 100, isRemote: isTenth},
	{
		row: "A user and a team, with", spec: perMinuteSpec, limit: 100, sharedSpec: teamSpec + ", leasing: {}", groupSize: 10, users: 100,
		isRemote: isTenth,
	},
	{row: "A user and a global cap", spec: perMinuteSpec, limit: 100, sharedSpec: globalSpec, groupSize: 1000, isRemote: isTenth},
	{
		row: "The same, with `leasing", spec: perMinuteSpec, limit: 100, sharedSpec: globalSpec + ", leasing: {}", groupSize: 1000,
		users: 100, isRemote: isTenth,
	},
	{row: "Reservations", spec: tokensSpec, limit: 500, serve: (*session).reserveAndSettle},
	{row: "Reservations", spec: "limit: 500, period: never", limit: 500},
	{row: "Reservations", spec: "limit: 1000, period: 1m, fairShare: true", limit: 1000, fallback: 600},
	{row: "Small limits", spec: "limit: 500, period: day, windows: {s: {limit: 3, period: 1s}}", limit: 500},
	{row: "Small limits", spec: loginSpec, limit: 5, fallback: 3, users: 1000, areRare: true},
}

// permits is the one configuration that cannot have a fallback.
var permits = configuration{row: "Permits", spec: "concurrency: {limit: 50, perKey: true}", serve: (*session).acquireAndRelease}

func remotePercent(percent int) func(int, *rand.Rand) bool {
	return func(_ int, random *rand.Rand) bool { return random.IntN(100) < percent }
}

func isTenth(user int, _ *rand.Rand) bool { return user%10 == 9 }

// An object is the body of a call of the HTTP API, or of its response.
type object = map[string]any

// subjectOf returns the policy and the key of a part, without its cost.
func subjectOf(part object) object { return object{"policy": part["policy"], "key": part["key"]} }

// A site is the HTTP API of a region.
type site struct {
	t   *testing.T
	web *http.Client
	url string
}

func newSite(t *testing.T, region *testcluster.Cluster) site {
	web := region.HTTPClient()
	web.Transport.(*http.Transport).MaxIdleConnsPerHost = 64
	return site{t, web, region.Nodes[0].APIURL() + "/v1/"}
}

// A session makes the calls of one request of a user.
type session struct {
	site
	// hasWaited is true if a call has waited for the root.
	hasWaited bool
}

// post makes a call, and returns its response, or nil if the region could not decide the call.
func (s *session) post(path string, body object) (response object) {
	begin := time.Now()
	defer func() { s.hasWaited = s.hasWaited || time.Since(begin) > rootRoundTrip/2 }()
	encoded, _ := json.Marshal(body) // The body has only strings and numbers.
	res, err := s.web.Post(s.url+path, "application/json", bytes.NewReader(encoded))
	if err != nil {
		s.t.Errorf("%s %s: %v", path, encoded, err)
		return nil
	}
	defer res.Body.Close()
	err = json.NewDecoder(res.Body).Decode(&response)
	if res.StatusCode >= http.StatusInternalServerError {
		return nil
	}
	if err != nil || isProblem(res) {
		s.t.Errorf("%s %s: %s %v, %v", path, encoded, res.Status, response, err)
	}
	return response
}

func (s *session) check(part object) bool { return s.post("check", part)["allowed"] == true }

// workTime is how long the application works between the two calls of a request.
const workTime = time.Second

func (s *session) peekAndDebit(part object) bool {
	if s.post("peek", subjectOf(part))["allowed"] != true {
		return false
	}
	time.Sleep(workTime)
	return s.post("debit", part)["allowed"] == true
}

func (s *session) reserveAndSettle(part object) bool {
	reservation := s.post("reservations", part)
	if reservation["allowed"] != true {
		return false
	}
	time.Sleep(workTime)
	return s.post(fmt.Sprint("reservations/", reservation["id"], "/settle"), object{"cost": part["cost"]}) != nil
}

func (s *session) acquireAndRelease(part object) bool {
	permit := s.post("permits/acquire", subjectOf(part))
	if permit["acquired"] != true {
		return false
	}
	time.Sleep(workTime)
	return s.post("permits/release", object{"id": permit["id"]}) != nil
}

// A trial runs one configuration under policies of its own, with or without fallbacks.
type trial struct {
	configuration
	policy      string
	hasFallback bool
	// near is the region that is cut off, and far the one that keeps its link.
	near, far site
	// random has a seed of its own, because the figures in the guide were measured with that seed.
	random  *rand.Rand
	pending sync.WaitGroup
	// healthy and cut count the requests in the near region.
	healthy, cut experience
}

// newTrial adds the policies of a trial to specs.
func newTrial(c configuration, hasFallback bool, specs map[string]string) *trial {
	r := &trial{configuration: c, policy: fmt.Sprint("policy-", len(specs)), hasFallback: hasFallback}
	r.random = rand.New(rand.NewPCG(1, 0))
	r.users, r.fallback = cmp.Or(c.users, 20), cmp.Or(c.fallback, 30)
	if c.isRemote != nil && !hasFallback { // The guide has the figures of the larger sample.
		r.users *= ifLong(5, 1)
	}
	if r.serve == nil {
		r.serve = (*session).check
	}
	addPolicy := func(name, spec string, fallback int64) {
		if hasFallback {
			spec += fmt.Sprintf(", fallback: {limit: %d, period: 1m}", fallback)
		}
		specs[name] = spec
	}
	addPolicy(r.policy, c.spec, r.fallback)
	if c.sharedSpec != "" {
		addPolicy(r.policy+"-shared", c.sharedSpec, 1000)
	}
	return r
}

// request makes one request of a user, and reports whether it was served.
func (r *trial) request(s *session, user int, cost int64) bool {
	part := object{"policy": r.policy, "key": fmt.Sprint("user-", user), "cost": cost}
	if r.plan != "" {
		part["plan"] = r.plan
	}
	if r.sharedSpec != "" {
		part["also"] = []object{{"policy": r.policy + "-shared", "key": fmt.Sprint("group-", user/r.groupSize), "cost": cost}}
	}
	return r.serve(s, part)
}

// sendTraffic sends requests of random users at even intervals for some minutes, and counts those in the near region. It returns
// without waiting for the responses.
func (r *trial) sendTraffic(perMinute, minutes int, counts *experience) {
	for range perMinute * minutes {
		user := r.random.IntN(r.users)
		if r.isRemote != nil && r.isRemote(user, r.random) {
			r.pending.Go(func() { r.request(&session{site: r.far}, user, 1) })
		} else {
			r.pending.Go(func() {
				s := &session{site: r.near}
				isServed := r.request(s, user, 1)
				counts.add(isServed, s.hasWaited)
			})
		}
		time.Sleep(time.Minute / time.Duration(perMinute))
	}
}

// These are the phases of a trial. The link fails after the pause, in which the healthy requests end.
const warmUpMinutes, healthyMinutes, pauseBeforeCut, cutMinutes = 4, 2, 2 * workTime, 15

// run sends the traffic of all phases. No key changes its home in a cut, so a sample of the requests is enough then.
func (r *trial) run() {
	healthyRate, cutRate := 2*r.users, ifLong(100, 10)
	if r.areRare {
		healthyRate = 40
	}
	if r.hasFallback { // The sample must resolve the few seconds in which requests fail.
		cutRate = 40
	}
	r.sendTraffic(healthyRate, warmUpMinutes, new(experience))
	r.sendTraffic(healthyRate, healthyMinutes, &r.healthy)
	time.Sleep(pauseBeforeCut + time.Millisecond)
	r.sendTraffic(cutRate, cutMinutes, &r.cut)
	r.pending.Wait()
}

// drain sends requests of a user until one is refused or the bound is exceeded. It returns the cost that was served.
func (r *trial) drain(at site, user int) (served int64) {
	cost := min(r.fallback/3, 10)
	for served <= r.limit+r.fallback && r.request(&session{site: at}, user, cost) {
		served += cost
	}
	return served
}

// checkBound lets a new user and a known one take all that they get in both regions, each within one minute of the cut.
func (r *trial) checkBound(t *testing.T) {
	const newUser, knownUser = 1_000_000, 0
	for _, user := range []int{newUser, knownUser} {
		sleepUntilMultiple(time.Minute)
		time.Sleep(2 * time.Second) // The clocks of all clusters have reached that minute.
		inCut, atRoot := r.drain(r.near, user), r.drain(r.far, user)
		isServedByFallback := inCut > 0 && inCut <= r.fallback
		if inCut+atRoot > r.limit+r.fallback || user == newUser && !isServedByFallback {
			t.Errorf("{%s}: user %d got %d in the cut and %d at the root, under a limit of %d and a fallback of %d",
				r.spec, user, inCut, atRoot, r.limit, r.fallback)
		}
	}
}

// checkGuide compares the figures of a trial without a fallback, and any further ones, with the guide to regions.
func (r *trial) checkGuide(t *testing.T, further ...float64) {
	figures := append([]float64{r.healthy.waitedPercent(), r.cut.admittedPercent()}, further...)
	t.Logf("%5.1f %%: %s, {%s} {%s}", figures, r.row, r.spec, r.sharedSpec)
	tolerance := 2.0
	if r.isRemote != nil { // In the small sample, each team that has a home when the link fails adds ten points.
		tolerance = ifLong(10.0, 25.0)
	}
	docpage.CheckPercentages(t, "../../docs/operators/regions.md", r.row, tolerance, figures...)
}

// With a fallback, a region serves every configuration through a cut, and admits at most that fallback beyond the limit. The guide to
// regions has the shares that are served with and without a fallback.
func TestConfigurationsInACut(t *testing.T) {
	specs := make(map[string]string)
	permitTrial := newTrial(permits, false, specs)
	var without, with []*trial
	for _, c := range configurations {
		without, with = append(without, newTrial(c, false, specs)), append(with, newTrial(c, true, specs))
	}
	file := "version: 2\npolicies:\n"
	for name, spec := range specs {
		file += definePolicy(name, spec)
	}
	runOnNode(t, file, func(t *testing.T, root *testcluster.Cluster) {
		region := newFarRegion(root, "eu")
		near, far := newSite(t, region), newSite(t, newFarRegion(root, "us"))
		var trials sync.WaitGroup
		for _, r := range slices.Concat(without, with, []*trial{permitTrial}) {
			r.near, r.far = near, far
			trials.Go(r.run)
		}
		time.Sleep((warmUpMinutes+healthyMinutes)*time.Minute + pauseBeforeCut)
		region.PartitionFromParent()
		trials.Wait()
		permitTrial.checkGuide(t)
		for i, r := range with {
			if r.cut.admittedPercent() < 99 {
				t.Errorf("%s, {%s}: a fallback has served %d of %d requests, want 99 %%", r.row, r.spec, r.cut.admitted, r.cut.sent)
			}
			without[i].checkGuide(t, r.cut.admittedPercent())
			trials.Go(func() { r.checkBound(t) })
		}
		trials.Wait()
	})
}
