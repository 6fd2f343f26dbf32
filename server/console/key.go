package console

import (
	"cmp"
	"net/http"
	"net/url"
	"slices"
	"strings"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/escrow"
)

// A customerPage shows one key under all policies, and in detail under one of them.
type customerPage struct {
	Key string
	// Done confirms the change that has led to the page.
	Done string
	// IsStandalone is Node.IsStandalone.
	IsStandalone bool

	Policies *part[*tkcoordv1.LookUpKeyResponse]
	// Page is the token of this page of Policies.
	Page    string
	Denials *part[*tkcoordv1.ListDenialsResponse]
	// IsUnknown is true if the key has no denials, and none of Policies knows it. Suggestion is then a known key
	// that the user may have meant, or "".
	IsUnknown  bool
	Suggestion string
	// Details is nil if the user has selected no policy, and none knows the key.
	Details *keyDetails
	// CannotChange is nil if the caller's role may change keys.
	CannotChange *failure
}

// keyDetails describes a key under one policy.
type keyDetails struct {
	Policy    definition
	Status    *part[*tkcoordv1.KeyStatus]
	Forecast  forecast
	Occupancy *part[*tkcoordv1.GetOccupancyResponse]
	// Similar has other keys that begin with the key. It may be nil.
	Similar *tkcoordv1.ListKeysResponse

	Plans []plan
	// TopUps has the names of the further windows that can be topped up, and "" if the policy's own limit can.
	TopUps []string
	// CannotChange is nil if the caller may change the key here.
	CannotChange *failure
	// sample is for the next update of the page.
	sample sample
}

func (v *visit) readKey(name, key string) (*tkcoordv1.KeyStatus, *failure) {
	req := &tkcoordv1.GetKeyRequest{Policy: name, Key: key, Shortened: true}
	res, f := callLeader(v, v.services.Keys.GetKey, req)
	return res.GetStatus(), f
}

// statusOfWindow returns the part of s for the named further window, or s itself if it has no such window.
func statusOfWindow(s *tkcoordv1.KeyStatus, name string) *tkcoordv1.KeyStatus {
	for _, w := range s.GetWindows() {
		if w.Window == name {
			return w
		}
	}
	return s
}

// storedKey returns the parameter "key" in the form that the cluster stores. Links have that form, and a search has a whole key.
func (v *visit) storedKey() string {
	return escrow.StoredKey(v.param("key"), v.param("shortened") != "")
}

// lookUpKey describes a key under one page of policies. Those that know the key come first.
func (v *visit) lookUpKey(key, pageToken string) (*tkcoordv1.LookUpKeyResponse, *failure) {
	req := &tkcoordv1.LookUpKeyRequest{Key: key, Shortened: true, PageToken: pageToken}
	res, f := callLeader(v, v.services.Keys.LookUpKey, req)
	if f == nil {
		known := slices.DeleteFunc(slices.Clone(res.Statuses), func(s *tkcoordv1.KeyStatus) bool { return !s.Known })
		res.Statuses = append(known, slices.DeleteFunc(res.Statuses, (*tkcoordv1.KeyStatus).GetKnown)...)
	}
	return res, f
}

// policiesPerUpdate is how many policies an open customer's page reads in the time of one regular update, at most. Each is
// a read at the leader, so a page with more policies is updated less often.
const policiesPerUpdate = 20

func showCustomer(v *visit) {
	key := v.storedKey()
	page := customerPage{
		Key: key, Page: v.param("page"), Done: v.successNotice(), CannotChange: v.checkRole(tkcoordv1.Keys_SetKeys_FullMethodName),
		IsStandalone: v.node.IsStandalone,
	}
	req := &tkcoordv1.ListDenialsRequest{Key: key, Shortened: true}
	page.Denials = partOf(call(v, v.services.Keys.ListDenials, req))
	page.Policies = partOf(v.lookUpKey(key, page.Page))
	fr, code := frame{Title: cmp.Or(key, "The empty key"), Update: link("key", "key", key, "page", page.Page)}, http.StatusOK
	fr.SkippedUpdates = (len(page.Policies.Value.GetStatuses()) + len(page.Policies.Value.GetUnread()) - 1) / policiesPerUpdate
	if name := cmp.Or(v.param("policy"), mostRelevantPolicy(page.Policies.Value)); name != "" {
		d, f := v.findPolicy(name)
		if f != nil {
			v.showFailure(f)
			return
		}
		page.Details = v.readDetails(d, key, page.Policies.Failure)
		fr.Update = link("key", "policy", d.Name, "key", key, "page", page.Page, "sample", page.Details.sample)
		page.Details.Forecast.Measure = fr.Update
	}
	if f := page.Policies.Failure; f != nil {
		code = f.Status
	} else {
		page.checkUnknown(v)
	}
	v.render(code, "key", fr, page)
}

