//go:build slow

package cli

import (
	"bufio"
	"context"
	"fmt"
	"net/http"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/tkcoord/tkcoord/edge"
)

// These are the limits of examples/sites/global.yaml.
const (
	sitesBudget      = 20_000
	sitesSearches    = 800
	sitesWindowMs    = 3000
	sitesConcurrency = 24
)

// The reader follows the tutorial for three sites. Between its blocks, clients at all three sites check what the page promises, from
// their own counts. The loss of a site, the cut and the growth of a region need -long.
func TestThreeSites(t *testing.T) {
	t.Parallel()
	if runtime.GOOS != "linux" {
		t.Skip("starts processes at addresses of 127.0.0.0/8, which only Linux has")
	}
	blocks := blocksOf(t, sitesPage)
	requireLocalBlocks(t, blocks)
	s := &sitesReader{reader: newReader(t), edges: map[string]*edge.Edge{}}
	followUntil := func(isNext func(block) bool) {
		t.Helper()
		i := slices.IndexFunc(blocks, isNext)
		if i < 0 {
			t.Fatalf("%s lacks a block that the test expects after line %d", sitesPage, blocks[0].line)
		}
		s.mustExecute(blocks[:i]...)
		blocks = blocks[i:]
	}
	has := func(text string) func(block) bool {
		return func(b block) bool { return strings.Contains(b.text, text) }
	}
	serviceInUS := blocks[slices.IndexFunc(blocks, has("go run ./examples/sites"))]
	serviceInUS.text = strings.NewReplacer("192.0.2.22", "192.0.2.12", "/sites", "/sites -listen "+usService).Replace(serviceInUS.text)
	serviceInUS.answers = usService

	followUntil(func(b block) bool { return b.long })
	s.mustExecute(serviceInUS)
	s.openEdges()
	s.checkLocalDecisions()
	s.checkWeights("us", "eu", "ap")
	s.checkSharesOfService(euService)
	s.fillExports(usService, sitesConcurrency/2)
	s.fillExports(euService, sitesConcurrency)
	s.checkExportsAreFull(usService, euService)
	if !*long {
		return
	}

	// The site us loses its power while it has the root's leader, credits of the budget, and half of the concurrency limit.
	followUntil(has("systemctl stop"))
	within(t, "us leases credits", func() bool {
		s.spend("eu", 1) // A key that only one site uses would get a home instead.
		return s.spend("us", 1).Source == edge.FromCredits
	})
	s.mustExecute(shellBlock(`for ip in 192.0.2.11 192.0.2.12; do ssh $ip 'kill -KILL $(cat pid)'; done`))
	followUntil(has("systemctl start"))
	s.checkWeights("eu", "ap", "ap")
	within(t, "the exports in us end", func() bool { return s.countExports(usService) == 0 })
	s.fillExports(euService, sitesConcurrency)
	s.checkExportsAreFull(euService)
	s.exhaustBudget("eu", "ap")
	if got := s.spent + s.maybeSpent; got < sitesBudget*9/10 {
		t.Errorf("without us, only %d units of the budget were admitted", got)
	}
	followUntil(has("start-nodes.sh"))
	within(t, "the rest of the budget is admitted after us has returned", func() bool {
		s.exhaustBudget("us")
		return s.spent+s.maybeSpent >= sitesBudget
	})
	s.exhaustBudget("us", "eu", "ap")
	if s.spent > sitesBudget {
		t.Errorf("the sites have admitted %d units of a budget of %d", s.spent, sitesBudget)
	}

	s.checkCut()

	s.mustExecute(slices.DeleteFunc(blocks, func(b block) bool { return b.notRun != "" })...)
	s.mustExecute(shellBlock(`ssh 192.0.2.22 'kill -KILL $(cat pid)'
until tkcoord check searches acme --addr 192.0.2.23,192.0.2.24 --tls-dir tls-eu; do sleep 1; done`))
}

// These are the addresses of two instances of examples/sites and of tkcoord edge, as a page would name them.
const euService, usService, apEdge = "127.0.0.1:8080", "127.0.0.1:8000", "127.0.0.1:7605"

// A sitesReader has followed sitesPage, and has clients at all sites.
type sitesReader struct {
	*reader
	edges   map[string]*edge.Edge // by site
	exports []*openExport
	// spent counts the admitted units of a key of the budget that only the test uses. maybeSpent counts those of failed checks.
	spent, maybeSpent int64
}

