package policy

// IsJournaled reports whether nodes write a line to their journal for each change of a count under the policy.
func (p *Policy) IsJournaled() bool { return p.Journal || p.IsBalance() }

// IsPaid reports whether the policy's counts stand for money.
func (p *Policy) IsPaid() bool { return p.IsJournaled() || p.HasBillingPeriods() || p.Then != "" }

// checkJournal reports the settings under which the lines of a journal could not be added up.
func (p *Policy) checkJournal(c *checker) {
	const key = "journal"
	c.refuseIf(p.Journal && p.Kind != Limit, key, "does not apply to a fair share or a concurrency limit: remove it")
	c.refuseIf(p.Journal && p.Kind == Limit && !p.HasFixedWindows(), key,
		"needs the strategy fixedWindow, because other strategies keep no totals: remove it, or change the strategy")
	c.refuseIf(p.IsJournaled() && p.Fallback != nil && !p.Fallback.HasFixedWindows(), FallbackName,
		"needs the strategy fixedWindow under a balance or `journal: true`, so that the journal has its charges: remove its strategy")
}

// effectsOnJournal returns the notes for a change from o to n that turns the journal on or off.
func effectsOnJournal(o, n *Policy) []string {
	switch {
	case !o.IsJournaled() && n.Journal:
		return []string{"each node with --journal writes a line for each change of a count from now on"}
	case o.Journal && !n.IsJournaled():
		return []string{"nodes no longer write the changes of its counts to their journals"}
	}
	return nil
}