// mostRelevantPolicy returns the first policy that knows and denies a key, or else the first that knows it, or "".
func mostRelevantPolicy(found *tkcoordv1.LookUpKeyResponse) (name string) {
	for _, s := range found.GetStatuses() {
		switch {
		case s.Known && !s.Allowed:
			return s.Policy
		case s.Known:
			name = cmp.Or(name, s.Policy)
		}
	}
	return name
}

// checkUnknown sets IsUnknown and Suggestion.
func (p *customerPage) checkUnknown(v *visit) {
	isListed := mostRelevantPolicy(p.Policies.Value) != "" || len(p.Denials.Value.GetDenials()) > 0
	hasDetails := p.Details != nil && p.Details.Status.Value.GetKnown()
	p.IsUnknown = !isListed && !hasDetails
	if plain := strings.ToLower(strings.TrimSpace(p.Key)); p.IsUnknown && plain != p.Key {
		if found, _ := v.lookUpKey(plain, p.Page); mostRelevantPolicy(found) != "" {
			p.Suggestion = plain
		}
	}
}

// Blocking returns the policies of the page under which the key is blocked.
func (p customerPage) Blocking() (names []string) {
	for _, s := range p.Policies.Value.GetStatuses() {
		if s.HasBlockingRecord() || s.BlockedUntilMs != 0 {
			names = append(names, s.Policy)
		}
	}
	return names
}

// successNotice returns the text that confirms the change in the parameter "done". It returns ""
// unless the browser comes from a confirmation page, because anybody can write such a link.
func (v *visit) successNotice() string {
	from, err := url.Parse(v.r.Referer())
	if err != nil {
		return ""
	}
	if isConfirmation := from.Host == v.r.Host && from.Path == "/console/change"; !isConfirmation {
		return ""
	}
	return changeKinds[v.param("done")].done
}

// readDetails describes a key under the policy d. If the page has already failed to read the key, it does not try again.
func (v *visit) readDetails(d definition, key string, failed *failure) *keyDetails {
	p := &keyDetails{Policy: d, Status: partOf[*tkcoordv1.KeyStatus](nil, failed), Plans: plansOf(d.Policy)}
	if failed == nil {
		p.Status = partOf(v.readKey(d.Name, key))
	}
	if p.Status.Failure != nil {
		return p
	}
	s, earlier := p.Status.Value, parseSample(v.param("sample"))
	p.Forecast, p.sample = forecastKey(d.Policy, s, earlier), nextSample(d.Policy, s, earlier)
	if s.InFlight && v.checkRole(tkcoordv1.Admin_GetOccupancy_FullMethodName) == nil {
		p.Occupancy = v.readOccupancy(d.Name, key)
	}
	p.CannotChange = v.checkRole(tkcoordv1.Keys_SetKeys_FullMethodName)
	if p.CannotChange == nil && d.Inherited {
		p.CannotChange = belongsToRoot
	}
	if d.TakesTopUps() && !s.Unlimited {
		p.TopUps = []string{""}
	}
	for i := range d.Windows {
		if w := &d.Windows[i]; w.TakesTopUps() && !statusOfWindow(s, w.Name).Unlimited {
			p.TopUps = append(p.TopUps, w.Name)
		}
	}
	if !s.Known && v.mayListKeys(d) { // The user may have entered only the beginning of a key.
		req := &tkcoordv1.ListKeysRequest{
			Policy: d.Name, Prefix: key, Selection: tkcoordv1.KeySelection_KEY_SELECTION_ALL, PageSize: maxRows,
		}
		p.Similar, _ = callLeader(v, v.services.Keys.ListKeys, req)
	}
	return p
}
