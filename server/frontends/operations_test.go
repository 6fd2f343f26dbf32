package frontends

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"
)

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
	if q.isRefused() {
		return w.expectRefusal(c, q), nil
	}
	w.catchUpFor(q)
	o := observation{via: c.via, operation: "charge", request: q, mayBeCached: w.mayBeCached(q)}
	want, v := w.decide(c.via, q)
	// If a request has charged nothing, the cluster may decide its retry anew, at a time that the
	// SDK chooses at random. TestLostDenials covers such requests.
	c.losesResponse = c.losesResponse && want.hasChargedAnyPart()
	homes := w.homesOf(q)
	isFromHome, rootIndex := slices.Equal(homes, []site{c.via.site}), w.rootIndex()
	w.logf("%v through %v, with the homes %v: allowed %t %s", q, c, homes, want.Allowed, want.Reason)
	got, err := w.run(c, func(ctx context.Context) (fields, error) {
		return c.via.client.(charger).charge(ctx, q, c.idempotencyKey)
	})
	o.lacksHomeUsage = homes != nil && (!isFromHome || w.rootIndex() != rootIndex)
	o.isCorrected = isFromHome && !q.isMixed()
	if isFromHome && !o.lacksHomeUsage {
		w.atHome++
	}
	w.compare(o, got, err, w.specified(q, want))
	w.findDenial(o, want)
	return got, w.newReceipt(c.via, v, got)
}

