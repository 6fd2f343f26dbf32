package server_test

import (
	"context"
	"encoding/json"
	"fmt"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/api/envoyv1"
	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/server/servertest"
)

// minimumKinds has one policy of each kind that can have a minimum. Each has a limit of 20, and MINIMUM
// stands for the setting. The tests begin on the first of January 2000, and end on the same day.
const minimumKinds = `
version: 2
policies:
  federated: {limit: 20, period: 1d, leasing: {}, fleetLeases: true, failOpen: false, MINIMUM}
  monthly: {limit: 20, period: month, timezone: Asia/Tokyo, plans: {pro: {limit: 40}}, MINIMUM}
  daily: {limit: 20, period: 1d, MINIMUM}
  tiered: {strategy: fixedWindow, limit: 20, period: 1d, leasing: {batch: 1, returnIdleAfter: 1s}, MINIMUM}
  fair: {limit: 20, period: 1d, fairShare: true, MINIMUM}
  tokens: {limit: 20, period: 1d, overdraft: true, MINIMUM}
`

var minimumPolicies = []string{"federated", "monthly", "daily", "tiered", "fair", "tokens"}

func withMinimum(policies string, fraction float64) string {
	return strings.ReplaceAll(policies, "MINIMUM", fmt.Sprint("regionMinimum: ", fraction))
}

// A counter sends requests to one cluster, and counts those that are admitted.
type counter struct {
	*testing.T
	*servertest.Cluster
	client throttlekitv1.RateLimiterClient
}

func newCounter(t *testing.T, c *servertest.Cluster) counter {
	return counter{t, c, throttlekitv1.NewRateLimiterClient(c.Conn())}
}

// admitted sends n requests with a cost of 1. Policies whose names begin with "tokens" get debits.
func (c counter) admitted(policy, key string, n int) (admitted int) {
	for range n {
		ctx, cancel := context.WithTimeout(c.Context(), 3*time.Second)
		var res interface {
			GetDecision() *throttlekitv1.Decision
		}
		if strings.HasPrefix(policy, "tokens") {
			res, _ = c.client.Debit(ctx, &throttlekitv1.DebitRequest{Policy: policy, Key: key, Tokens: 1})
		} else {
			res, _ = c.client.Check(ctx, &throttlekitv1.CheckRequest{Policy: policy, Key: key})
		}
		cancel()
		if res.GetDecision().GetAllowed() {
			admitted++
		}
	}
	return admitted
}

func (c counter) want(policy, key string, n, want int) {
	c.Helper()
	if got := c.admitted(policy, key, n); got != want {
		c.Errorf("%s/%s: %d of %d requests were admitted, want %d", policy, key, got, n, want)
	}
}

func (c counter) escrowStatus(policy string) *tkcoordv1.EscrowStatus {
	res, err := tkcoordv1.NewRegionsClient(c.Conn()).Get(c.Context(), &tkcoordv1.RegionsGetRequest{})
	if err != nil {
		c.Fatal(err)
	}
	for _, e := range res.Parent.GetEscrows() {
		if e.Policy == policy {
			return e
		}
	}
	return nil
}

// settleTime is enough for regions to notice a partition or its end, and to exchange their minimums.
const settleTime = 10 * time.Second

func newTree(t *testing.T, policies string) (root *servertest.Cluster, us, eu counter) {
	root = servertest.NewCluster(t, policies)
	us, eu = newCounter(t, root.NewRegion("us")), newCounter(t, root.NewRegion("eu"))
	time.Sleep(time.Second)
	return root, us, eu
}

func TestMinimumOfEveryKind(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		root, us, eu := newTree(t, withMinimum(minimumKinds, 0.2))
		total := make(map[string]int)
		for _, policy := range minimumPolicies[1:] {
			total[policy] = 6
			if policy == "tiered" { // This policy spends its minimum first, so 3 of the 4 credits are left.
				total[policy] = 1
			}
			us.want(policy, "old", total[policy], total[policy])
		}
		root.Partition()
		time.Sleep(settleTime)
		for _, policy := range minimumPolicies[1:] {
			n := us.admitted(policy, "old", 8)
			isRestOfMinimum := n == 4
			if policy == "tiered" {
				isRestOfMinimum = n >= 3 // The region may also hold credits of the root.
			}
			if !isRestOfMinimum {
				t.Errorf("%s: %d requests of an old key were admitted, want the rest of the minimum of 4", policy, n)
			}
			eu.want(policy, "old", 1, 1)
			total[policy] += n + 1
			if policy != "fair" { // The tenants of a fair share have one minimum together.
				us.want(policy, "new", 6, 4)
			}
		}
		root.Heal()
		time.Sleep(settleTime)
		for _, policy := range minimumPolicies[1:] {
			if n := total[policy] + us.admitted(policy, "old", 10) + eu.admitted(policy, "old", 10); n != 20 {
				t.Errorf("%s: %d were admitted in all, want the limit of 20", policy, n)
			}
		}
	})
}

