package host

import "slices"

// A Site is a place that can be lost as a whole. It has a part of the root's nodes, and may have a region.
type Site struct {
	Name  string
	Nodes []*Node
	Edges []*Edge
}

// MinSites is the least number of sites over which a root is spread.
const MinSites = 3

// siteNames returns the names of the sites over which the root is spread: one for each region, and others until there are MinSites. The
// first of those others has the root's own edges.
func (c Config) siteNames() []string {
	names := slices.Clone(c.Regions)
	for _, name := range []string{"root-site", "third-site"} {
		if len(names) < MinSites {
			names = append(names, name)
		}
	}
	return names
}

// siteOfNode returns the site of the i-th node, or "" without Config.SpreadRoot.
func (c *Cluster) siteOfNode(i int) string {
	if !c.cfg.SpreadRoot || c.root != nil {
		return c.region
	}
	names := c.cfg.siteNames()
	return names[i%len(names)]
}

// Sites returns the sites of a root with Config.SpreadRoot, and nil for any other cluster.
func (c *Cluster) Sites() (all []Site) {
	if !c.cfg.SpreadRoot || c.root != nil {
		return nil
	}
	for i, name := range c.cfg.siteNames() {
		site := Site{Name: name}
		for _, x := range c.WithRegions() {
			site.Nodes = append(site.Nodes, slices.DeleteFunc(slices.Clone(x.nodes), func(n *Node) bool { return n.site != name })...)
		}
		if i < len(c.regions) {
			site.Edges = c.regions[i].edges
		} else if i == len(c.regions) {
			site.Edges = c.edges
		}
		all = append(all, site)
	}
	return all
}
