package real

import (
	"fmt"
	"slices"
	"strings"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/jepsen/model"
	"github.com/tkcoord/tkcoord/policy"
)

// Pooling: policies of one prefix share their budget. The policy of the world has the first
// prefix; its limit and its windows may change. Each client has a policy of its own, with the
// limit and the windows that the world begins with. It may get the other prefix, and be deleted
// and made again. Nobody holds anything, so anything may be debited at any time.
var pooling = engine{
	name: "pools",
	kinds: []kind{
		{"debit together", "debit by choice #"}, {"debit beside", "% debits by choice #"},
		{"put beside", "% gets prefix #"}, {"drop beside", "% is deleted"},
	},
	newState: newPools,
	rules:    poolingRules,
}

const (
	debitTogether = firstOwn + iota
	debitBeside
	putBeside
	dropBeside
)

// prefixes are those that policies may have.
var prefixes = [...]string{"one", "two"}

// Names and ids of the clients' policies. See the names in driver.go for their shards.
var besideNames = [maxProcesses]string{"fleet-a", "fleet-b", "fleet-c", "fleet-d", "fleet-e", "fleet-f"}

const firstBeside = 10

type pools struct {
	plain
	meters []poolMeter  // all that may come to exist
	kept   clock.Millis // the world's policy was deleted, and is not forgotten before that
	beside []besidePolicy
}

// A poolMeter is that of one prefix and length of windows.
type poolMeter struct {
	prefix int
	period clock.Millis
	exists bool
	escrow.Meter
	// The world's own account: what all policies together were allowed in the window that runs.
	debited int
}

// A besidePolicy is that of a client. Prefixes are counted from 1, 0 is none.
type besidePolicy struct {
	exists, deleted bool
	prefix          int
	past            int // it counts with that one, too, until the instant
	until           clock.Millis

	// The world's own account: the prefix with which it began the window that runs, or was
	// made in it.
	began int

	was int // its prefix before the newest entry. No part of the state
}

// has returns the prefix of a policy that exists and is not deleted, or 0.
func (p *besidePolicy) has() int {
	if !p.exists || p.deleted {
		return 0
	}
	return p.prefix
}

func newPools(s *state) engineState {
	r := &pools{plain: plain{s}, beside: make([]besidePolicy, s.w.Clients)}
	for _, length := range append([]int{int(s.w.Length)}, s.w.Lengths...) {
		if p := clock.Millis(length); r.meter(1, p) == nil {
			r.meters = append(r.meters, poolMeter{prefix: 1, period: p})
		}
	}
	r.meters = append(r.meters, poolMeter{prefix: 2, period: s.w.Length})
	return r
}

// meter returns the one of a prefix, nil if there can be none.
func (r *pools) meter(prefix int, period clock.Millis) *poolMeter {
	i := slices.IndexFunc(r.meters, func(m poolMeter) bool { return m.prefix == prefix && m.period == period })
	if i < 0 {
		return nil
	}
	return &r.meters[i]
}

func (r *pools) begin() {
	for i := range r.beside {
		r.beside[i] = besidePolicy{exists: true, prefix: 1, began: 1}
	}
}

func (r *pools) policy(limit int, length clock.Millis) policy.Policy {
	p := window(limit, length)
	p.Kind, p.Meter, p.Pool = policy.Meter, policy.FleetBudget, prefixes[0]
	return p
}

// besideOf returns the policy of client i with a prefix.
func (r *pools) besideOf(i, prefix int) policy.Policy {
	p := r.policy(r.w.Limit, r.w.Length)
	p.Name, p.Pool = besideNames[i], prefixes[prefix-1]
	return p
}

func (r *pools) changes(c change) bool {
	p := &r.state.policy
	return c.delete || p.exists && !p.deleted && (c.limit != 0 && p.limit != c.limit || c.length != 0 && int(p.length) != c.length)
}

func (r *pools) serialize(f *codec) {
	f.instant(&r.kept)
	for i := range r.meters {
		m := &r.meters[i]
		f.bits(&m.exists)
		f.instant(&m.End)
		num(f, &m.Served)
		num(f, &m.debited)
	}
}

func (r *pools) serializeStored(f *codec, i int) {
	p := &r.beside[i]
	f.bits(&p.exists, &p.deleted)
	nums(f, &p.prefix, &p.past)
	f.instant(&p.until)
}

func (r *pools) serializeClient(f *codec, i int) {
	r.serializeStored(f, i)
	num(f, &r.beside[i].began)
}

