package run

import (
	"slices"
	"time"

	"github.com/tkcoord/tkcoord/jepsen/check"
	"github.com/tkcoord/tkcoord/jepsen/workload"
)

// roundTrip is that between a root and its regions, without a fault.
const roundTrip = 40 * time.Millisecond

// topology returns the runner of the root and then those of its regions. Each has the clients, the last write
// and the log of its cluster. Phases and faults are the root's.
func (r *runner) topology() []*runner { return slices.Concat([]*runner{r}, r.regions) }

// each calls f for the root and each region, until it fails.
func (r *runner) each(f func(*runner) error) error {
	for _, x := range r.topology() {
		if err := f(x); err != nil {
			return err
		}
	}
	return nil
}

func (r *runner) addRegions() {
	for i, c := range r.cluster.Regions() {
		x := &runner{Options: r.Options, s: r.s, workload: r.workload.InRegion(), cluster: c, say: r.say}
		x.s.Seed += uint64(i+1) << 32
		x.meta = check.Meta{Name: c.Name(), Need: r.meta.Need, Plan: r.meta.Plan, Linear: []string{x.workload.Direct.Policy}}
		r.regions = append(r.regions, x)
	}
}

// regionAddresses returns where the clients find each region.
func (r *runner) regionAddresses() (all []workload.Region) {
	for _, c := range r.cluster.Regions() {
		all = append(all, workload.Region{Name: c.Name(), Addresses: c.Addresses()})
	}
	return all
}

// recoveryTime returns how long the traffic continues after the faults. Three clusters
// can saturate a small machine, so that the exchanges from an edge through its region to the root take
// most of a window of one second. They get more windows in which to show that they serve again.
func (r *runner) recoveryTime() time.Duration {
	if r.workload.BlackBox != nil {
		return r.workload.CalmTime()
	}
	if len(r.workload.Regions) > 0 {
		return 4 * calmTime
	}
	return calmTime
}
