package fsm

import (
	"cmp"
	"math"
	"slices"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy"
)

// Some usage leaves no trace in any key, so a list of keys could look complete although it is not. The policies with calendar periods,
// and the cluster for all of them, therefore remember when they may have missed usage. These gaps are unrelated to those of a journal.

// A GapReason says why usage may be missing. Snapshots store the numbers.
type GapReason uint8

const (
	// GapTooManyKeys means that keys without room were admitted, and were counted only in a sketch or not at all.
	GapTooManyKeys GapReason = iota + 1
	// GapForgotten means that a change of the policy, or of a key's billing period, has forgotten usage.
	GapForgotten
	// GapRecovery means that the cluster was recovered from a state that may lack usage.
	GapRecovery
	// GapLostRegion means that a home was lost, with what it had admitted since its latest reports.
	GapLostRegion
	// GapFallback means that a region was cut off, and may have admitted requests under the policy's fallback.
	GapFallback
	// GapShadow means that shadow mode may have admitted requests beyond the limit, which are not counted.
	GapShadow
	numGapReasons
)

// A Gap is a span of the cluster clock in which requests may have been admitted that no key shows.
type Gap struct {
	Reason GapReason
	escrow.Window
}

// usageGaps is sorted by reason and time. It is never modified in place.
type usageGaps []Gap

const (
	// maxGaps bounds the gaps with one reason. Beyond it, the closest two become one.
	maxGaps = 8
	// minGapDistance is the time in ms within which two gaps with the same reason are one.
	minGapDistance clock.Millis = 60_000
	// minPeriodRetention is the time in ms after the end of a period within which a daily export has read it.
	minPeriodRetention = 2 * dayMillis
)

// with returns the gaps with another one, which lasts from the instant from up to and including the instant to.
func (gaps usageGaps) with(reason GapReason, from, to clock.Millis) usageGaps {
	added := Gap{reason, escrow.Window{Start: max(0, min(from, to)), End: min(max(from, to)+1, clock.MaxInstant)}}
	if slices.ContainsFunc(gaps, func(g Gap) bool { return g.Reason == reason && g.Start <= added.Start && added.End <= g.End }) {
		return gaps
	}
	gaps = append(slices.Clip(gaps), added)
	slices.SortFunc(gaps, func(a, b Gap) int { return cmp.Or(cmp.Compare(a.Reason, b.Reason), cmp.Compare(a.Start, b.Start)) })
	for {
		closest, distance, count := 0, clock.Millis(math.MaxInt64), 1
		for i := 1; i < len(gaps); i++ {
			if gaps[i].Reason != reason || gaps[i-1].Reason != reason {
				continue
			}
			count++
			if d := gaps[i].Start - gaps[i-1].End; d < distance {
				closest, distance = i, d
			}
		}
		if distance >= minGapDistance && count <= maxGaps {
			return gaps
		}
		gaps[closest-1].End = max(gaps[closest-1].End, gaps[closest].End)
		gaps = slices.Delete(gaps, closest, closest+1)
	}
}

// appendGaps appends gaps as an optional field.
func appendGaps(b []byte, tag fieldTag, gaps usageGaps) []byte {
	if len(gaps) == 0 {
		return b
	}
	return appendStructs(appendFlagField(b, tag, true), gaps, func(b []byte, g *Gap) []byte {
		return appendNumbers(append(b, byte(g.Reason)), g.Start, g.End)
	})
}

func (r *reader) gaps(tag fieldTag) usageGaps {
	if !r.hasField(tag) {
		return nil
	}
	return readStructs(r, maxGaps*uint64(numGapReasons), func(r *reader) Gap {
		return Gap{GapReason(r.count(uint64(numGapReasons - 1))), escrow.Window{Start: r.millis(), End: r.millis()}}
	})
}

