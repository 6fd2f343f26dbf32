package console

import (
	"net/http"
	"net/url"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy"
)

type keyPage struct {
	// Policy is the policy, also if the page is about one of its windows. Name is then POLICY@WINDOW.
	Policy    definition
	Name, Key string
	// Done confirms the change that has led to the page.
	Done string

	Status    *part[*tkcoordv1.KeyStatus]
	Forecast  forecast
	Occupancy *part[*tkcoordv1.GetOccupancyResponse]
	// Similar has other keys that begin with Key. It is nil if there are none.
	Similar []*tkcoordv1.KeyStatus

	Plans []plan
	// CannotChange is nil if the caller may change the key here.
	CannotChange *failure
	CanTopUp     bool
}

func (v *visit) readKey(name, key string) (*tkcoordv1.KeyStatus, *failure) {
	req := &tkcoordv1.GetKeyRequest{Policy: name, Key: key, Shortened: true}
	res, f := callLeader[tkcoordv1.GetKeyResponse](v, tkcoordv1.Keys_GetKey_FullMethodName, req)
	return res.GetStatus(), f
}

// storedKey returns the parameter "key" in the form that the cluster stores. Links have that form, and a search has a whole key.
func (v *visit) storedKey() string {
	return escrow.StoredKey(v.param("key"), v.param("shortened") != "")
}

func showKey(v *visit) {
	name, key := v.param("policy"), v.storedKey()
	d, f := v.findPolicy(name)
	if f != nil {
		v.showFailure(f)
		return
	}
	page := keyPage{Policy: d, Name: name, Key: key, Status: partOf(v.readKey(name, key)), Done: v.successNotice()}
	fr, code := frame{Title: key + " · " + name, Section: "policies", Update: keyLink(name, key)}, http.StatusOK
	if f := page.Status.Failure; f != nil {
		code = f.Status
	} else {
		s := page.Status.Value
		limit, earlier := limitOf(d, name), parseSample(v.param("sample"))
		page.Forecast = forecastKey(limit, s, earlier)
		fr.Update = link("key", "policy", name, "key", key, "sample", nextSample(limit, s, earlier))
		page.Forecast.Measure = fr.Update
		page.addDetails(v, s)
	}
	v.render(code, "key", fr, page)
}

// successNotice returns the text that confirms the change in the parameter "done". It returns ""
// unless the browser comes from a confirmation page, because anybody can write such a link.
func (v *visit) successNotice() string {
	from, err := url.Parse(v.r.Referer())
	if err != nil || from.Host != v.r.Host || from.Path != "/console/change" {
		return ""
	}
	return changeKinds[v.param("done")].done
}

// limitOf returns the window of d with the given full name, or else d's own policy.
func limitOf(d definition, name string) *policy.Policy {
	for _, w := range d.Windows {
		if d.Name+policy.WindowSeparator+w.Name == name {
			return &w
		}
	}
	return d.Policy
}

func (p *keyPage) addDetails(v *visit, s *tkcoordv1.KeyStatus) {
	if s.InFlight && v.checkRole(tkcoordv1.Admin_GetOccupancy_FullMethodName) == nil {
		p.Occupancy = v.readOccupancy(p.Name, p.Key)
	}
	if v.isUpdate() {
		return
	}
	p.CannotChange = v.checkRole(tkcoordv1.Keys_SetKeys_FullMethodName)
	if p.CannotChange == nil && p.Policy.Inherited {
		p.CannotChange = &failure{Text: "This policy belongs to the root. Change its keys in the console of the root."}
	}
	limit := limitOf(p.Policy, p.Name)
	p.CanTopUp = limit.CountsInWindows() && !s.Unlimited
	if limit == p.Policy.Policy { // A key's plan applies to all windows.
		p.Plans = plansOf(limit)
	}
	if s.Record != nil || s.Used > 0 || p.Policy.Inherited {
		return
	}
	// The key is unknown, so the user may have entered only its beginning.
	req := &tkcoordv1.ListKeysRequest{Policy: p.Name, Prefix: p.Key, Selection: tkcoordv1.KeySelection_KEY_SELECTION_ALL, PageSize: maxRows}
	res, _ := callLeader[tkcoordv1.ListKeysResponse](v, tkcoordv1.Keys_ListKeys_FullMethodName, req)
	for _, k := range res.GetKeys() {
		if k.Key != s.Key {
			p.Similar = append(p.Similar, k)
		}
	}
}
