package edge_test

import (
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"os/signal"
	"strings"
	"syscall"
	"time"

	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/edge/internal/exampletest"
	"github.com/tkcoord/tkcoord/edge/reservation"
)

// This example limits each user to three logins a day. Like the other examples, it starts a cluster
// in its own process. A service connects to a running cluster instead.
func Example() {
	cluster := exampletest.NewCluster(`
version: 2
policies:
  login: {strategy: fixedWindow, limit: 3, period: 24h}
`)
	defer cluster.Close()

	// Handle SIGTERM, so that the deferred Close returns the unspent credits.
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	cfg := cluster.EdgeConfig() // A service calls edge.DefaultConfig and sets Addresses.
	e, err := edge.Open(ctx, cfg)
	if err != nil {
		log.Fatal(err)
	}
	defer e.Close()

	login := e.Limiter("login")
	for _, user := range []string{"ann", "ann", "ann", "ann", "bob"} {
		fmt.Println(user, login.Allow(ctx, user, 1))
	}
	// Output:
	// ann true
	// ann true
	// ann true
	// ann false
	// bob true
}

// A small limit is never leased, so the cluster decides each request. The code is the same as for a
// leased policy.
func Example_strictChecks() {
	cluster := exampletest.NewCluster(`
version: 2
policies:
  reports: {strategy: gcra, limit: 1, period: 1h, burst: 2}
`)
	defer cluster.Close()
	ctx := context.Background()

	first, second := cluster.NewEdge().Limiter("reports"), cluster.NewEdge().Limiter("reports")
	fmt.Println("first process:", first.Allow(ctx, "ann", 1))
	fmt.Println("second process:", second.Allow(ctx, "ann", 1))
	fmt.Println("first process:", first.Allow(ctx, "ann", 1))
	// Output:
	// first process: true
	// second process: true
	// first process: false
}

// Under a leakyBucket policy, Allow waits for the request's turn instead of denying it.
func Example_waiting() {
	cluster := exampletest.NewCluster(`
version: 2
policies:
  partner: {strategy: leakyBucket, limit: 20, period: 1s, maxDelay: 2s}
`)
	defer cluster.Close()
	ctx := context.Background()

	partner := cluster.NewEdge().Limiter("partner")
	start := time.Now()
	for range 4 {
		fmt.Println(partner.Allow(ctx, "webhooks", 1)) // The calls return 50 ms apart.
	}
	fmt.Println("paced:", time.Since(start) >= 100*time.Millisecond)
	// Output:
	// true
	// true
	// true
	// true
	// paced: true
}

// Under a fair share, the keys are tenants that share one budget according to their weights.
func Example_tenants() {
	cluster := exampletest.NewCluster(`
version: 2
policies:
  api: {limit: 100, period: 1d, fairShare: true, patterns: {gold: {weight: 3}, silver: {weight: 1}}}
`)
	defer cluster.Close()
	ctx := context.Background()

	api := cluster.NewEdge().Limiter("api")
	admitted := map[string]int{}
	for range 100 { // Each tenant alone would use up the budget.
		for _, tenant := range []string{"gold", "silver"} {
			if api.Allow(ctx, tenant, 1) {
				admitted[tenant]++
			}
		}
	}
	fmt.Println(admitted)
	// Output: map[gold:75 silver:25]
}

// With FailOpen, an edge that has no credits admits requests while the cluster is unreachable.
func ExampleFail() {
	cluster := exampletest.NewCluster(`
version: 2
policies:
  search: {strategy: fixedWindow, limit: 100, period: 24h}
`)
	defer cluster.Close()
	cluster.Partition()
	ctx := context.Background()

	cfg := cluster.EdgeConfig()
	cfg.Fail = edge.FailOpen
	cfg.AttemptTimeout, cfg.UnavailableAfter = 50*time.Millisecond, 100*time.Millisecond
	cfg.CloseTimeout = 50 * time.Millisecond
	e, err := edge.Open(ctx, cfg) // Open succeeds even if no node responds.
	if err != nil {
		log.Fatal(err)
	}
	defer e.Close()

	d, err := e.Limiter("search").Check(ctx, "ann", 1)
	fmt.Println("allowed:", d.Allowed)
	fmt.Println("unavailable:", errors.Is(err, edge.ErrUnavailable))
	// Output:
	// allowed: true
	// unavailable: true
}

// Shadow mode tries out a limit: the edge admits every request, and marks those that it would deny.
func ExampleConfig_shadow() {
	cluster := exampletest.NewCluster(`
version: 2
policies:
  export: {strategy: fixedWindow, limit: 1, period: 24h}
`)
	defer cluster.Close()
	ctx := context.Background()

	cfg := cluster.EdgeConfig()
	cfg.Shadow = true
	e, err := edge.Open(ctx, cfg)
	if err != nil {
		log.Fatal(err)
	}
	defer e.Close()

	for range 2 {
		d, err := e.Limiter("export").Check(ctx, "ann", 1)
		if err != nil {
			log.Fatal(err)
		}
		fmt.Printf("allowed: %v, over the limit: %v\n", d.Allowed, d.Shadow)
	}
	// Output:
	// allowed: true, over the limit: false
	// allowed: true, over the limit: true
}

