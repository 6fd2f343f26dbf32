package tier

import (
	"context"
	"slices"

	"github.com/tkcoord/tkcoord/strategy"
)

// A part in shadow mode that is over its limit has no credits, and would send every request of its stack to
// the log. The tier therefore checks it on its own, so that the node's cache of denials can answer it while
// the enforced parts are paid from credits. The charges are the same as in the log.

// groupForShadow returns the indexes of the parts that must be checked together: first those of the enforced
// parts, if there are any, and then those of each policy in shadow mode. It returns nil if all are enforced.
func groupForShadow(parts []Part) (groups [][]int) {
	if !slices.ContainsFunc(parts, func(p Part) bool { return p.Policy.Shadow }) {
		return nil
	}
	groups = [][]int{nil}
	for i, p := range parts {
		g := 0
		if p.Policy.Shadow {
			g = slices.IndexFunc(groups, func(g []int) bool { return len(g) > 0 && parts[g[0]].Policy == p.Policy })
		}
		if g < 0 {
			g, groups = len(groups), append(groups, nil)
		}
		groups[g] = append(groups[g], i)
	}
	return slices.DeleteFunc(groups, func(g []int) bool { return len(g) == 0 })
}

// checkGroups implements CheckAll for the result of groupForShadow. It stops if the enforced parts deny the
// request.
func (t *Tier) checkGroups(ctx context.Context, parts []Part, groups [][]int) (strategy.StackDecision, error) {
	all := make([]strategy.Decision, len(parts))
	for i := range all {
		all[i].AdmitInShadow() // This stands for the parts that are never asked.
	}
	for _, indexes := range groups {
		group := make([]Part, len(indexes))
		for n, i := range indexes {
			group[n] = parts[i]
		}
		v, err := t.CheckAll(ctx, group)
		switch {
		case err != nil && !group[0].Policy.Shadow:
			return v, err
		case err != nil:
			v.Parts = slices.Repeat([]strategy.Decision{{Allowed: true, Unenforced: true, Reason: strategy.ReasonUnavailable}}, len(group))
		}
		for n, i := range indexes {
			all[i] = v.Parts[n]
		}
		if !v.Parts[v.Binding].Allowed {
			break
		}
	}
	return strategy.Combine(strategy.All, all), nil
}
