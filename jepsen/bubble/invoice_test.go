package bubble

import (
	"context"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/jepsen/check"
	"github.com/tkcoord/tkcoord/jepsen/history"
	"github.com/tkcoord/tkcoord/jepsen/workload"
)

// TestInvoice runs shops that keep their own books through a storm of faults, and compares the books with the root's export; see the
// checker "invoice".
func TestInvoice(t *testing.T) {
	for _, topology := range []struct {
		name string
		run  func(*cluster)
	}{
		{"one node", (*cluster).runInvoiceOnOneNode},
		{"three nodes", func(c *cluster) { c.runInvoice(false) }},
		{"region", func(c *cluster) { c.runInvoice(true) }},
	} {
		t.Run(topology.name, func(t *testing.T) {
			for seed := *firstSeed; seed < *firstSeed+uint64(max(*seeds, 1)); seed++ {
				c := inBubble(t, seed, topology.run)
				for _, v := range c.violations {
					t.Errorf("seed %d: %s", seed, v)
				}
				t.Logf("seed %d: %d faults, %v", seed, c.stats.Faults, c.invoice.Stats)
				if !c.invoice.Exercised {
					t.Errorf("seed %d: no undo has given anything back, or no key was compared exactly", seed)
				}
			}
		})
	}
}

func (c *cluster) runInvoiceOnOneNode() {
	c.members = c.members[:1]
	c.runInvoice(false)
}

// runInvoice runs two shops at the root, or in a region of it. One of them is killed during the storm, and is replaced.
func (c *cluster) runInvoice(hasRegion bool) {
	c.swarm.policies, c.swarm.storm = workload.ShopPolicies(), 15*time.Second
	c.swarm.faults = slices.DeleteFunc(slices.Clone(allFaults), func(f fault) bool { return f.name == "limit" })
	c.clients = c.clients[:2]
	c.boot()
	clusters, site := []*cluster{c}, c
	if hasRegion {
		site = c.startRegion("eu")
		site.clients, clusters = c.clients, append(clusters, site)
		time.Sleep(time.Second) // The region mirrors the policies.
	}
	ctx, cancel := context.WithCancel(context.Background())
	var shops, storms sync.WaitGroup
	shops.Go(func() { c.runShop(ctx, site, c.clients[0].ip, "steady", 0) })
	shops.Go(func() {
		c.runShop(ctx, site, c.clients[1].ip, "killed", 5*time.Second+time.Duration(c.draw(int64(10*time.Second))))
		c.runShop(ctx, site, c.clients[1].ip, "replacement", 0)
	})
	time.Sleep(3 * time.Second) // The faults may leave no time for sales.
	for _, x := range clusters {
		storms.Go(x.weather)
	}
	storms.Wait()
	for _, x := range clusters {
		x.healAndWait(nil)
	}
	time.Sleep(5 * time.Second) // The shops reconnect.
	cancel()
	shops.Wait()
	invoice := c.exportInvoice()
	for _, x := range clusters {
		x.shutDown()
	}
	if hasRegion {
		c.violations = append(c.violations, site.violations...)
	}
	c.judgeInvoice(invoice)
}

// runShop runs one process of a shop that calls the members of site, until ctx ends. If lifetime is not 0, the process is killed then.
func (c *cluster) runShop(ctx context.Context, site *cluster, ip, name string, lifetime time.Duration) {
	host, r := c.net.NewHost(ip), &killableRecord{}
	defer host.Kill()
	w, err := history.NewWriter(r, history.Header{Client: name, Role: history.RoleShop}, c.time)
	if err != nil {
		panic(err) // The record is in memory.
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	if lifetime > 0 {
		time.AfterFunc(lifetime, func() {
			host.Kill()
			r.isKilled.Store(true)
			cancel()
		})
	}
	cfg := edge.DefaultConfig()
	cfg.Addresses, cfg.EdgeID, cfg.Logger = site.addresses(grpcPort), name, c.log.With("shop", name)
	cfg.Rates, cfg.Monotonic = c.swarm.settings.Rates, c.newOscillator().now
	cfg.DialOptions = []grpc.DialOption{grpc.WithContextDialer(host.Dial)}
	shop := &workload.Shop{Name: name, Seed: uint64(c.draw(1 << 62)), Record: w, Root: c.addresses(grpcPort)}
	if err := shop.Run(ctx, cfg); err != nil {
		c.violated("shop %s: %v", name, err)
	}
	c.keep(w, &r.record)
}

// A killableRecord is a record that drops what its process writes after it was killed.
type killableRecord struct {
	record
	isKilled atomic.Bool
}

func (r *killableRecord) Write(b []byte) (int, error) {
	if r.isKilled.Load() {
		return len(b), nil
	}
	return r.record.Write(b)
}

// exportInvoice tries the members in turn until one has exported the usage.
func (c *cluster) exportInvoice() (invoice *check.Invoice) {
	host := c.newClientHost(operatorHost)
	for try := range 20 {
		ctx, cancel := context.WithTimeout(context.Background(), 5*time.Second)
		invoice = workload.ExportInvoice(ctx, tkcoordv1.NewKeysClient(c.dial(host, c.members[try%len(c.members)].address(grpcPort))))
		cancel()
		if invoice.Error == "" {
			return invoice
		}
		time.Sleep(time.Second)
	}
	c.violated("in 20 tries the usage could not be exported: %s", invoice.Error)
	return invoice
}

// judgeInvoice has the fault suite's checker compare the records with the export.
func (c *cluster) judgeInvoice(invoice *check.Invoice) {
	x := &check.Case{Meta: check.Meta{Invoice: invoice}}
	for _, r := range c.records {
		h, err := history.Read(r)
		if err != nil {
			c.violated("a record cannot be read: %v", err)
			return
		}
		x.History = append(x.History, h)
	}
	all := check.Checkers()
	c.invoice = all[slices.IndexFunc(all, func(k check.Checker) bool { return k.Name == check.InvoiceVerdict })].Judge(x)
	for _, p := range c.invoice.Problems {
		c.violated("%s: %s", c.invoice.Name, p.Text)
	}
}
