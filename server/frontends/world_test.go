package frontends

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/internal/testing/testcluster"
	"github.com/tkcoord/tkcoord/server"
	"github.com/tkcoord/tkcoord/server/service"
)

// The client of a front end implements those of the following interfaces that its API offers.
type (
	charger interface {
		// serves reports whether the API can express a request.
		serves(request) bool
		// charge returns the fields of a decision. It ignores the idempotency key if the API has none.
		charge(ctx context.Context, q request, idempotencyKey string) (fields, error)
	}
	settler interface {
		settle(ctx context.Context, id string, costs []int64) (fields, error)
		cancel(ctx context.Context, id string) (fields, error)
		// listReservations returns the sum of a key's estimates in each listed reservation, by its ID.
		listReservations(context.Context, keyID) (map[string]int64, error)
	}
	peeker interface {
		peek(context.Context, subject) (fields, error)
	}
	getter interface {
		get(context.Context, subject) (fields, error)
	}
	lister interface {
		// list returns the fields of a keyStatus for each listed key. plan is nil for the keys of any plan or none.
		list(ctx context.Context, p *policySpec, which selection, plan *string) (map[string]fields, error)
	}
	changer interface {
		offers(keyChange) bool
		// change returns the field "amount" and those of a keyStatus, as far as the API has them.
		change(ctx context.Context, x keyChange, idempotencyKey string) (fields, error)
	}
)

var (
	// errUnavailable means that the cluster could not decide, and that the API leaves the fail mode to its caller.
	errUnavailable = errors.New("unavailable")
	// errNotOffered means that an API has no way to ask for a view.
	errNotOffered = errors.New("not offered")
)

// An api is the name of a way to reach a cluster.
type api string

const (
	httpAPI     api = "HTTP"
	proxyAPI    api = "forward authentication"
	consoleAPI  api = "console"
	contractAPI api = "throttlekit.v1"
	sdkAPI      api = "SDK"
	envoyAPI    api = "Envoy"
)

// A site is the name of a cluster. Only eu has a policy of its own.
type site string

const (
	rootSite site = "the root"
	eu       site = "eu"
	us       site = "us"
)

var allSites, regionSites = []site{rootSite, eu, us}, []site{eu, us}

// owner returns the cluster to which the policy belongs.
func (p *policySpec) owner() site {
	if p.local {
		return eu
	}
	return rootSite
}

// A frontEnd is one API at one place.
type frontEnd struct {
	api  api
	site site
	// node is nil for the SDK and for an edge process, which use any node. isAtEdge is true for the latter.
	node     *testcluster.Node
	isAtEdge bool
	client   any
}

func (f *frontEnd) inRegion() bool { return f.site != rootSite }

func (f *frontEnd) String() string {
	switch {
	case f.isAtEdge:
		return string(f.api) + " at the edge of " + string(f.site)
	case f.inRegion():
		return string(f.api) + " in " + string(f.site)
	case f.node != nil:
		return string(f.api) + " at " + f.node.Name
	}
	return string(f.api)
}

// takesIdempotencyKeys reports whether the caller chooses the idempotency keys, and therefore retries by itself.
func (f *frontEnd) takesIdempotencyKeys() bool { return f.api == httpAPI || f.api == contractAPI }

func isLocal(p *policySpec) bool     { return p.local }
func isInherited(p *policySpec) bool { return !p.local }

// isDebit reports whether the request is sent with the operation for debits.
func (q request) isDebit() bool {
	return len(q.parts) > 0 && q.parts[0].crossing
}

// isMixed reports whether the request has policies both of the root and of the region.
func (q request) isMixed() bool { return q.has(isLocal) && q.has(isInherited) }

// isRefused reports whether every front end must answer the request with an error, and charge nothing.
func (q request) isRefused() bool { return q.mode == reserve && q.isMixed() }