// noteGap records that the policy or window p, which must be writable, may lack usage between the instant from and now.
func (m *Machine) noteGap(p *policyState, reason GapReason, from clock.Millis) {
	if p.keepsPeriods() {
		p.gaps = p.gaps.with(reason, from, m.now)
	}
}

// noteForgottenUsage records which policies c makes forget their usage, and the gaps that this causes. c must include its windows.
func (m *Machine) noteForgottenUsage(c Policies) {
	for _, change := range m.listChanges(c) {
		if !change.forgetsUsage {
			continue
		}
		p := m.editPolicy([]byte(change.before.Name))
		p.countingSince = m.now
		hasCounts := m.countKeys(p) > 0 || m.sketches.bytes(p.sketchID()) > 0 || m.bounds.delegationsOf(p.delegatedName()) > 0
		// A deleted policy keeps its ended periods for as long as it keeps its gaps.
		losesPeriods := change.after != nil && m.periods.count(p) > 0
		becomesCalendar := change.after != nil && change.after.Cadence.Kind.IsCalendar()
		losesUsage, isExported := hasCounts || losesPeriods, p.keepsPeriods() || becomesCalendar
		from := m.now
		switch {
		case !losesUsage || !isExported:
			continue
		case p.keepsPeriods() && losesPeriods:
			from = p.earliestStart(keptPeriods, m.now)
		case p.keepsPeriods():
			from = p.earliestStart(0, m.now)
		}
		p.gaps = p.gaps.with(GapForgotten, from, m.now)
	}
}

// noteDisplacedPeriods records a gap for each of a key's given periods that a change of its billing period has removed, or will remove,
// within minPeriodRetention of its end. p must be writable.
func (m *Machine) noteDisplacedPeriods(p *policyState, key []byte, h keyPeriods) {
	for _, x := range h.ended {
		if x == nil || x.End+minPeriodRetention <= m.now {
			continue
		}
		later := m.ledgers.periodsOf(p, key, x.End+minPeriodRetention)
		if later.index(func(y *endedPeriod) bool { return y.End == x.End }) < 0 {
			p.gaps = p.gaps.with(GapForgotten, x.Start, x.End-1)
		}
	}
}

// noteUncountedModes records when the policy or window p begins or ceases to admit requests that it does not count. It must be called
// after p has replaced before. Edges and regions apply shadow mode too, so the owner cannot tell whether it has admitted anything.
func (m *Machine) noteUncountedModes(p *policyState, before *policy.Policy) {
	if before.Fallback != nil && p.Fallback == nil {
		p.fallbackRemovedAt = m.now
	}
	switch isInShadow := p.Shadow && p.keepsPeriods(); {
	case isInShadow && p.shadowSince == 0:
		p.shadowSince = max(1, m.now)
	case !isInShadow && p.shadowSince != 0:
		p.gaps, p.shadowSince = p.gaps.with(GapShadow, p.shadowSince, m.now), 0
	}
}

// mayHaveHadFallback reports whether a region that was cut off at the given time may have had a fallback for the policy. A cut just before
// the fallback's removal shows only when the region has noticed the cut.
func (p *policyState) mayHaveHadFallback(at clock.Millis) bool {
	return p.Fallback != nil || (p.fallbackRemovedAt != 0 && at < p.fallbackRemovedAt+livenessTimeout)
}

// earliestStart returns a time before which no key's window has begun that lies the given number of windows before its window at now.
func (p *policyState) earliestStart(windowsAgo int, now clock.Millis) clock.Millis {
	if p.Cadence.BillingPeriods { // A key's window may last a month and a half, and be anywhere in the calendar.
		windowsAgo += 2
	}
	start := p.calendarWindow(now).Start
	for range windowsAgo {
		start = p.calendarWindow(max(0, start-1)).Start
	}
	return start
}