// An openExport is a response of examples/sites that holds a slot until it ends.
type openExport struct {
	service  string
	rows     atomic.Int64
	hasEnded atomic.Bool
}

func (s *sitesReader) openEdges() {
	for site, address := range map[string]string{"us": "192.0.2.12:7700", "eu": "192.0.2.22:7700", "ap": "192.0.2.32:7700"} {
		e, err := edge.Open(s.t.Context(), edge.Config{
			Addresses: []string{s.replacer.Replace(address)}, Logger: textLog(&output{}),
			TLSFiles: edge.TLSFiles{CA: filepath.Join(s.dir, "tls/ca.pem")}, TokenFile: filepath.Join(s.dir, "edge.token"),
		})
		if err != nil {
			s.t.Fatal(err)
		}
		s.t.Cleanup(func() { e.Close() })
		s.edges[site] = e
	}
}

// get sends a request of a tenant to an instance of the service. The caller must close the body.
func (s *sitesReader) get(ctx context.Context, service, path, tenant string) *http.Response {
	s.t.Helper()
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+s.replacer.Replace(service)+path, nil)
	if err != nil {
		s.t.Fatal(err)
	}
	req.Header.Set("Authorization", "Bearer demo-"+tenant)
	res, err := (&http.Transport{DisableKeepAlives: true}).RoundTrip(req)
	if err != nil {
		s.t.Fatal(err)
	}
	return res
}

func (s *sitesReader) statusOf(service, path, tenant string) int {
	s.t.Helper()
	res := s.get(s.t.Context(), service, path, tenant)
	res.Body.Close()
	return res.StatusCode
}

// checkLocalDecisions waits until the service and tkcoord edge each decide most checks of the budget by themselves.
func (s *sitesReader) checkLocalDecisions() {
	const count = 40
	round := shellBlock(fmt.Sprintf(`local_at_edge() {
	curl -s http://127.0.0.1:7603/metrics | awk '/decided_by="edge",policy="partner"/ { n += $2 } END { print n + 0 }'
}
before=$(local_at_edge)
curl -s 'http://%[1]s/v1/check#[1-%[3]d]' -d '{"policy": "partner", "key": "all"}' >/dev/null
echo $(curl -s 'http://%[2]s/quote#[1-%[3]d]' | grep -c 'by this process') $(($(local_at_edge) - before))`, apEdge, euService, count))
	within(s.t, "both edges decide most checks of the budget locally", func() bool {
		s.mustExecute(round)
		var inService, atEdge int
		if _, err := fmt.Sscan(s.output, &inService, &atEdge); err != nil {
			s.t.Fatalf("%v: %s", err, s.output)
		}
		return min(inService, atEdge) > count/2
	})
}

var sitesTenants = []string{"acme", "globex", "initech"}

// checkWeights lets each tenant send the same requests at its site, until a window has been divided by weight. The requests are
// large, so that a slow machine exceeds the limit too.
func (s *sitesReader) checkWeights(sites ...string) {
	const cost = 100
	admitted := map[int64][3]int64{} // by the number of the window
	defer func() { s.t.Logf("the windows of the tenants at %v: %v", sites, admitted) }()
	within(s.t, "the tenants get 500, 200 and 100 units of a window", func() (isDivided bool) {
		for i, tenant := range sitesTenants {
			d, _ := s.edges[sites[i]].Limiter("searches").Check(s.t.Context(), tenant, cost) // A failed check is not allowed.
			if d.Allowed {
				window := (d.ResetAt.UnixMilli() + sitesWindowMs/2) / sitesWindowMs
				counts := admitted[window]
				counts[i] += cost
				admitted[window] = counts
				isDivided = isDivided || admitted[window-1] == [3]int64{500, 200, 100}
			}
		}
		return isDivided
	})
	for _, counts := range admitted {
		if counts[0]+counts[1]+counts[2] > sitesSearches {
			s.t.Errorf("a window has admitted %v, and its limit is %d", counts, sitesSearches)
		}
	}
}