// A world is a root cluster of three nodes with two regions, their clients, and the reference. Its methods send
// an operation to a cluster and to the reference, and fail the test if the results differ.
//
// The network has no delay, so an operation is decided at the virtual instant at which it is sent.
type world struct {
	// faultEndsAt is the earliest time at which the operations continue after a fault. Elections take a random
	// time, which must not decide in which windows the later operations fall.
	faultEndsAt time.Time

	t         *testing.T
	policies  []*policySpec
	failsOpen bool
	root      *testcluster.Cluster
	clusters  map[site]*testcluster.Cluster
	frontEnds []*frontEnd
	ref       *reference
	// exceptions has the differences that do not fail the test.
	exceptions []*exception
	// onMismatch is called for each other difference.
	onMismatch func(*mismatch)

	// lastDenial has the latest time at which a request with the key was denied or would have been.
	lastDenial map[keyID]time.Time
	// requestedPlans has the subjects of all requests so far.
	requestedPlans map[subject]bool
	// hadHome has the keys that have had a request while they were at a home.
	hadHome map[keyID]bool
	// atHome is the number of single requests that a home has decided without the root.
	atHome int
	// traffic has the requests and settlements so far, for the replay.
	traffic []recorded
	start   time.Time
	history []string
}

// newWorld starts the clusters. It must be called inside synctest.Test. failsOpen is the fail mode of all
// nodes and edges.
func newWorld(t *testing.T, policies []*policySpec, failsOpen bool) *world {
	w := &world{
		t: t, policies: policies, failsOpen: failsOpen, ref: newReference(), exceptions: slices.Concat(documentedDifferences, knownFaults),
		lastDenial: map[keyID]time.Time{}, requestedPlans: map[subject]bool{}, hadHome: map[keyID]bool{}, start: time.Now(),
	}
	w.onMismatch = func(m *mismatch) { w.fatalf("%v", m) }
	nodeFail, edgeFail := service.FailClosed, edge.FailClosed
	if failsOpen {
		nodeFail, edgeFail = service.FailOpen, edge.FailOpen
	}
	failMode := testcluster.WithServerConfig(func(c *server.Config) { c.Fail = nodeFail })
	rootOptions := []testcluster.Option{testcluster.WithNodes(3), failMode}
	if slices.ContainsFunc(policies, func(p *policySpec) bool { return p.journal }) {
		rootOptions = append(rootOptions, testcluster.WithJournal())
	}
	w.root = testcluster.NewCluster(t, policyFile(policies, false), rootOptions...)
	w.clusters = map[site]*testcluster.Cluster{rootSite: w.root}
	for _, s := range regionSites {
		w.clusters[s] = w.root.NewRegion(string(s), failMode)
		allow := fsm.ChangeRegion{Action: fsm.AddRegion, Name: string(s), MayChangeKeys: new(true)}
		if applied, err := w.root.Leader().Server().Node().Propose(t.Context(), allow); err != nil || applied.Err != nil {
			t.Fatal(applied, err)
		}
	}
	if slices.ContainsFunc(policies, isLocal) {
		w.clusters[eu].ApplyPolicies(policyFile(policies, true))
	}
	for _, s := range allSites {
		c := w.clusters[s]
		add := func(name api, n *testcluster.Node, client any) {
			w.frontEnds = append(w.frontEnds, &frontEnd{api: name, site: s, node: n, client: client})
		}
		for _, n := range c.Nodes {
			web := webNode{c.HTTPClient(), n.APIURL()}
			add(httpAPI, n, httpClient{web})
			add(proxyAPI, n, proxyClient{web})
			add(consoleAPI, n, consoleClient{web})
			add(contractAPI, n, contractClient{throttlekitv1.NewRateLimiterClient(n.Conn())})
			add(envoyAPI, n, envoyClient{n.EnvoyConn()})
		}
		add(sdkAPI, nil, newSDKClient(t, c, edgeFail))
		process := c.NewEdgeProcess(func(cfg *server.EdgeConfig) { cfg.SDK.Fail = edgeFail })
		web := webNode{c.HTTPClient(), process.APIURL()}
		w.frontEnds = append(w.frontEnds,
			&frontEnd{api: httpAPI, site: s, isAtEdge: true, client: applicationClient{httpClient{web}}},
			&frontEnd{api: proxyAPI, site: s, isAtEdge: true, client: proxyClient{web}},
			&frontEnd{api: envoyAPI, site: s, isAtEdge: true, client: envoyClient{process.EnvoyConn()}})
	}
	w.awaitCalm()
	return w
}