// expectRefusal sends a request for which request.isRefused is true, and returns the response. The error must name the first
// policy of each cluster. The reference does not see the request, so later views show it if anything was charged.
func (w *world) expectRefusal(c call, q request) fields {
	w.t.Helper()
	w.logf("%v through %v: refused", q, c.via)
	ctx, cancel := w.context()
	defer cancel()
	got, err := c.via.client.(charger).charge(ctx, q, c.idempotencyKey)
	firstPolicy := func(matches func(*policySpec) bool) string {
		return q.parts[slices.IndexFunc(q.parts, func(p part) bool { return matches(p.policy) })].policy.name
	}
	want := firstPolicy(isLocal) + " of this region and " + firstPolicy(isInherited) + " of the root"
	text := strings.NewReplacer(`\`, "", `"`, "").Replace(fmt.Sprint(err)) // JSON escapes the quotation marks.
	if !strings.Contains(text, want) || errors.Is(err, errUnavailable) || got["allowed"] == true {
		w.fatalf("got %v and the error %v, want a refusal that names %s", got, err, want)
	}
	return got
}

// expect sends a request that the reference does not see, and compares the response with want.
func (w *world) expect(c call, q request, want fields) {
	w.t.Helper()
	w.logf("%v through %v", q, c)
	got, err := w.run(c, func(ctx context.Context) (fields, error) {
		got, err := c.via.client.(charger).charge(ctx, q, c.idempotencyKey)
		if c.losesResponse && c.via.client.(sdkClient).losesResponse.Load() {
			w.fatalf("the SDK has lost no response")
		}
		return got, err
	})
	w.compare(observation{via: c.via, operation: "charge", request: q}, got, err, want)
}

// specified returns those fields of the reference's decision on q that every front end must reproduce.
func (w *world) specified(q request, d decision) fields {
	f := fieldsOf(d).without(estimateField).without("window")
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
	if want.Late {
		w.sleep(noticeTime)
	}
}

// cancel cancels a reservation that has not been settled, at the cluster that owns its policies.
func (w *world) cancel(c call, r *receipt) {
	w.t.Helper()
	w.catchUp()
	want := w.ref.settle(r.reservation, nil)
	w.logf("cancel %v through %v: %+v", r.request, c, want)
	got, err := w.run(c, func(ctx context.Context) (fields, error) { return c.via.client.(settler).cancel(ctx, r.id) })
	w.compare(observation{via: c.via, operation: "cancel", request: r.request}, got, err, fieldsOf(want))
	w.sleep(noticeTime)
}

// viewReservation compares a reservation in the list of one of its keys with the reference.
func (w *world) viewReservation(via *frontEnd, r *receipt, id keyID) {
	w.t.Helper()
	w.catchUp()
	want := fields{"units": w.ref.listedUnits(r.reservation, id)}
	got, err := w.run(call{via: via}, func(ctx context.Context) (fields, error) {
		listed, err := via.client.(settler).listReservations(ctx, id)
		return fields{"units": listed[r.id]}, err
	})
	w.compare(observation{via: via, operation: "list reservations", request: r.request}, got, err, want)
}

// change sends an operation on a key, and returns the response.
func (w *world) change(c call, x keyChange) fields {
	w.t.Helper()
	w.catchUp()
	meant := x
	if _, byEnvoy := c.via.client.(envoyClient); byEnvoy {
		meant.chargedAt = w.ref.guessTimeOfCharge(x)
	}
	adjusted := w.ref.changeOnce(meant)
	o := w.observeKey(c.via, string(x.action), x.subject)
	if adjusted.Repeated || adjusted.WindowEnded { // The root answers without recalling the key, even for a caller at its home.
		o.lacksHomeUsage = w.homeOf(x.keyID) != ""
	}
	w.logf("%v through %v: %+v", x, c, adjusted)
	want := adjusted.addTo(fieldsOf(w.ref.status(x.subject)))
	got, err := w.run(c, func(ctx context.Context) (fields, error) {
		return c.via.client.(changer).change(ctx, x, c.idempotencyKey)
	})
	w.compare(o, got, err, want)
	return got
}

// observeKey returns the observation of an operation that shows a key.
func (w *world) observeKey(via *frontEnd, operation string, s subject) observation {
	home := w.homeOf(s.keyID)
	return observation{
		via: via, operation: operation, subject: s, lacksHomeUsage: home != "" && home != via.site, mixesRates: w.mixesRates(s),
	}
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
	if c, ok := via.client.(peeker); ok && (via.api != envoyAPI || w.canSend(via, check(1, s))) {
		w.catchUpFor(check(1, s))
		o := w.observeKey(via, "peek", s)
		// Envoy peeks with a request without a cost, whose denial is cached like any other.
		o.mayBeCached = via.api == envoyAPI && w.mayBeCached(check(1, s))
		want := w.ref.peek(s)
		if via.api == envoyAPI && (!want.Allowed || want.Shadow) {
			w.lastDenial[s.keyID] = time.Now()
		}
		if got, err := c.peek(ctx, s); !errors.Is(err, errNotOffered) {
			w.compare(o, got, err, w.specified(request{}, want))
		}
	}
}

// A finder describes a key under all policies, by the name of the policy.
type finder interface {
	lookUp(ctx context.Context, key string) (map[string]fields, error)
}

// viewLookup compares a key under the root's policies among the given ones with the reference. via must be at the root.
func (w *world) viewLookup(via *frontEnd, policies []*policySpec, key string) {
	w.t.Helper()
	c, ok := via.client.(finder)
	if !ok {
		return
	}
	ctx, cancel := w.context()
	defer cancel()
	w.catchUp()
	found, err := c.lookUp(ctx, key)
	for _, p := range policies {
		if s := (subject{keyID: keyID{p, key}}); !p.local {
			got := fields{"found": found[p.name] != nil}
			maps.Copy(got, found[p.name])
			w.compare(w.observeKey(via, "get", s), got, err, fieldsOf(w.ref.status(s)).with("found", true))
		}
	}
}

// viewList compares the given keys in a list with the reference. Only the cluster that owns a policy lists its keys.
func (w *world) viewList(via *frontEnd, p *policySpec, which selection, keys []string) {
	w.t.Helper()
	w.viewListOfPlan(via, p, which, nil, keys)
	w.viewListOfPlan(via, p, which, new(w.ref.key(keyID{p, keys[0]}).record.plan), keys)
}

// viewListOfPlan is like viewList for the keys with the given plan, or for all keys if plan is nil.
func (w *world) viewListOfPlan(via *frontEnd, p *policySpec, which selection, plan *string, keys []string) {
	w.t.Helper()
	c, ok := via.client.(lister)
	if !ok || via.site != p.owner() {
		return
	}
	ctx, cancel := w.context()
	defer cancel()
	w.catchUp()
	listed, err := c.list(ctx, p, which, plan)
	if errors.Is(err, errNotOffered) {
		return
	}
	for _, key := range keys {
		s := subject{keyID: keyID{p, key}}
		got := fields{"listed": listed[key] != nil}
		maps.Copy(got, listed[key])
		// The list of all keys includes the delegated ones, of which the root may know no usage.
		isListed := w.ref.isListed(s.keyID, which) || which == allKeys && w.homeOf(s.keyID) != ""
		isListed = isListed && (plan == nil || *plan == w.ref.key(s.keyID).record.plan)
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
