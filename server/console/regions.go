package console

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
)

// cutAfterMs is how long a region may be silent before its link is drawn as cut. A healthy region sends a
// request every two seconds.
const cutAfterMs = 5000

// readRegions returns the parent and the regions, with their holdings.
func (v *visit) readRegions() (*tkcoordv1.RegionsGetResponse, *failure) {
	res, f := callLeader(v, v.services.Regions.Get, &tkcoordv1.RegionsGetRequest{})
	if len(res.GetRegions()) == 0 { // Spare the leader the scan of all budgets.
		return res, f
	}
	return callLeader(v, v.services.Regions.Get, &tkcoordv1.RegionsGetRequest{Holdings: true})
}

type regionsPage struct {
	Failure *failure
	Parent  *tkcoordv1.ParentStatus
	// Pictures has the tree for wide screens and for narrow ones. It is empty for a cluster on its own.
	Pictures []picture
	Homes    []home
	Holdings []holding
	// Omitted is the number of holdings and escrows that are not listed.
	Omitted int
}

// A home says how much a region decides itself. Requests is nil if the region has not reported them.
type home struct {
	Region        string
	DelegatedKeys int64
	Requests      *tkcoordv1.RecentRequests
}

type holding struct {
	Region string
	*tkcoordv1.RegionHolding
}

// A cluster is one box in the picture of the tree.
type cluster struct {
	Name, Detail string
	// State is a word for the box, and Class is its color: "ok", "warn", "bad" or "self".
	State, Class string
	// Link labels the link to the parent, and Cut is true if the link does not work.
	Link     string
	Cut      bool
	children []*cluster

	// These fields are set by the layout. Path is the link, and its label is at LinkX and LinkY.
	X, Y, LinkX, LinkY int
	Path               string
}

func showRegions(v *visit) {
	res, f := v.readRegions()
	page := regionsPage{Failure: f, Parent: res.GetParent()}
	for _, r := range res.GetRegions() {
		page.Homes = append(page.Homes, home{r.Name, r.DelegatedKeys, r.RecentRequests})
		slices.SortStableFunc(r.Holdings, func(a, b *tkcoordv1.RegionHolding) int { return cmp.Compare(b.Held, a.Held) })
		shown := head(r.Holdings, maxRows/2)
		page.Omitted += len(r.Holdings) - len(shown)
		for _, h := range shown {
			page.Holdings = append(page.Holdings, holding{r.Name, h})
		}
	}
	if p := page.Parent; p != nil {
		page.Homes = slices.Insert(page.Homes, 0, home{res.Cluster, p.DelegatedKeys, p.RecentRequests})
		slices.SortStableFunc(p.Escrows, func(a, b *tkcoordv1.EscrowStatus) int { return cmp.Compare(b.Held, a.Held) })
		page.Omitted += max(0, len(p.Escrows)-maxRows)
		p.Escrows = head(p.Escrows, maxRows)
	}
	if root := treeOf(res); len(root.children) > 0 {
		page.Pictures = []picture{drawWide(root), drawNarrow(root)}
	}
	v.show("regions", "Regions", "regions", page)
}

// treeOf returns the part of the tree that a cluster knows: its parent, itself and its regions. The holdings
// and escrows in res must be sorted, largest first.
func treeOf(res *tkcoordv1.RegionsGetResponse) *cluster {
	self := &cluster{Name: res.GetCluster(), State: "this cluster", Class: "self", Detail: "The root owns all budgets"}
	for _, r := range res.GetRegions() {
		self.children = append(self.children, regionBox(r))
	}
	for _, r := range res.GetApplicants() {
		applicant := &cluster{Name: r.Name, State: "not added", Class: "warn", Detail: "Asks to be a region", Cut: true}
		self.children = append(self.children, applicant)
	}
	p := res.GetParent()
	if p == nil {
		return self
	}
	self.Detail, self.Link = "No escrow", formatDuration(p.RoundTripMs)
	if len(p.Escrows) > 0 {
		self.Detail = describeEscrow(p.Escrows[0].Policy, p.Escrows[0].Held)
	}
	parent := &cluster{Name: "Parent", State: "root", Class: "ok", children: []*cluster{self}}
	if len(p.Addresses) > 0 {
		parent.Detail = p.Addresses[0]
	}
	switch {
	case p.Removed || p.Destroyed:
		self.Link, self.Cut, self.State, self.Class = "removed", true, "removed", "bad"
	case p.Unreachable:
		self.Link, self.Cut, parent.State, parent.Class = "cut", true, "unreachable", "bad"
	case p.Draining:
		self.State, self.Class = "draining", "warn"
	}
	if p.RootId != p.ClusterId && !p.Unreachable {
		parent.State = "region"
	}
	return parent
}