// checkSharesOfService checks that the service charges a search to the tenant of its token.
func (s *sitesReader) checkSharesOfService(service string) {
	within(s.t, "the service reports each tenant's fair share", func() bool {
		var shares []string
		for _, tenant := range sitesTenants {
			res := s.get(s.t.Context(), service, "/search", tenant)
			res.Body.Close()
			shares = append(shares, res.Header.Get("RateLimit-Limit"))
		}
		return slices.Equal(shares, []string{"500", "200", "100"})
	})
	if status := s.statusOf(service, "/search", "mallory"); status != http.StatusUnauthorized {
		s.t.Errorf("a search with an unknown token got the status %d", status)
	}
}

// startExport requests an export that lasts until the test ends.
func (s *sitesReader) startExport(service string) {
	res := s.get(s.t.Context(), service, "/export?rows=1000000", "")
	if res.StatusCode != http.StatusOK {
		res.Body.Close()
		return
	}
	export := &openExport{service: service}
	s.exports = append(s.exports, export)
	go func() {
		defer res.Body.Close()
		for lines := bufio.NewScanner(res.Body); lines.Scan(); {
			export.rows.Add(1)
		}
		export.hasEnded.Store(true)
	}()
}

// countExports returns the number of exports that have not ended at these instances of the service.
func (s *sitesReader) countExports(services ...string) (count int) {
	for _, export := range s.exports {
		if !export.hasEnded.Load() && slices.Contains(services, export.service) {
			count++
		}
	}
	return count
}

// fillExports starts exports at one instance of the service, until all instances together run total of them.
func (s *sitesReader) fillExports(service string, total int) {
	within(s.t, fmt.Sprintf("%d exports run", total), func() bool {
		s.startExport(service)
		return s.countExports(usService, euService) >= total
	})
}

// checkExportsAreFull requests further exports, and checks that no more than the limit run.
func (s *sitesReader) checkExportsAreFull(services ...string) {
	for range 10 {
		for _, service := range services {
			s.startExport(service)
		}
	}
	// On a slow machine, a share may have expired, and the client may not have read the ends of its exports yet.
	rows := map[*openExport]int64{}
	for _, export := range s.exports {
		rows[export] = export.rows.Load()
	}
	within(s.t, "each export goes on or ends", func() bool {
		return !slices.ContainsFunc(s.exports, func(e *openExport) bool { return !e.hasEnded.Load() && e.rows.Load() < rows[e]+3 })
	})
	if count := s.countExports(usService, euService); count > sitesConcurrency {
		s.t.Errorf("%d exports run under a limit of %d", count, sitesConcurrency)
	}
}

// spend charges the test's key of the budget at a site.
func (s *sitesReader) spend(site string, cost int64) edge.Decision {
	d, err := s.edges[site].Limiter("partner").Check(s.t.Context(), "test", cost)
	if d.Allowed {
		s.spent += cost
	} else if err != nil || d.Reason.Undecided() {
		s.maybeSpent += cost
	}
	return d
}

// exhaustBudget charges ever smaller costs at the sites, until each site denies a single unit.
func (s *sitesReader) exhaustBudget(sites ...string) {
	for _, cost := range []int64{1000, 30, 1} {
		for _, site := range sites {
			within(s.t, site+" denies a check of the budget", func() bool {
				d := s.spend(site, cost)
				return !d.Allowed && !d.Reason.Undecided() || s.spent > sitesBudget
			})
		}
	}
}

// checkCut suspends the root, and checks the page's table for a site that is cut off.
func (s *sitesReader) checkCut() {
	signalRoot := func(signal string) {
		s.mustExecute(shellBlock("for ip in 192.0.2.11 192.0.2.21 192.0.2.31; do ssh $ip 'kill -" + signal + " $(cat pid)'; done"))
	}
	s.checkLocalDecisions()
	s.fillExports(euService, 1)
	signalRoot("STOP")
	defer signalRoot("CONT")
	within(s.t, "the exports end", func() bool { return s.countExports(euService) == 0 })
	spendCredits := shellBlock("curl -s --fail --fail-early 'http://" + euService + "/quote#[1-20000]' | sort -u")
	s.mustExecute(spendCredits, outputBlock("admitted by ..."))
	for _, path := range []string{"/export?rows=1", "/search", "/quote"} {
		within(s.t, path+" is refused", func() bool { return s.statusOf(euService, path, "acme") == http.StatusServiceUnavailable })
	}
}
