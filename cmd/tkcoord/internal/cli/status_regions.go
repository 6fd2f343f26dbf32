package cli

// findRegionProblems reports the nodes whose --parent differs from their cluster's, the reasons why the
// nodes of a region take no traffic, and the regions of which a restored copy is running.
func (r *statusReport) findRegionProblems(results []statusResult, problem func(string, ...any)) {
	reported := make(map[string]bool)
	for _, a := range results {
		if a.res == nil || !r.isMember(a) {
			continue
		}
		if s := a.res; s.ParentMismatch != "" && !reported[s.NodeId] {
			reported[s.NodeId] = true
			problem("node %s: %s", s.NodeId, s.ParentMismatch)
		}
	}
	s := freshestStatus(results)
	if s.Stale {
		return
	}
	if s.NoTrafficReason != "" && s.NoTrafficReason != s.ParentMismatch && s.ParentJoinProblem == "" {
		problem("node %s is not ready: %s", s.NodeId, s.NoTrafficReason)
	}
	for _, name := range s.ClaimedRegions {
		problem("a second copy of region %s is running and is refused: tkcoord region status says what to do", name)
	}
}
