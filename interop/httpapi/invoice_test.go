package httpapi

import (
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"math/rand/v2"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/tkcoord/tkcoord/edge"
)

// This file has the scenarios of TestClientFailures that compare the invoice with what the applications have served.

const (
	invoicePolicies = `version: 2
policies:
  paid: { limit: 100, period: month, billingPeriods: true, then: credits, journal: true }
  credits: { limit: 0, period: never }
`
	boughtCredits = 10_000_000
	// clientTimeout is the timeout of all clients. Each fault lasts for faultTime, so that some of their calls fail.
	clientTimeout, faultTime = 2 * time.Second, 3500 * time.Millisecond
)

// A sale is one way in which an application serves a paid request. Each application has a key for each of them.
type sale string

const (
	plainSale    sale = "sell"           // a check
	refundedSale sale = "sell-or-refund" // a check by middleware that refunds failed work
	reservedSale sale = "sell-reserved"  // a reservation of twice the cost
)

var sales = []sale{plainSale, refundedSale, reservedSale}

// A seller makes one sale to the customer with the key "SALE-NAME", and reports whether it has served the request. Under
// refundedSale, the work fails if fails is true.
type seller func(s sale, cost int64, fails bool) (isServed bool)

func testInvoices(t *testing.T) {
	const journal = "--journal=NODE.journal"
	t.Run("one node", func(t *testing.T) {
		c := startNodes(t, 1, true, journal)
		testInvoice(t, c, c, false)
	})
	t.Run("three nodes", func(t *testing.T) {
		c := startNodes(t, 3, true, journal)
		testInvoice(t, c, c, false)
	})
	t.Run("edge", func(t *testing.T) {
		c := startNodes(t, 3, true, journal)
		testInvoice(t, c, c, true)
	})
	t.Run("region", func(t *testing.T) {
		root := startNodes(t, 1, true, journal)
		testInvoice(t, root, root.startRegion(t, 1), false)
	})
}

// testInvoice has clients in all languages sell through the cluster near, whose policies root owns. Their books must agree with the
// export, the balances and the journal.
func testInvoice(t *testing.T, root, near *cluster, usesEdge bool) {
	check(t, root.Run(t.Context(), "policy", "apply", "--yes", "-f", write(t, root.dir, "paid.yaml", invoicePolicies)))
	await(t, "the policies have arrived", func() bool {
		return near.get(t, near.api[0], "/v1/key?policy=paid&key=k", operatorToken, nil) == http.StatusOK
	})
	var losesAll atomic.Bool
	sellers := near.startSellers(t, usesEdge, &losesAll)
	operator := root.openSDK(t, time.Minute).Keys()
	books := map[string]*atomic.Int64{}
	for name := range sellers {
		for _, s := range sales {
			books[fmt.Sprint(s, "-", name)] = new(atomic.Int64)
		}
	}
	beginPeriods(t, operator, books, time.Now().AddDate(0, 0, -10))
	for key := range books {
		check(t, operator.TopUp(t.Context(), "credits", key, boughtCredits, "payment"))
	}

	stop := keepSelling(sellers, books)
	defer stop()
	for _, fault := range listFaults(t, root, near, &losesAll) {
		awaitSales(t, books)
		fault()
	}
	awaitSales(t, books)
	stop()

	awaitUndos(t, operator, books)
	beginPeriods(t, operator, books, time.Now())
	wantExport(t, operator, books)
	root.wantJournal(t, books)
}