func TestMinimumInEveryAPI(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		root, us, _ := newTree(t, withMinimum(minimumKinds, 0.2)+"domains: {shop: {user: {policy: monthly}}}\n")
		city := newCounter(t, us.NewRegion("city"))
		root.Partition()
		time.Sleep(settleTime)
		sdk, envoy, web := us.NewEdge(), us.EnvoyConn(), us.HTTPClient()
		check := func(req *throttlekitv1.CheckRequest) bool {
			res, _ := us.client.Check(t.Context(), req)
			return res.GetDecision().GetAllowed()
		}
		allowed := func(d edge.Decision, err error) bool { return err == nil && d.Allowed }
		for key, send := range map[string]func(key string) bool{
			"sdk":       func(key string) bool { return allowed(sdk.Limiter("monthly").Check(t.Context(), key, 1)) },
			"sdk-allow": func(key string) bool { return sdk.Limiter("daily").Allow(t.Context(), key, 1) },
			"sdk-debit": func(key string) bool { return allowed(sdk.Meter("tokens").Debit(t.Context(), key, 1)) },
			"sdk-fair":  func(key string) bool { return allowed(sdk.Limiter("fair").Check(t.Context(), key, 1)) },
			"below":     func(key string) bool { return city.admitted("monthly", key, 1) == 1 },
			"below-fed": func(key string) bool { return city.admitted("federated", key, 1) == 1 },
			"below-tok": func(key string) bool { return city.admitted("tokens", key, 1) == 1 },
			"plan": func(key string) bool {
				res, _ := us.client.Check(t.Context(), &throttlekitv1.CheckRequest{Policy: "monthly", Key: key, Plan: "pro"})
				return res.GetDecision().GetAllowed() && res.Decision.Limit == 40
			},
			"stack": func(key string) bool {
				also := []*throttlekitv1.Part{{Policy: "tokens", Key: key}, {Policy: "federated", Key: key}}
				return check(&throttlekitv1.CheckRequest{Policy: "monthly", Key: key, Also: also})
			},
			"many": func(key string) bool {
				res, _ := us.client.CheckMany(t.Context(), &throttlekitv1.CheckManyRequest{Policy: "monthly", Keys: []string{"other", key}})
				return len(res.GetDecisions()) == 2 && res.Decisions[1].Allowed
			},
			"http": func(key string) bool {
				body := strings.NewReader(`{"policy": "monthly", "key": "` + key + `"}`)
				res, err := web.Post(us.Nodes[0].APIURL()+"/v1/check", "application/json", body)
				if err != nil {
					return false
				}
				defer res.Body.Close()
				var decision struct{ Allowed bool }
				return json.NewDecoder(res.Body).Decode(&decision) == nil && decision.Allowed
			},
			"envoy": func(key string) bool {
				res, entries := new(envoyv1.RateLimitResponse), []*envoyv1.Entry{{Key: "user", Value: []byte(key)}}
				req := &envoyv1.RateLimitRequest{Domain: "shop", Descriptors: []*envoyv1.Descriptor{{Entries: entries}}}
				return envoy.Invoke(t.Context(), envoyv1.ShouldRateLimit, req, res) == nil && res.OverallCode == envoyv1.Code_CODE_OK
			},
		} {
			admitted := 0
			for range 6 {
				if send(key) {
					admitted++
				}
			}
			if admitted != 4 {
				t.Errorf("%s: %d of 6 requests were admitted, want the minimum of 4", key, admitted)
			}
		}
		for range 2 {
			if !check(&throttlekitv1.CheckRequest{Policy: "monthly", Key: "retry", Cost: 4, IdempotencyKey: "a"}) {
				t.Error("a check that uses up the minimum, or its retry, was denied")
			}
		}
	})
}

// The root does not charge the retry of a request for which a minimum has paid. A request that nobody has paid for is decided anew.
func TestRetriesBesideAMinimum(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		root, us, _ := newTree(t, withMinimum(minimumKinds, 0.2))
		atRoot, client := newCounter(t, root), throttlekitv1.NewRateLimiterClient(us.Conn())
		check := func(idempotencyKey string, want bool) {
			t.Helper()
			req := &throttlekitv1.CheckRequest{Policy: "daily", Key: "k", Cost: 4, IdempotencyKey: idempotencyKey}
			res, err := client.Check(t.Context(), req)
			if err != nil || res.Decision.Allowed != want {
				t.Errorf("the request %q: got %v, %v; want allowed: %v", idempotencyKey, res, err, want)
			}
		}
		atRoot.want("daily", "k", 20, 12)
		check("paid", true)
		check("denied", false)
		if err := root.NewEdge().Keys().TopUp(t.Context(), "daily", "k", 10); err != nil {
			t.Fatal(err)
		}
		check("paid", true)
		check("denied", true)
		atRoot.want("daily", "k", 20, 6)
	})
}