func ExampleLimiter_Check() {
	cluster := exampletest.NewCluster(`
version: 2
policies:
  uploads: {strategy: fixedWindow, limit: 10, period: 24h}
`)
	defer cluster.Close()
	ctx := context.Background()

	uploads := cluster.NewEdge().Limiter("uploads")
	for _, megabytes := range []int64{6, 4, 1} {
		d, err := uploads.Check(ctx, "ann", megabytes)
		switch {
		case err != nil:
			fmt.Println("no decision:", err) // d.Allowed follows Config.Fail.
		case d.Allowed:
			fmt.Printf("%d MB allowed, %d of %d remaining\n", megabytes, d.Remaining, d.Limit)
		default:
			fmt.Printf("%d MB denied, retry later: %v\n", megabytes, d.RetryAfter > 0)
		}
	}
	// Output:
	// 6 MB allowed, 4 of 10 remaining
	// 4 MB allowed, 0 of 10 remaining
	// 1 MB denied, retry later: true
}

// TryAllow never waits, which suits a key that is always busy. Until the first credits have arrived,
// it denies requests.
func ExampleKey_TryAllow() {
	cluster := exampletest.NewCluster(`
version: 2
policies:
  ingest: {strategy: fixedWindow, limit: 1000000, period: 24h}
`)
	defer cluster.Close()

	all, err := cluster.NewEdge().Limiter("ingest").Key("all")
	if err != nil {
		log.Fatal(err)
	}
	ok, err := all.TryAllow(1)
	fmt.Println("without credits:", ok)
	for !ok && err == nil { // The denial made the edge request credits in the background.
		time.Sleep(time.Millisecond)
		ok, err = all.TryAllow(1)
	}
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println("the credits have arrived")
	// Output:
	// without credits: false
	// the credits have arrived
}

// A fixed batch bounds how many credits an edge holds for a key.
func ExampleLimiter_SetBatch() {
	cluster := exampletest.NewCluster(`
version: 2
policies:
  api: {strategy: fixedWindow, limit: 1000, period: 24h}
`)
	defer cluster.Close()
	ctx := context.Background()

	api := cluster.NewEdge().Limiter("api")
	if err := api.SetBatch(edge.Batch{Size: 3}); err != nil {
		log.Fatal(err)
	}
	for range 4 {
		d, err := api.Check(ctx, "ann", 1)
		if err != nil {
			log.Fatal(err)
		}
		fmt.Println("remaining:", d.Remaining)
	}
	// Output:
	// remaining: 999
	// remaining: 998
	// remaining: 997
	// remaining: 996
}

// A request counts against its user and its team, or against neither.
func ExampleCheckAll() {
	cluster := exampletest.NewCluster(`
version: 2
policies:
  user: {strategy: fixedWindow, limit: 2, period: 24h}
  team: {strategy: fixedWindow, limit: 3, period: 24h}
`)
	defer cluster.Close()
	ctx := context.Background()

	e := cluster.NewEdge()
	for _, user := range []string{"ann", "ann", "ann", "bob", "bob"} {
		parts := []edge.Part{
			{Limiter: e.Limiter("user"), Key: user, Cost: 1},
			{Limiter: e.Limiter("team"), Key: "red", Cost: 1},
		}
		d, err := edge.CheckAll(ctx, parts...)
		if err != nil {
			log.Fatal(err)
		}
		if d.Allowed {
			fmt.Println(user, "is allowed")
		} else {
			fmt.Println(user, "is denied by the limit of the", parts[d.Binding].Limiter.Policy())
		}
	}
	// Output:
	// ann is allowed
	// ann is allowed
	// ann is denied by the limit of the user
	// bob is allowed
	// bob is denied by the limit of the team
}

// The tokens of a streamed response are counted as they are produced, and the stream stops when the
// budget is used up.
func ExampleMeter() {
	cluster := exampletest.NewCluster(`
version: 2
policies:
  tokens: {limit: 4, period: 1d, overdraft: true}
`)
	defer cluster.Close()
	ctx := context.Background()

	tokens := cluster.NewEdge().Meter("tokens")
	// With a batch, the edge contacts the cluster once for each block instead of for each check.
	if err := tokens.SetBatch(edge.Batch{Size: 2, ReturnIdle: 10 * time.Second}); err != nil {
		log.Fatal(err)
	}
	for token := range strings.FieldsSeq("the quick brown fox jumps over the lazy dog") {
		d, err := tokens.Check(ctx, "ann", 1)
		if err != nil {
			log.Fatal(err)
		}
		if !d.Allowed {
			fmt.Println("(the budget is used up)")
			break
		}
		fmt.Println(token)
	}
	// Output:
	// the
	// quick
	// brown
	// fox
	// (the budget is used up)
}