// startSellers returns the sellers by their names. Their proxies lose some responses at all times, and every one while losesAll is true.
func (c *cluster) startSellers(t *testing.T, usesEdge bool, losesAll *atomic.Bool) map[string]seller {
	target, env := c, []string{fmt.Sprint("TKCOORD_TIMEOUT=", clientTimeout)}
	if usesEdge { // Each node's proxy passes its requests to the edge.
		target, env = c.withEdges(t, 1, c.protectEdges(t)...), append(env, "TKCOORD_TOKEN="+clientToken)
		target.api = slices.Repeat(target.api, len(c.Nodes))
	}
	fronts := target.intercept(t, func(_ int, w http.ResponseWriter, r *http.Request, forward http.Handler) {
		if isLost := losesAll.Load() || rand.N(50) == 0; !isLost || isProbe(r) {
			forward.ServeHTTP(w, r)
			return
		}
		forward.ServeHTTP(httptest.NewRecorder(), r)
		panic(http.ErrAbortHandler)
	})
	sellers := map[string]seller{"go": newGoSeller(t, c.openSDK(t, clientTimeout/2))}
	for _, a := range c.startApplications(t, fronts, env...) {
		sellers[a.name] = func(s sale, cost int64, fails bool) bool {
			return a.get(t, fmt.Sprintf("%s?cost=%d&fails=%t&key=%s", s, cost, fails, s)) == http.StatusOK
		}
	}
	return sellers
}

// openSDK returns an edge with the role operator, whose attempts last for the given time, as do its retries.
func (c *cluster) openSDK(t *testing.T, timeout time.Duration) *edge.Edge {
	cfg := edge.DefaultConfig()
	cfg.Addresses, cfg.Token, cfg.TLSFiles.CA = c.Addresses(), operatorToken, filepath.Join(c.tlsDir, "ca.pem")
	cfg.AttemptTimeout, cfg.UnavailableAfter = min(cfg.AttemptTimeout, timeout), timeout
	e, err := edge.Open(t.Context(), cfg)
	check(t, err)
	t.Cleanup(func() { check(t, e.Close()) })
	return e
}

// newGoSeller returns the seller that uses the SDK. It has no proxy, so some of its callers leave while their requests are in flight.
func newGoSeller(t *testing.T, e *edge.Edge) seller {
	limiter := e.Limiter("paid")
	return func(s sale, cost int64, fails bool) bool {
		ctx, cancel := context.WithCancel(t.Context())
		defer cancel()
		if rand.N(10) == 0 {
			defer time.AfterFunc(rand.N(5*time.Millisecond), cancel).Stop()
		}
		switch key := string(s) + "-go"; s {
		case refundedSale:
			c, _ := limiter.CheckUndoable(ctx, key, cost)
			defer c.Keep()
			if fails {
				_, _ = c.Undo(ctx) // After an error, it goes on in the background.
			}
			return c.Allowed && !fails
		case reservedSale:
			r, _ := limiter.Reserve(ctx, key, 2*cost, edge.ReserveOptions{})
			for r.Allowed && t.Context().Err() == nil {
				if _, err := e.Settle(t.Context(), r.ID, cost); err == nil {
					break
				}
				time.Sleep(100 * time.Millisecond)
			}
			return r.Allowed
		default:
			return limiter.Allow(ctx, key, cost)
		}
	}
}

// keepSelling has two users buy for each key until stop is called, and adds the served costs to the books.
func keepSelling(sellers map[string]seller, books map[string]*atomic.Int64) (stop func()) {
	var isOver atomic.Bool
	var users sync.WaitGroup
	for name, sell := range sellers {
		for _, s := range slices.Repeat(sales, 2) {
			users.Go(func() {
				for ; !isOver.Load(); time.Sleep(20 * time.Millisecond) {
					if cost := 1 + rand.Int64N(7); sell(s, cost, rand.N(3) == 0) {
						books[fmt.Sprint(s, "-", name)].Add(cost)
					}
				}
			})
		}
	}
	return func() {
		isOver.Store(true)
		users.Wait()
	}
}

// listFaults returns the faults, each of which has ended when it returns.
func listFaults(t *testing.T, root, near *cluster, losesAll *atomic.Bool) []func() {
	faults := []func(){func() {
		losesAll.Store(true)
		time.Sleep(faultTime)
		losesAll.Store(false)
	}}
	for _, c := range slices.Compact([]*cluster{root, near}) {
		faults = append(faults, func() {
			resume, err := c.Nodes[c.leader(t)].Pause()
			check(t, err)
			time.Sleep(faultTime)
			check(t, resume())
		}, func() {
			leader := c.Nodes[c.leader(t)]
			check(t, leader.Kill())
			time.Sleep(faultTime)
			check(t, leader.Start())
		})
	}
	return faults
}