// A minimum that is applied in the middle of a window begins at once, except for a key that has too little left.
func TestNewMinimumBeginsAtOnce(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		root, us, eu := newTree(t, withMinimum(minimumKinds, 0))
		atRoot := newCounter(t, root)
		for _, policy := range minimumPolicies {
			atRoot.want(policy, "heavy", 19, 19)
		}
		root.ApplyPolicies(withMinimum(minimumKinds, 0.2))
		time.Sleep(settleTime)
		if e := us.escrowStatus("fair"); e.Outage != "fail-closed" || e.MinimumStartsInMs == 0 {
			t.Errorf("the status of a minimum for which there is no room yet is %v", e)
		}
		if e := us.escrowStatus("monthly"); e.Outage != "minimum" || e.Minimum != 4 || e.MinimumExceptions != 1 {
			t.Errorf("the status of a minimum that is in force is %v", e)
		}
		root.Partition()
		time.Sleep(settleTime)
		for _, policy := range minimumPolicies {
			us.want(policy, "heavy", 2, 0)
			if policy != "fair" {
				eu.want(policy, "light", 6, 4)
			}
		}
	})
}

// The policies in the backup have settings that exclude the minimums which the regions have kept.
func TestMinimumThroughARestoreOfPoliciesThatExcludeIt(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		const policies = `
version: 2
policies:
  owner: {limit: 20, period: 1d, %s}
  member: {limit: 20, period: 1d, %s}
  windows: {limit: 20, period: 1d, %s}
`
		root, us, _ := newTree(t, fmt.Sprintf(policies, "", "counter: owner", "windows: {hour: {limit: 1, period: 1h}}"))
		backup := root.Backup()
		root.ApplyPolicies(withMinimum(fmt.Sprintf(policies, "MINIMUM", "", "MINIMUM"), 0.2))
		time.Sleep(settleTime)
		root.Nodes[0].Kill()
		time.Sleep(settleTime)
		us.want("windows", "k", 1, 1)
		root.Restore(backup)
		time.Sleep(settleTime)
		us.want("windows", "k", 1, 0)
		us.want("owner", "k", 5, 4)
		_, err := tkcoordv1.NewAdminClient(root.Conn()).ReopenPolicies(t.Context(), &tkcoordv1.ReopenPoliciesRequest{All: true})
		if err != nil {
			t.Fatal(err)
		}
		time.Sleep(settleTime)
		newCounter(t, root).want("member", "k", 20, 12)
	})
}

// The backup has a smaller minimum than the regions, or none.
func TestMinimumThroughARestoreOfTheRoot(t *testing.T) {
	t.Parallel()
	for _, inBackup := range []float64{0.2, 0.1, 0} {
		t.Run(fmt.Sprint(inBackup), func(t *testing.T) {
			synctest.Test(t, func(t *testing.T) {
				root, us, eu := newTree(t, withMinimum(minimumKinds, inBackup))
				city, backup := newCounter(t, eu.NewRegion("city")), root.Backup()
				root.ApplyPolicies(withMinimum(minimumKinds, 0.2))
				time.Sleep(settleTime)
				root.Nodes[0].Kill()
				time.Sleep(settleTime)
				for _, policy := range minimumPolicies {
					us.want(policy, "k", 1, 1)
				}
				time.Sleep(settleTime) // The node returns its idle credit, which would count as spent after the restore.
				root.Restore(backup)
				time.Sleep(settleTime)
				for _, policy := range minimumPolicies {
					us.want(policy, "k", 5, 3)
					city.want(policy, "k", 5, 4)
				}

				// The root withholds the regions' larger minimums until their windows end, and then follows its policy.
				_, err := tkcoordv1.NewAdminClient(root.Conn()).ReopenPolicies(t.Context(), &tkcoordv1.ReopenPoliciesRequest{All: true})
				if err != nil {
					t.Fatal(err)
				}
				time.Sleep(settleTime)
				atRoot := newCounter(t, root)
				for _, policy := range minimumPolicies {
					if n := atRoot.admitted(policy, "k", 14) + us.admitted(policy, "k", 1); n != 12 {
						t.Errorf("%s: %d were admitted after the hold, want the 12 that the regions have not spent", policy, n)
					}
				}
				root.Partition()
				time.Sleep(settleTime)
				for _, policy := range []string{"federated", "monthly", "daily", "tokens"} {
					us.want(policy, "new", 5, int(20*inBackup))
				}
			})
		})
	}
}

// The root serves at once, and still leaves the regions what they have not spent of their minimums.
func TestMinimumThroughARestoreForService(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		root, us, eu := newTree(t, withMinimum(minimumKinds, 0.2))
		time.Sleep(settleTime)
		backup := root.Backup()
		root.Nodes[0].Kill()
		time.Sleep(settleTime)
		for _, policy := range minimumPolicies {
			us.want(policy, "k", 1, 1)
		}
		time.Sleep(settleTime) // The node returns its idle credit, which would count as spent after the restore.
		root.RestoreForService(backup)
		time.Sleep(settleTime)
		atRoot := newCounter(t, root)
		for _, policy := range minimumPolicies {
			atRoot.want(policy, "k", 14, 12)
			us.want(policy, "k", 5, 3)
			eu.want(policy, "k", 5, 4)
		}
	})
}