// ListGaps returns the gaps in the usage that View.ListKeys shows for q, under the policy and its further windows. Those are the gaps
// during the ended periods if q selects KeysWithPrevious, and otherwise those during the current windows.
func (v *View) ListGaps(q KeyQuery) []Gap {
	owner := v.lookUpPolicy([]byte(q.Policy))
	if !owner.isLive() {
		return nil
	}
	var listed usageGaps
	for _, p := range owner.limitsOf(v.lookUpPolicy) {
		if !p.keepsPeriods() {
			continue
		}
		shown := escrow.Window{Start: p.earliestStart(0, v.now), End: v.now + 1}
		if q.Selection == KeysWithPrevious {
			shown.Start = p.earliestStart(keptPeriods, v.now)
			if !p.Cadence.BillingPeriods {
				shown.End = p.calendarWindow(v.now).Start
			}
		}
		for _, g := range v.gapsOf(p) {
			isHarmless := g.Reason == GapFallback && !owner.mayHaveHadFallback(g.Start)
			// A recovery also loses the settlements and refunds that have corrected the periods before it.
			reachesBack := g.Start < shown.End || g.Reason == GapRecovery
			if reachesBack && shown.Start < g.End && !isHarmless {
				listed = listed.with(g.Reason, g.Start, g.End-1)
			}
		}
	}
	return listed
}

// gapsOf returns all gaps of the count of a policy or window, including those that have not ended, in any order.
func (s *state) gapsOf(p *policyState) []Gap {
	all := slices.Concat(s.gapsOfCluster(), p.ownGaps(s.now))
	for other := range s.otherMembers(p) {
		all = append(all, other.ownGaps(s.now)...)
	}
	if s.awaitsHomes() && p.homesAwaitedAt != 0 { // The homes of the lost root may still decide its keys.
		all = append(all, Gap{GapRecovery, escrow.Window{Start: min(s.recovery.At, s.now), End: s.now + 1}})
	}
	return all
}

// ownGaps returns the gaps of the policy or window itself at now, including one that has not ended.
func (p *policyState) ownGaps(now clock.Millis) usageGaps {
	if p.shadowSince != 0 && p.isLive() {
		return p.gaps.with(GapShadow, p.shadowSince, now)
	}
	return p.gaps
}

// gapsOfCluster returns the gaps that concern all policies, including those that have not ended, in any order.
func (s *state) gapsOfCluster() []Gap {
	all := slices.Clone(s.gaps)
	for _, r := range s.Regions() {
		if r.LastSeen != 0 && s.isSilent(&r) {
			all = append(all, Gap{GapFallback, escrow.Window{Start: r.LastSeen, End: s.now + 1}})
		}
	}
	return all
}

// LatestFallbackUse returns the value for RegionExchange.FallbackUse.
func (m *Machine) LatestFallbackUse() (latest escrow.Window) {
	for _, g := range m.gapsOfCluster() {
		if g.Reason == GapFallback && g.End > latest.End {
			latest = g.Window
		}
	}
	return latest
}

// noteFallbackUse records that a fallback of this region has admitted a request now, on the root's clock if the region knows that.
func (m *Machine) noteFallbackUse() {
	at := m.now
	if m.Parent().LastReplyAt != 0 {
		at = m.HomeTime(m.now)
	}
	m.gaps = m.gaps.with(GapFallback, at, at)
}

// noteReportedFallbackUse records a RegionExchange.FallbackUse. A short cut shows in no other way, and neither does one that loses only
// the replies, or one further down the tree.
func (m *Machine) noteReportedFallbackUse(w escrow.Window) {
	if w.End != 0 {
		m.gaps = m.gaps.with(GapFallback, min(w.Start, m.now), min(w.End-1, m.now))
	}
}

// noteSilence must be called when a region makes contact or is given up. If the region has been silent, it may have used fallbacks,
// and may have lost its own record of that.
func (m *Machine) noteSilence(r *RegionState) {
	if r.LastSeen != 0 && m.isSilent(r) {
		m.gaps = m.gaps.with(GapFallback, r.LastSeen, m.now)
	}
}