// at returns the first front end with the given API at the root.
func (w *world) at(name api) *frontEnd { return w.in(rootSite, name) }

// in returns the first front end with the given API at a site.
func (w *world) in(s site, name api) *frontEnd {
	return w.frontEnds[slices.IndexFunc(w.frontEnds, func(f *frontEnd) bool { return f.site == s && f.api == name })]
}

// atEdge returns the front end with the given API at the edge process of a site.
func (w *world) atEdge(s site, name api) *frontEnd {
	return w.frontEnds[slices.IndexFunc(w.frontEnds, func(f *frontEnd) bool { return f.site == s && f.api == name && f.isAtEdge })]
}

// logf adds a line to the history that a failure prints.
func (w *world) logf(format string, args ...any) {
	w.history = append(w.history, fmt.Sprintf("%8.3fs  ", time.Since(w.start).Seconds())+fmt.Sprintf(format, args...))
}

// fatalf fails the test, and prints the policies and the operations so far.
func (w *world) fatalf(format string, args ...any) {
	w.t.Helper()
	rootFile, _, _ := strings.Cut(policyFile(w.policies, false), "  "+probePolicy+":")
	w.t.Fatalf("The policies of the root:\n%s\nThe policies of the region:\n%s\nFail open: %t\n\n%s\n\nFAILURE: %s",
		rootFile, policyFile(w.policies, true), w.failsOpen, strings.Join(w.history, "\n"), fmt.Sprintf(format, args...))
}

// callTimeout is far longer than the delay of any leaky bucket.
const callTimeout = 20 * time.Second

// context returns the context of a call.
func (w *world) context() (context.Context, context.CancelFunc) {
	return context.WithTimeout(w.t.Context(), callTimeout)
}

// probeSpec stands for probePolicy in requests.
var probeSpec = &policySpec{name: probePolicy, limits: []*limitSpec{{kind: fixedWindow}}}

// probe makes a request that takes an entry in the root's log, and reports whether it was admitted without delay.
func (w *world) probe(c charger) bool {
	ctx, cancel := w.context()
	defer cancel()
	start := time.Now()
	got, err := c.charge(ctx, request{mode: allOf, parts: []part{{subject: subject{keyID: keyID{probeSpec, "k"}}, cost: 1}}}, "")
	return err == nil && got["allowed"] == true && got["reason"] != string(reasonUnavailable) && time.Since(start) == 0
}

// catchUp lets all messages arrive, and advances the reference to the present.
func (w *world) catchUp() {
	synctest.Wait()
	if w.ref.advance(w.root.Now().UnixMilli(), w.clusters[eu].Now().UnixMilli()) {
		// A reservation expires with the next entry in the log, which an idle leader writes a little later.
		w.probe(w.at(httpAPI).client.(charger))
	}
}

// catchUpFor is like catchUp, and also prepares the homes of the keys of q.
func (w *world) catchUpFor(q request) {
	synctest.Wait()
	if w.homesOf(q) != nil {
		w.alignHomeTimes()
	}
	w.catchUp()
}

// sleep lets virtual time pass.
func (w *world) sleep(d time.Duration) {
	time.Sleep(d)
	w.catchUp()
}

// A mismatch is one field in which a front end differs from the reference.
type mismatch struct {
	observation
	path      string
	got, want any
}

// An observation describes the operation that had a result.
type observation struct {
	via *frontEnd
	// operation is "charge", "burst", "outage", "settle", "retry", "peek", "get", "list", "release", "export", or an action.
	operation string
	// Either request or subject is set.
	request request
	subject subject
	// mayBeCached is true if a node or an edge may repeat an earlier denial instead of deciding the request.
	mayBeCached bool
	// lacksHomeUsage is true if the root has answered although one of the keys was at a home. isCorrected is true if
	// that home has forwarded the request, and must have added its own usage to the remaining units.
	lacksHomeUsage, isCorrected bool
	// mixesRates is the result of world.mixesRates for subject.
	mixesRates bool
	// In an outage, failsOpen is the fail mode, and wasEverDenied is true if a key of the request has had a denial.
	failsOpen, wasEverDenied bool
	// gotFields and wantFields are the whole results of the front end and of the reference.
	gotFields, wantFields fields
}

