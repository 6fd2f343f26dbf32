package console

import (
	"cmp"
	"net/http"
	"slices"
	"strings"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/internal/health"
	"github.com/tkcoord/tkcoord/policy"
)

const (
	// pageSize is the number of rows on one page of a list.
	pageSize = 50
	// maxRows bounds the tables that show only the largest entries.
	maxRows = 20
	// maxLeasedKeys is the number of busy keys whose leases the page of a policy shows.
	maxLeasedKeys = 5
)

// A definition is a policy, prepared for the templates.
type definition struct {
	*policy.Policy
	Inherited bool
}

func definitionOf(s *tkcoordv1.PolicyStatus) (definition, *failure) {
	p, err := wire.PolicyFromProto(s.Policy)
	if err != nil {
		return definition{}, failureOf(err)
	}
	return definition{&p, s.Inherited}, nil
}

// Summary describes the limit in a few words.
func (d definition) Summary() string { return policy.Describe(d.Policy) }

// CanBeReleased reports whether this cluster can release the assumed usage of the policy.
func (d definition) CanBeReleased() bool {
	hasLedgers := d.HasLedgers() || slices.ContainsFunc(d.Windows, func(w policy.Policy) bool { return w.HasLedgers() })
	return hasLedgers && d.CountsKeys() && !d.Inherited
}

// File returns the lines of the policy in a policy file.
func (d definition) File() []string {
	return strings.Split(strings.TrimSpace(string(policy.Format([]policy.Policy{*d.Policy}))), "\n")
}

// findPolicy returns the policy that has the given name.
func (v *visit) findPolicy(name string) (definition, *failure) {
	notFound := &failure{http.StatusNotFound, "Policy not found", "There is no policy “" + name + "” that you may see."}
	if name == "" || len(name) > policy.MaxNameLen {
		return definition{}, notFound
	}
	req := &tkcoordv1.ListPoliciesRequest{Name: name}
	res, f := call(v, v.services.Admin.ListPolicies, req)
	if len(res.GetPolicies()) == 0 {
		return definition{}, cmp.Or(f, notFound)
	}
	return definitionOf(res.Policies[0])
}

type policiesPage struct {
	Search   string
	Policies []definition
	// HasTraffic is false if the caller may not see Traffic.
	Traffic             map[string]totals
	HasTraffic, Partial bool
	// First and Last are the positions of the page's policies among the matches, counted from 1.
	First, Last, Matches int
	Previous, Next       string
}

func showPolicies(v *visit) {
	search, offset := strings.TrimSpace(v.param("search")), int(v.numberParam("offset", 30))
	req := &tkcoordv1.ListPoliciesRequest{Search: search, Offset: uint32(offset), PageSize: pageSize}
	res, f := call(v, v.services.Admin.ListPolicies, req)
	if f != nil {
		v.showFailure(f)
		return
	}
	if len(res.Policies) == 0 && offset > 0 {
		v.redirect(link("policies", "search", search))
		return
	}
	page := policiesPage{Search: search, First: offset + 1, Last: offset + len(res.Policies), Matches: int(res.Matches)}
	for _, s := range res.Policies {
		d, f := definitionOf(s)
		if f != nil {
			v.showFailure(f)
			return
		}
		page.Policies = append(page.Policies, d)
	}
	if offset > 0 {
		page.Previous = link("policies", "search", search, "offset", max(0, offset-pageSize))
	}
	if page.Last < page.Matches {
		page.Next = link("policies", "search", search, "offset", page.Last)
	}
	if t := v.readTraffic(""); t.Failure == nil {
		page.Traffic, page.HasTraffic, page.Partial = t.ByPolicy(), true, t.Traffic.Partial
	}
	v.show("policies", "Policies", "policies", page)
}

// A part is the response for one section of a page, or the reason why there is none.
type part[T any] struct {
	Value   T
	Failure *failure
}

func partOf[T any](value T, f *failure) *part[T] { return &part[T]{value, f} }

// In a policyPage, the parts that do not apply to the policy are nil.
type policyPage struct {
	definition
	// Done confirms the change that has led to the page.
	Done string
	// CannotRelease is nil if the caller's role may release assumed usage.
	CannotRelease *failure

	Notices  []notice
	Traffic  *traffic
	Counters *tkcoordv1.PolicyCounters
	KeyLists []keyList

	Leases     *part[[]lease]
	FairShares *part[*tkcoordv1.GetFairSharesResponse]
	Occupancy  *part[*tkcoordv1.GetOccupancyResponse]
	Nearest    *nearestKeys
}

// nearestKeys is one page of the keys that are nearest to their limit.
type nearestKeys struct {
	*part[*tkcoordv1.ListKeysResponse]
	// Plan is the name of one of Plans, noPlan, or "" for all keys.
	Plan  string
	Plans []plan
	// First and Next are the addresses of other pages, or "".
	First, Next string
}

// noPlan is the value of the parameter "plan" that selects the keys without a plan. No plan can have this name.
const noPlan = "*"

type plan struct{ Name, Size string }

func plansOf(p *policy.Policy) (all []plan) {
	for name, size := range p.Plans.All() {
		all = append(all, plan{name, size.String()})
	}
	return all
}

// A keyList is a ranking of keys.
type keyList struct {
	Title, Class, Empty string
	*tkcoordv1.KeyRanking
}