// A service can refuse to start a response that the remaining budget is unlikely to cover. Package
// reservation learns how many tokens a response needs.
func ExampleMeter_Remaining() {
	cluster := exampletest.NewCluster(`
version: 2
policies:
  tokens: {limit: 1000, period: 1d, overdraft: true}
`)
	defer cluster.Close()
	ctx := context.Background()

	tokens := cluster.NewEdge().Meter("tokens")
	sizes, err := reservation.New(reservation.DefaultConfig(reservation.Prices{Unused: 1, Overrun: 4}, 300, 600))
	if err != nil {
		log.Fatal(err)
	}
	for range 3 {
		if left, known := tokens.Remaining("ann"); known && left < sizes.Reserve() {
			fmt.Println("refused with", left, "tokens left")
			continue
		}
		const used = 400 // A real service meters the tokens while it streams them.
		if _, err := tokens.Check(ctx, "ann", used); err != nil {
			log.Fatal(err)
		}
		sizes.Observe(used)
		fmt.Println("responded with", used, "tokens")
	}
	// Output:
	// responded with 400 tokens
	// responded with 400 tokens
	// refused with 200 tokens left
}

// A concurrency limiter sheds load when too many requests are in flight in all processes together.
func ExampleConcurrencyLimiter() {
	cluster := exampletest.NewCluster(`
version: 2
policies:
  db: {concurrency: {limit: 4, heartbeat: 5s}}
`)
	defer cluster.Close()
	ctx := context.Background()

	db, err := cluster.NewEdge().ConcurrencyLimiter("db", edge.ConcurrencyOptions{})
	if err != nil {
		log.Fatal(err)
	}
	for query := 1; query <= 5; query++ {
		slot, err := db.Acquire(ctx, 1)
		if errors.Is(err, edge.ErrFull) {
			fmt.Println("query", query, "is shed")
			continue
		}
		if err != nil {
			log.Fatal(err)
		}
		defer slot.Release(edge.OK) // The query would run with slot.Context().
		fmt.Println("query", query, "is in flight")
	}
	// Output:
	// query 1 is in flight
	// query 2 is in flight
	// query 3 is in flight
	// query 4 is in flight
	// query 5 is shed
}

// A semaphore with a limit of 1 is a lock. Its fencing tokens let the protected resource reject the
// writes of an earlier holder.
func ExampleSemaphore() {
	cluster := exampletest.NewCluster(`
version: 2
policies:
  deploys: {concurrency: {limit: 1, perKey: true}}
`)
	defer cluster.Close()
	ctx := context.Background()

	options := edge.SemaphoreOptions{TTL: 30 * time.Second}
	ours, err := cluster.NewEdge().Semaphore("deploys", options)
	if err != nil {
		log.Fatal(err)
	}
	theirs, err := cluster.NewEdge().Semaphore("deploys", options) // This edge stands for another process.
	if err != nil {
		log.Fatal(err)
	}

	first, err := ours.Acquire(ctx, "production", 1)
	if err != nil {
		log.Fatal(err)
	}
	_, err = theirs.TryAcquire(ctx, "production", 1)
	fmt.Println("locked:", errors.Is(err, edge.ErrFull))

	go first.Release()                                  // The holder finishes its work, which runs with first.Context().
	second, err := theirs.Acquire(ctx, "production", 1) // Acquire waits for its turn.
	if err != nil {
		log.Fatal(err)
	}
	defer second.Release()
	fmt.Println("the next holder has a larger token:", second.Token() > first.Token())
	// Output:
	// locked: true
	// the next holder has a larger token: true
}

// Admit takes a slot, a unit of the rate and the cost of a request in one call.
func ExampleAxes_Admit() {
	cluster := exampletest.NewCluster(`
version: 2
policies:
  workers: {concurrency: {limit: 8, heartbeat: 5s}}
  requests: {strategy: fixedWindow, limit: 100, period: 24h}
  rows: {strategy: fixedWindow, limit: 1000, period: 24h}
`)
	defer cluster.Close()
	ctx := context.Background()

	e := cluster.NewEdge()
	workers, err := e.ConcurrencyLimiter("workers", edge.ConcurrencyOptions{})
	if err != nil {
		log.Fatal(err)
	}
	axes := edge.Axes{Concurrency: workers, Rate: e.Limiter("requests"), Cost: e.Limiter("rows")}
	for _, rows := range []int64{700, 700} {
		a, err := axes.Admit(ctx, edge.Request{Key: "ann", Cost: rows})
		if err != nil {
			log.Fatal(err)
		}
		if !a.Allowed {
			fmt.Println("denied by the axis", a.Binding)
			continue
		}
		fmt.Println("reading", rows, "rows")
		a.Release(edge.OK)
	}
	// Output:
	// reading 700 rows
	// denied by the axis cost
}

// A pseudonym keeps personal data out of the cluster's log and metrics. All processes must use the
// same secret.
func ExamplePseudonym() {
	secret := []byte("read this from a file")
	fmt.Println(edge.Pseudonym(secret, "ann@example.com"))
	// Output: 7d5b8907e032fd5ee3f6c315efa41f8e8487d87b23533efb25560eb3b02ebb65
}