func (r *pools) actions(dst []model.Action) []model.Action {
	if !r.canFinishBatch() {
		return dst
	}
	for k := range r.w.Debits {
		if p := &r.state.policy; p.exists && !p.deleted {
			dst = append(dst, choice{place: k}.of(debitTogether))
		}
		for i := range r.beside {
			if r.beside[i].has() != 0 {
				dst = append(dst, choice{process: i, place: k}.of(debitBeside))
			}
		}
	}
	for i := range r.beside {
		has := r.beside[i].has()
		if r.left.Changes == 0 && (has != 0 || !r.w.Recovers) {
			continue
		}
		if has != 0 {
			dst = append(dst, by(dropBeside, i))
		}
		for k := range prefixes {
			if has != k+1 {
				dst = append(dst, choice{process: i, place: k}.of(putBeside))
			}
		}
	}
	return dst
}

func (r *pools) do(kind uint8, c choice) error {
	switch kind {
	case debitTogether:
		return r.debit(policyName, nil, r.w.Debits[c.place])
	case debitBeside:
		return r.debit(besideNames[c.process], &r.beside[c.process], r.w.Debits[c.place])
	case putBeside:
		return r.amend(fsm.Policies{Put: []policy.Policy{r.besideOf(c.process, c.place+1)}})
	case dropBeside:
		return r.amend(fsm.Policies{Delete: []string{besideNames[c.process]}})
	}
	return nil
}

// amend changes the policy of a client.
func (r *pools) amend(cmd fsm.Policies) error {
	if r.left.Changes > 0 { // else a deleted policy comes back
		r.left.spend(&r.left.Changes)
	}
	res, err := r.propose(cmd)
	if err == nil {
		err = res.Err
	}
	return err
}

// debit debits under a policy: that of a client, or nil for the world's. It is allowed as long as
// all policies together have debited less than the limit of this one, with its prefix and with
// the one that it had when the window began.
func (r *pools) debit(name string, p *besidePolicy, tokens int) error {
	res, err := r.propose(&fsm.Debit{Policy: name, Key: budgetKey, Tokens: int64(tokens)})
	if err == nil {
		err = res.Err
	}
	if err != nil {
		return fmt.Errorf("Debit: %w", err)
	}
	limit, meters := r.state.policy.limit, []*poolMeter{r.meter(1, r.state.policy.length)}
	if p != nil { // NB: as it is after the entry, with which a window may have begun
		limit, meters = r.w.Limit, []*poolMeter{r.meter(p.prefix, r.w.Length)}
		if p.began != p.prefix {
			meters = append(meters, r.meter(p.began, r.w.Length))
		}
	}
	allowed, most := res.Decisions[0].Allowed, 0
	for _, m := range meters {
		most = max(most, m.debited)
	}
	if allowed != (most < limit) {
		return fmt.Errorf("Pools: %d of %d were debited, and another debit is %s",
			most, limit, map[bool]string{true: "allowed", false: "denied"}[allowed])
	}
	if allowed {
		for _, m := range meters {
			m.debited += tokens
		}
	}
	return r.check()
}

// applied begins the account of a window with the first entry in it.
func (r *pools) applied(e *entry) error {
	over := func(period clock.Millis) bool { return r.now/period != r.state.was.now/period }
	for i := range r.meters {
		if m := &r.meters[i]; over(m.period) {
			m.debited = 0
		}
	}
	for i := range r.beside {
		p := &r.beside[i]
		if over(r.w.Length) {
			p.began = p.was
		}
		if p.began == 0 {
			p.began = p.has()
		}
	}
	r.breakRule(e)
	return r.check()
}

// check reports debits that were acknowledged and are forgotten.
func (r *pools) check() error {
	if r.w.Rule != Intact {
		return nil
	}
	for i := range r.meters {
		m := &r.meters[i]
		if m.debited > 0 && (!m.exists || m.End <= r.now || int(m.Served) < m.debited) {
			return fmt.Errorf("Pools: %d were acknowledged with prefix %d in windows of %d, the meter has %d before %d",
				m.debited, m.prefix, m.period, m.Served, r.rel(m.End))
		}
	}
	return nil
}

// sweepable: meters whose window is over, and deleted policies that count no more.
func (r *pools) sweepable() bool {
	p := &r.state.policy
	return p.exists && p.deleted && r.now >= r.kept ||
		slices.ContainsFunc(r.meters, func(m poolMeter) bool { return m.exists && r.now >= m.End }) ||
		slices.ContainsFunc(r.beside, func(p besidePolicy) bool { return p.exists && p.deleted && r.now >= p.until })
}

func (r *pools) counts() (n counts) {
	for i := range r.meters {
		n.admitted, n.out = max(n.admitted, r.meters[i].debited), max(n.out, int(r.meters[i].Served))
	}
	for i := range r.beside {
		n.holders += order(r.beside[i].has() != 0)
	}
	return n
}

