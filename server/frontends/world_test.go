package frontends

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/edge"
	"github.com/tkcoord/tkcoord/server"
	"github.com/tkcoord/tkcoord/server/rpc"
	"github.com/tkcoord/tkcoord/server/servertest"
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
	}
	peeker interface {
		peek(context.Context, subject) (fields, error)
	}
	getter interface {
		get(context.Context, subject) (fields, error)
	}
	lister interface {
		// list returns the fields of a keyStatus for each listed key.
		list(context.Context, *policySpec, selection) (map[string]fields, error)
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
	// node is nil for the SDK, which uses any node.
	node   *servertest.Node
	client any
}

func (f *frontEnd) inRegion() bool { return f.site != rootSite }

func (f *frontEnd) String() string {
	switch {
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
	root      *servertest.Cluster
	clusters  map[site]*servertest.Cluster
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
	nodeFail, edgeFail := rpc.FailClosed, edge.FailClosed
	if failsOpen {
		nodeFail, edgeFail = rpc.FailOpen, edge.FailOpen
	}
	failMode := servertest.WithServerConfig(func(c *server.Config) { c.Fail = nodeFail })
	w.root = servertest.NewCluster(t, policyFile(policies, false), servertest.WithNodes(3), failMode)
	w.clusters = map[site]*servertest.Cluster{rootSite: w.root}
	for _, s := range regionSites {
		w.clusters[s] = w.root.NewRegion(string(s), failMode)
	}
	if slices.ContainsFunc(policies, isLocal) {
		w.clusters[eu].ApplyPolicies(policyFile(policies, true))
	}
	for _, s := range allSites {
		c := w.clusters[s]
		add := func(name api, n *servertest.Node, client any) {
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
	// operation is "charge", "burst", "outage", "settle", "retry", "peek", "get", "list", or an action.
	operation string
	// Either request or subject is set.
	request request
	subject subject
	// mayBeCached is true if a node or an edge may repeat an earlier denial instead of deciding the request.
	mayBeCached bool
	// lacksHomeUsage is true if the root has answered although one of the keys was at a home. isCorrected is true if
	// that home has forwarded the request, and must have added its own usage to the remaining units.
	lacksHomeUsage, isCorrected bool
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

// A receipt is what a caller keeps of a reservation.
type receipt struct {
	*reservation
	id   string
	site site
	// costs is nil until the caller has tried to settle.
	costs []int64
}

// newReceipt returns the receipt for a reservation of the reference, given the response of a front end. It returns nil
// if there is nothing to settle.
func (w *world) newReceipt(via *frontEnd, v *reservation, got fields) *receipt {
	id, _ := got[idField].(string)
	switch {
	case v == nil && id != "":
		w.fatalf("a request that reserves nothing has got the ID %q", id)
	case v != nil && id == "" && len(slices.Concat(v.holds...)) > 0:
		w.fatalf("the reservation has got no ID")
	case id == "":
		return nil
	}
	return &receipt{reservation: v, id: id, site: via.site}
}

// A call says how an operation is sent.
type call struct {
	via *frontEnd
	// idempotencyKey may be empty.
	idempotencyKey string
	// losesResponse is true if the SDK loses the first response, and must retry.
	losesResponse bool
}

func (c call) String() string {
	switch {
	case c.losesResponse:
		return fmt.Sprintf("%v, losing a response", c.via)
	case c.idempotencyKey != "":
		return fmt.Sprintf("%v with the idempotency key %s", c.via, c.idempotencyKey)
	}
	return c.via.String()
}

// run calls send, and returns its result.
func (w *world) run(c call, send func(context.Context) (fields, error)) (fields, error) {
	ctx, cancel := w.context()
	defer cancel()
	if !c.losesResponse {
		return send(ctx)
	}
	sdk := c.via.client.(sdkClient)
	endsAt := time.Now().Add(time.Second) // The edge waits for a random time before it retries.
	sdk.losesResponse.Store(true)
	got, err := send(ctx)
	sdk.losesResponse.Store(false) // The edge may have answered from its cache.
	for !w.probe(sdk) {            // The edge reconnects.
		time.Sleep(100 * time.Millisecond)
	}
	time.Sleep(time.Until(endsAt))
	return got.without("delay_ms"), err // The retry has taken time.
}

// charge sends a request. It returns the response, and the receipt of the reservation if there is one.
func (w *world) charge(c call, q request) (fields, *receipt) {
	w.t.Helper()
	w.catchUpFor(q)
	o := observation{via: c.via, operation: "charge", request: q, mayBeCached: w.mayBeCached(q)}
	want, v := w.decide(c.via, q)
	homes := w.homesOf(q)
	isFromHome, rootIndex := slices.Equal(homes, []site{c.via.site}), w.rootIndex()
	w.logf("%v through %v, with the homes %v: allowed %t %s", q, c, homes, want.Allowed, want.Reason)
	got, err := w.run(c, func(ctx context.Context) (fields, error) {
		return c.via.client.(charger).charge(ctx, q, c.idempotencyKey)
	})
	o.lacksHomeUsage = homes != nil && (!isFromHome || w.rootIndex() != rootIndex)
	o.isCorrected = isFromHome && c == call{via: c.via} && !q.isMixed()
	if isFromHome && !o.lacksHomeUsage {
		w.atHome++
	}
	w.compare(o, got, err, w.specified(q, want))
	return got, w.newReceipt(c.via, v, got)
}

// specified returns those fields of the reference's decision on q that every front end must reproduce.
func (w *world) specified(q request, d decision) fields {
	f := fieldsOf(d).without(estimateField)
	for i, p := range d.Parts {
		if p.Allowed { // The retry time of a request that shadow mode admits has no meaning.
			delete(f, fmt.Sprintf("parts[%d].retry_after_ms", i))
		}
	}
	if d.Allowed {
		delete(f, "retry_after_ms")
	}
	if d.Shadow && d.Parts != nil { // Any of the parts that would have denied the request may describe it.
		delete(f, "reason")
		if d.Unenforced {
			delete(f, "limit")
			delete(f, "remaining")
		}
	}
	if w.ref.onHold { // The reference knows neither how long a hold lasts, nor whether a larger cost could ever fit.
		f = f.without("limit").without("remaining").without("retry_after_ms")
		if len(q.parts) > 1 || q.parts[0].cost > 1 {
			f = f.without("reason")
		}
	}
	return f
}

// burst sends the same request through all of the given front ends at once. The order in which equal requests are
// decided changes neither how many are admitted nor what is charged. burst returns the receipts of the reservations.
func (w *world) burst(vias []*frontEnd, q request) (receipts []*receipt) {
	w.t.Helper()
	w.catchUpFor(q)
	var wantAdmitted, admitted int64
	var reservations []*reservation
	for _, via := range vias {
		if d, v := w.decide(via, q); d.Allowed {
			wantAdmitted, reservations = wantAdmitted+1, append(reservations, v)
		}
	}
	w.logf("a burst of %v through %v, with the homes %v: %d allowed", q, vias, w.homesOf(q), wantAdmitted)
	results, errs := w.chargeAtOnce(vias, slices.Repeat([]request{q}, len(vias)), callTimeout)
	for i, got := range results {
		if got["allowed"] != true {
			continue
		}
		if admitted < wantAdmitted {
			if r := w.newReceipt(vias[i], reservations[admitted], got); r != nil {
				receipts = append(receipts, r)
			}
		}
		admitted++
	}
	o := observation{via: vias[0], operation: "burst", request: q}
	w.compare(o, fields{"admitted": admitted}, errors.Join(errs...), fields{"admitted": wantAdmitted})
	return receipts
}

// chargeAtOnce sends requests[i] through vias[i], concurrently.
func (w *world) chargeAtOnce(vias []*frontEnd, requests []request, timeout time.Duration) ([]fields, []error) {
	ctx, cancel := context.WithTimeout(w.t.Context(), timeout)
	defer cancel()
	results, errs := make([]fields, len(vias)), make([]error, len(vias))
	var callers sync.WaitGroup
	for i, via := range vias {
		callers.Go(func() { results[i], errs[i] = via.client.(charger).charge(ctx, requests[i], "") })
	}
	callers.Wait()
	return results, errs
}

// settle settles a reservation with one real cost for each part.
func (w *world) settle(c call, r *receipt, costs []int64) {
	w.t.Helper()
	w.catchUp()
	w.traffic = append(w.traffic, recorded{at: w.ref.rootTime, reservation: r.reservation, costs: costs})
	want := w.ref.settle(r.reservation, costs)
	r.costs = costs
	w.logf("settle %v for %v through %v: %+v", r.request, costs, c, want)
	got, err := w.run(c, func(ctx context.Context) (fields, error) { return c.via.client.(settler).settle(ctx, r.id, costs) })
	w.compare(observation{via: c.via, operation: "settle", request: r.request}, got, err, fieldsOf(want))
}

// change sends an operation on a key, and returns the response.
func (w *world) change(c call, x keyChange) fields {
	w.t.Helper()
	w.catchUp()
	amount := w.ref.change(x)
	o := w.observeKey(c.via, string(x.action), x.subject)
	w.logf("%v through %v: amount %d", x, c, amount)
	want := fieldsOf(w.ref.status(x.subject)).with("amount", amount)
	got, err := w.run(c, func(ctx context.Context) (fields, error) {
		return c.via.client.(changer).change(ctx, x, c.idempotencyKey)
	})
	w.compare(o, got, err, want)
	return got
}

// observeKey returns the observation of an operation that shows a key.
func (w *world) observeKey(via *frontEnd, operation string, s subject) observation {
	home := w.homeOf(s.keyID)
	return observation{via: via, operation: operation, subject: s, lacksHomeUsage: home != "" && home != via.site}
}

// view compares all that a front end can show about a key with the reference.
func (w *world) view(via *frontEnd, s subject) {
	w.t.Helper()
	if s.policy.local && via.site != eu {
		return
	}
	ctx, cancel := w.context()
	defer cancel()
	if c, ok := via.client.(getter); ok {
		w.catchUpFor(check(1, s))
		if got, err := c.get(ctx, s); !errors.Is(err, errNotOffered) {
			w.compare(w.observeKey(via, "get", s), got, err, fieldsOf(w.ref.status(s)))
		}
	}
	if c, ok := via.client.(peeker); ok {
		w.catchUpFor(check(1, s))
		o := w.observeKey(via, "peek", s)
		o.mayBeCached = via.api == envoyAPI && w.mayBeCached(check(1, s)) // Envoy peeks with a request without a cost.
		if got, err := c.peek(ctx, s); !errors.Is(err, errNotOffered) {
			w.compare(o, got, err, w.specified(request{}, w.ref.peek(s)))
		}
	}
}

// viewList compares the given keys in a list with the reference. Only the cluster that owns a policy lists its keys.
func (w *world) viewList(via *frontEnd, p *policySpec, which selection, keys []string) {
	w.t.Helper()
	c, ok := via.client.(lister)
	if !ok || via.site != p.owner() {
		return
	}
	ctx, cancel := w.context()
	defer cancel()
	w.catchUp()
	listed, err := c.list(ctx, p, which)
	if errors.Is(err, errNotOffered) {
		return
	}
	for _, key := range keys {
		s := subject{keyID: keyID{p, key}}
		got := fields{"listed": listed[key] != nil}
		maps.Copy(got, listed[key])
		// The list of all keys includes the delegated ones, of which the root may know no usage.
		isListed := w.ref.isListed(s.keyID, which) || which == allKeys && w.homeOf(s.keyID) != ""
		want := fieldsOf(w.ref.status(s)).with("listed", isListed)
		w.compare(w.observeKey(via, "list", s), got, err, want)
	}
}

// keyNames has the keys that the operations use under each policy.
var keyNames = []string{"ann", "bob", vipPrefix + "1"}

// viewEverywhere compares every view of a key with the reference.
func (w *world) viewEverywhere(s subject) {
	w.t.Helper()
	for _, via := range w.frontEnds {
		w.view(via, s)
		for _, which := range []selection{keysWithRecords, keysInUse, allKeys} {
			w.viewList(via, s.policy, which, keyNames)
		}
	}
}