// A lease is what one edge holds of one key, or one region of all keys.
type lease struct {
	Holder, Key           string
	Region                bool
	Leased, Used, Assumed int64
}

func showPolicy(v *visit) {
	d, f := v.findPolicy(v.param("name"))
	if f != nil {
		v.showFailure(f)
		return
	}
	page := policyPage{definition: d, Traffic: v.readTraffic(d.Name), Done: v.successNotice()}
	page.CannotRelease = v.checkRole(tkcoordv1.Keys_ReleaseAssumed_FullMethodName)
	page.addCounters(v)
	page.addKeyLists()
	if d.GrantsLeases() {
		page.Leases = partOf(v.readLeases(d, page.Traffic))
		if v.node.IsStandalone && len(page.Leases.Value) == 0 { // Most users of one node have no edges.
			page.Leases = nil
		}
	}
	if d.Kind == policy.FairShare {
		req := &tkcoordv1.GetFairSharesRequest{Policy: d.Name, MaxResults: maxRows}
		page.FairShares = partOf(callLeader(v, v.services.Admin.GetFairShares, req))
	}
	if d.Kind == policy.Concurrency && !d.Concurrency.PerKey {
		page.Occupancy = v.readOccupancy(d.Name, "")
	}
	if d.CountsKeys() && v.mayListKeys(d) {
		page.Nearest = v.readNearest(d)
	}
	fr := frame{Title: d.Name, Section: "policies", Update: v.r.URL.RequestURI()}
	if d.CountsKeys() {
		fr.Policy = d.Name
	}
	v.render(http.StatusOK, "policy", fr, page)
}

// readNearest returns the page that the parameters "plan" and "page" select.
func (v *visit) readNearest(d definition) *nearestKeys {
	n := &nearestKeys{Plan: v.param("plan"), Plans: plansOf(d.Policy)}
	req := &tkcoordv1.ListKeysRequest{
		Policy: d.Name, Selection: tkcoordv1.KeySelection_KEY_SELECTION_NEAREST_LIMIT, PageSize: maxRows, PageToken: v.param("page"),
	}
	if n.Plan != "" {
		req.Plan = new(strings.TrimPrefix(n.Plan, noPlan))
	}
	n.part = partOf(callLeader(v, v.services.Keys.ListKeys, req))
	if req.PageToken != "" {
		n.First = link("policy", "name", d.Name, "plan", n.Plan)
	}
	if token := n.Value.GetNextPageToken(); token != "" {
		n.Next = link("policy", "name", d.Name, "plan", n.Plan, "page", token)
	}
	return n
}

// addCounters adds the counters and the recovery hold of the policy, if the caller may read them.
func (p *policyPage) addCounters(v *visit) {
	req := &tkcoordv1.GetPoliciesRequest{Names: []string{p.Name}, Stale: true}
	res, _ := call(v, v.services.Admin.GetPolicies, req)
	for _, s := range res.GetPolicies() {
		p.Counters = s.Counters
	}
	for _, h := range res.GetHolds() {
		p.Notices = append(p.Notices, noticeOf(health.OfHold(h)))
	}
}

func (p *policyPage) addKeyLists() {
	if p.Traffic.Requests() == 0 || p.Traffic.KeysWithheldReason != "" {
		return
	}
	t := p.Traffic.Traffic
	p.KeyLists = []keyList{{"Busiest keys", "admitted", "No key has sent a request.", t.TopRequested}}
	if !p.Shadow || len(t.TopDenied.Keys) > 0 {
		p.KeyLists = append(p.KeyLists, keyList{"Most denied keys", "denied", "No key was denied.", t.TopDenied})
	}
	if p.Shadow || p.Traffic.Shadowed > 0 {
		shadowed := keyList{"Shadow mode would have denied", "shadowed", "No key would have been denied.", t.TopShadowed}
		p.KeyLists = append(p.KeyLists, shadowed)
	}
}

func (v *visit) readOccupancy(name, key string) *part[*tkcoordv1.GetOccupancyResponse] {
	req := &tkcoordv1.GetOccupancyRequest{Policy: name, Key: key, Shortened: true, MaxResults: maxRows}
	return partOf(callLeader(v, v.services.Admin.GetOccupancy, req))
}

// readLeases returns the largest leases of the regions under a policy, and of the edges for its busiest keys.
func (v *visit) readLeases(d definition, t *traffic) (all []lease, _ *failure) {
	regions, f := v.readRegions()
	if f != nil {
		return nil, f
	}
	for _, r := range regions.Regions {
		for _, h := range r.Holdings {
			if h.Policy == d.Name {
				all = append(all, lease{Holder: r.Name, Region: true, Leased: h.Unspent, Used: h.Used, Assumed: h.Assumed})
			}
		}
	}
	keys := head(t.GetTraffic().GetTopRequested().GetKeys(), maxLeasedKeys)
	if d.Inherited { // The root would describe the key, and it does not know the edges of a region.
		keys = nil
	}
	for _, k := range keys {
		s, f := v.readKey(d.Name, k.Key)
		if f != nil {
			return nil, f
		}
		for _, h := range s.Holders {
			if !h.Region {
				all = append(all, lease{Holder: h.Name, Key: k.Key, Leased: h.Leased, Used: h.Used})
			}
		}
	}
	slices.SortStableFunc(all, func(a, b lease) int { return cmp.Compare(b.Leased, a.Leased) })
	return head(all, maxRows/2), nil
}