func (r *pools) show(img *fsm.Image) {
	img.NextPolicy = firstBeside + maxProcesses
	img.Policies = sized(img.Policies, 1+len(r.beside))
	if r.kept != 0 {
		q := &img.Policies[0]
		q.PastPool, q.PastPeriod, q.PastEnd = prefixes[0], r.state.policy.length, r.kept
	}
	for i := range r.beside {
		p, q := &r.beside[i], &img.Policies[1+i]
		p.was = p.has()
		*q = fsm.PolicyImage{Exists: p.exists, ID: firstBeside + uint32(i), Deleted: p.deleted, PastPeriod: r.w.Length, PastEnd: p.until}
		q.Name = besideNames[i]
		if p.exists {
			q.Policy = r.besideOf(i, p.prefix)
		}
		if p.past != 0 {
			q.PastPool = prefixes[p.past-1]
		}
	}
	img.Pools = sized(img.Pools, len(r.meters))
	for i := range r.meters {
		m := &r.meters[i]
		img.Pools[i] = fsm.PoolImage{Pool: prefixes[m.prefix-1], Period: m.period, Key: budgetKey, Exists: m.exists, Meter: m.Meter}
	}
}

func (r *pools) take(img *fsm.Image) error {
	r.kept = img.Policies[0].PastEnd
	for i := range r.beside {
		p, q := &r.beside[i], &img.Policies[1+i]
		p.exists, p.deleted, p.until = q.Exists, q.Deleted, q.PastEnd
		p.prefix, p.past = 1+slices.Index(prefixes[:], q.Pool), 1+slices.Index(prefixes[:], q.PastPool)
	}
	for i := range r.meters {
		r.meters[i].exists, r.meters[i].Meter = img.Pools[i].Exists, img.Pools[i].Meter
	}
	return nil
}

// normalise: meters do not care since when a policy may have windows. The prefix of a deleted
// policy is that of its past, and a past that is over, or the present, is like none.
func (r *pools) normalise() {
	r.state.policy.since, r.state.policy.forgotten = 0, 0
	if r.now >= r.kept {
		r.kept = 0
	}
	for i := range r.beside {
		p := &r.beside[i]
		if p.exists && p.deleted {
			p.prefix = 1
		}
		if r.now >= p.until || p.past == p.has() {
			p.past, p.until = 0, 0
		}
	}
}

func (r *pools) describe(b *strings.Builder) {
	for i := range r.meters {
		if m := &r.meters[i]; m.exists {
			fmt.Fprintf(b, " %s/%d served %d before %d", prefixes[m.prefix-1], m.period, m.Served, r.rel(m.End))
		}
	}
}

func (r *pools) describeClient(b *strings.Builder, i int) {
	p := &r.beside[i]
	switch {
	case !p.exists:
		b.WriteString(" no policy")
	case p.deleted:
		b.WriteString(" deleted")
	default:
		b.WriteString(" " + prefixes[p.prefix-1])
	}
	if p.past != 0 {
		fmt.Fprintf(b, " and %s before %d", prefixes[p.past-1], r.rel(p.until))
	}
}

// Rules of shared budgets.
const (
	// ForgetPools: shared meters are no part of snapshots.
	ForgetPools Rule = "pool-forgotten"
	// DropPools: a policy that is deleted takes its shared meter along.
	DropPools Rule = "pool-dropped"
	// LeavePools: a policy that gets another prefix counts with that one only.
	LeavePools Rule = "pool-left"
)

func (r *pools) restored() {
	if r.w.Rule == ForgetPools {
		for i := range r.meters {
			r.meters[i].exists, r.meters[i].Meter = false, escrow.Meter{}
		}
	}
}

// breakRule does after an entry what a program without a rule would have done.
func (r *pools) breakRule(e *entry) {
	forget := func(m *poolMeter) { m.exists, m.Meter = false, escrow.Meter{} }
	if r.w.Rule == DropPools && e.what == aChange && r.state.policy.deleted {
		forget(r.meter(1, r.state.policy.length))
	}
	for i := range r.beside {
		p := &r.beside[i]
		switch {
		case r.w.Rule == DropPools && p.was != 0 && p.has() == 0:
			forget(r.meter(p.was, r.w.Length))
		case r.w.Rule == LeavePools:
			p.past, p.until = 0, 0
		}
	}
}

func poolingRules() []Refutation {
	return []Refutation{
		refuted("pools", ForgetPools, 3, "Pools: 1 of 1 were debited", func(w *World) { w.Restores = 1 }),
		refuted("pools", DropPools, 3, "Pools: 1 of 1 were debited", func(w *World) { w.Changes, w.Delete = 1, true }),
		refuted("pools", LeavePools, 3, "Pools: 1 of 1 were debited", func(w *World) { w.Changes, w.Delete = 1, true }),
	}
}