func regionBox(r *tkcoordv1.RegionStatus) *cluster {
	c := &cluster{Name: r.Name, State: "connected", Class: "ok", Detail: "No escrow", Link: formatDuration(r.RoundTripMs)}
	if len(r.Holdings) > 0 {
		c.Detail = describeEscrow(r.Holdings[0].Policy, r.Holdings[0].Held)
	}
	switch {
	case r.Removed:
		c.State, c.Class, c.Link, c.Cut = "removed", "warn", "", true
	case r.SilentMs < 0:
		c.State, c.Class, c.Link, c.Cut = "never seen", "warn", "", true
	case r.SilentMs > cutAfterMs:
		c.State, c.Class, c.Link, c.Cut = "cut off", "bad", "silent for "+formatDuration(r.SilentMs), true
	case r.Draining:
		c.State, c.Class = "draining", "warn"
	}
	return c
}

func describeEscrow(policy string, held int64) string {
	if held == 0 {
		return "No escrow"
	}
	return "Escrow " + formatNumber(held) + " of " + policy
}

// These are the sizes of a box in the picture.
const boxWidth, boxHeight = 240, 60

// A picture is a layout of the tree.
type picture struct {
	Class         string
	Width, Height int
	Boxes         []cluster
}

// add adds a copy of c. SVG does not wrap text, so it shortens the texts to the width of the box.
func (p *picture) add(c *cluster) {
	shorten := func(s string, n int) string {
		if runes := []rune(visible(s)); len(runes) > n {
			return string(runes[:n-1]) + "…"
		}
		return visible(s)
	}
	box := *c
	box.Name, box.Detail = shorten(c.Name, 15), shorten(c.Detail, 32)
	p.Boxes = append(p.Boxes, box)
	p.Width, p.Height = max(p.Width, c.X+boxWidth+1), max(p.Height, c.Y+boxHeight+1)
}

// drawWide draws the tree from left to right, with each parent centered beside its children.
func drawWide(root *cluster) picture {
	const gap = 200
	p, nextY := picture{Class: "wide"}, 1
	var place func(c *cluster, x int)
	place = func(c *cluster, x int) {
		c.X, c.Y = x, nextY
		if len(c.children) == 0 {
			nextY += boxHeight + 20
			return
		}
		for _, child := range c.children {
			place(child, x+boxWidth+gap)
		}
		c.Y = (c.children[0].Y + c.children[len(c.children)-1].Y) / 2
		for _, child := range c.children {
			fromX, fromY, toY := x+boxWidth, c.Y+boxHeight/2, child.Y+boxHeight/2
			child.Path = fmt.Sprintf("M%d %dC%d %[2]d %[3]d %[4]d %[5]d %[4]dH%[6]d", fromX, fromY, fromX+30, toY, fromX+60, child.X)
			child.LinkX, child.LinkY = fromX+60, toY-8
			p.add(child)
		}
	}
	place(root, 1)
	p.add(root)
	return p
}

// drawNarrow draws the tree as an indented list.
func drawNarrow(root *cluster) picture {
	p, nextY := picture{Class: "narrow"}, 1
	var place func(c *cluster, x int)
	place = func(c *cluster, x int) {
		c.X, c.Y = x, nextY
		nextY += boxHeight + 34
		p.add(c)
		for _, child := range c.children {
			child.Path = fmt.Sprintf("M%d %dV%dH%d", x+16, c.Y+boxHeight, nextY+boxHeight/2, x+36)
			child.LinkX, child.LinkY = x+38, nextY-7
			place(child, x+36)
		}
	}
	place(root, 1)
	return p
}