func (m *mismatch) String() string {
	var about any = m.request
	if m.subject.policy != nil {
		about = m.subject
	}
	return fmt.Sprintf("%s of %v through %v: %s is %v, want %v\n got %v\nwant %v",
		m.operation, about, m.via, m.path, m.got, m.want, m.gotFields, m.wantFields)
}

// compare reports each field that both results have, and in which they differ without an exception.
func (w *world) compare(o observation, got fields, err error, want fields) {
	w.t.Helper()
	if err != nil {
		got, want = fields{"error": err.Error()}, fields{"error": ""}
	}
	o.gotFields, o.wantFields = got, want
	for _, path := range slices.Sorted(maps.Keys(got)) {
		wanted, ok := want[path]
		if !ok || got[path] == wanted {
			continue
		}
		if lastName(path) == "retry_after_ms" && w.isRounding(o, got[path].(int64)-wanted.(int64)) {
			continue
		}
		m := &mismatch{o, path, got[path], wanted}
		if !slices.ContainsFunc(w.exceptions, func(e *exception) bool { return e.excuses != nil && e.excuses(m) }) {
			w.onMismatch(m)
		}
	}
}

// isRounding reports whether rounding explains that a retry time is too long by the given number of ms.
func (w *world) isRounding(o observation, excess int64) bool {
	var least, most int64
	// The return of a key adds the same floating-point numbers as the reference, but in another order.
	isMerged := func(p part) bool { return w.hadHome[p.keyID] && p.policy.refillsAtRate() }
	if isMerged(part{subject: o.subject}) || slices.ContainsFunc(o.request.parts, isMerged) {
		least, most = -1, 1
	}
	if o.via.inRegion() { // A retry time that has passed through a region is sometimes one ms longer.
		most++
	}
	return least <= excess && excess <= most
}

// canSend reports whether a front end can take a request, and no exception rules that out.
func (w *world) canSend(via *frontEnd, q request) bool {
	c, ok := via.client.(charger)
	hasDebits := via.api == contractAPI || via.api == sdkAPI
	return ok && c.serves(q) && (hasDebits || !q.isDebit()) && (via.site == eu || !q.has(isLocal)) &&
		!w.isAvoided(func(e *exception) bool { return e.avoids != nil && e.avoids(w, via, q) })
}

func (w *world) isAvoided(by func(*exception) bool) bool {
	return slices.ContainsFunc(w.exceptions, by)
}

// denialLifetime is the longest time for which a node or an edge repeats a denial. An edge in a region may have it from
// the region's cache, which has it from that of the root.
const denialLifetime = 3 * time.Second

// mayBeCached reports whether a key of the request has been denied recently under a policy that caches denials.
func (w *world) mayBeCached(q request) bool {
	return slices.ContainsFunc(q.parts, func(p part) bool {
		return p.policy.cacheDenials && time.Since(w.lastDenial[p.keyID]) <= denialLifetime
	})
}

// decide has the reference decide a request, and records the request.
func (w *world) decide(via *frontEnd, q request) (decision, *reservation) {
	d, v := w.ref.decide(q)
	for _, p := range q.parts {
		w.requestedPlans[p.subject] = true
		w.hadHome[p.keyID] = w.hadHome[p.keyID] || w.homeOf(p.keyID) != ""
	}
	if !d.Allowed || d.Shadow || slices.ContainsFunc(d.Parts, decision.wouldDeny) {
		for _, p := range q.parts {
			w.lastDenial[p.keyID] = time.Now()
		}
	}
	w.traffic = append(w.traffic, recorded{at: w.ref.rootTime, request: q, isEnvoy: via.api == envoyAPI, reservation: v})
	return d, v
}