// awaitSales waits until each key has been served some more.
func awaitSales(t *testing.T, books map[string]*atomic.Int64) {
	wanted := map[string]int64{}
	for key, served := range books {
		wanted[key] = served.Load() + 40
	}
	for key, served := range books {
		await(t, "the customer "+key+" is served", func() bool { return t.Failed() || served.Load() >= wanted[key] })
	}
}

func beginPeriods(t *testing.T, operator *edge.Keys, books map[string]*atomic.Int64, start time.Time) {
	for key := range books {
		record := edge.KeyRecord{PeriodStart: start, PeriodEnd: start.AddDate(0, 0, 30)}
		_, err := operator.Apply(t.Context(), "paid", edge.KeyChange{Key: key, Record: record})
		check(t, err)
	}
}

// awaitUndos waits until the clients have delivered their undos and settlements, but leaves the verdict to the export.
func awaitUndos(t *testing.T, operator *edge.Keys, books map[string]*atomic.Int64) {
	giveUpAt := time.Now().Add(startTimeout / 2)
	for key, served := range books {
		await(t, "the key "+key+" can be read", func() bool {
			s, err := operator.Get(t.Context(), "paid", key)
			return err == nil && (s.Used+s.Drawn <= served.Load() && s.Reserved == 0 || time.Now().After(giveUpAt))
		})
	}
}

// wantExport compares the books with the ended periods, and with the balances.
func wantExport(t *testing.T, operator *edge.Keys, books map[string]*atomic.Int64) {
	unlisted := maps.Clone(books)
	for s, err := range operator.List(t.Context(), "paid", edge.KeyQuery{Select: edge.KeysWithPrevious}) {
		check(t, err)
		delete(unlisted, s.Key)
		credits, err := operator.Get(t.Context(), "credits", s.Key)
		check(t, err)
		p, served := s.Previous, books[s.Key].Load()
		if p.Used+p.Drawn != served || p.Reserved != 0 || credits.Remaining != boughtCredits-p.Drawn {
			t.Errorf("%s was served %d units, is billed for %+v, and has %d credits left", s.Key, served, p, credits.Remaining)
		}
	}
	for key := range unlisted {
		t.Errorf("the export lacks %s", key)
	}
}

// wantJournal compares the books with the sums of the journal. It also requires that each client has given back a request whose call
// had failed.
func (c *cluster) wantJournal(t *testing.T, books map[string]*atomic.Int64) {
	var charged, undone map[string]int64
	agrees := func() bool {
		charged, undone = c.sumJournal(t)
		return maps.EqualFunc(charged, books, func(n int64, served *atomic.Int64) bool { return n == served.Load() })
	}
	for giveUpAt := time.Now().Add(10 * time.Second); !agrees() && time.Now().Before(giveUpAt); {
		time.Sleep(100 * time.Millisecond)
	}
	for key, served := range books {
		if charged[key] != served.Load() {
			t.Errorf("%s was served %d units, and the journal has %d", key, served.Load(), charged[key])
		}
		if !strings.HasPrefix(key, string(reservedSale)) && undone[key] == 0 {
			t.Errorf("no request of %s was undone", key)
		}
	}
	t.Logf("the units that were undone: %v", undone)
}

// sumJournal returns, for each key of the policy paid, the sum of all lines and that of its undos.
func (c *cluster) sumJournal(t *testing.T) (charged, undone map[string]int64) {
	charged, undone = map[string]int64{}, map[string]int64{}
	seen := map[string]bool{}
	for _, node := range c.Nodes {
		text, err := os.ReadFile(filepath.Join(c.dir, node.Name()+".journal"))
		check(t, err)
		for line := range strings.Lines(string(text)) {
			var l struct {
				ID, Kind, Policy, Key string
				Amount                int64
				FromBalance           int64 `json:"from_balance"`
			}
			if json.Unmarshal([]byte(line), &l) != nil || seen[l.ID] || l.Policy != "paid" || l.Key == "" {
				continue
			}
			seen[l.ID] = true
			charged[l.Key] += l.FromBalance - l.Amount
			if l.Kind == "undo" {
				undone[l.Key] += l.Amount - l.FromBalance
			}
		}
	}
	return charged, undone
}
