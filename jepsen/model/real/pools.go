package real

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/jepsen/model"
	"github.com/tkcoord/tkcoord/policy"
)

// Pooling: policies with the same prefix and period share one count, which lasts while any of them exists.
// The policy of the world has the first prefix, which is its name; its limit and its windows may change. Each
// client has a policy of its own, with the limit and the windows that the world begins with. It may get the
// other prefix, and be deleted and made again. Nobody holds anything, so anything may be debited at any time.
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
var prefixes = [...]string{policyName, "other"}

// besideNames has the sorted names of the clients' policies. See the names in driver.go for their shards.
var besideNames = [maxProcesses]string{"fleet-a", "fleet-b", "fleet-c", "fleet-d", "fleet-e", "fleet-f"}

// firstMemberID is the ID of the count that the world's policy owns. Those of the clients' policies follow it.
const firstMemberID = 10

type pools struct {
	plain
	accounts []poolAccount // of all pools that may come to exist
	members  []poolMember  // the policy of the world, followed by those of the clients
}

// A poolAccount is the world's own account of the policies with one prefix and period.
type poolAccount struct {
	prefix int
	period clock.Millis
	// debited is what all policies of the pool together were allowed in the current window.
	debited int

	sizeBefore int // the number of its policies before the newest entry. No part of the state
}

// A poolMember is the state of one policy.
type poolMember struct {
	exists, deleted bool
	prefix          int // counted from 1
	// count is the budget that the policy counts in. All policies of a pool have a copy, so that the state does
	// not depend on which of them owns it, and clients can be permuted.
	count debitCount
}

// has returns the prefix of a policy that exists and is not deleted, or 0.
func (p *poolMember) has() int {
	if !p.exists || p.deleted {
		return 0
	}
	return p.prefix
}

func (p *poolMember) serialize(f *codec) {
	f.bits(&p.exists, &p.deleted)
	num(f, &p.prefix)
	p.count.serialize(f)
}

func newPools(s *state) engineState {
	r := &pools{plain: plain{s}, members: make([]poolMember, 1+s.w.Clients)}
	for _, length := range append([]int{int(s.w.Length)}, s.w.Lengths...) {
		if p := clock.Millis(length); r.account(1, p) == nil {
			r.accounts = append(r.accounts, poolAccount{prefix: 1, period: p})
		}
	}
	r.accounts = append(r.accounts, poolAccount{prefix: 2, period: s.w.Length})
	return r
}

// account returns the account of a pool, or nil if there can be no such pool.
func (r *pools) account(prefix int, period clock.Millis) *poolAccount {
	i := slices.IndexFunc(r.accounts, func(a poolAccount) bool { return a.prefix == prefix && a.period == period })
	if i < 0 {
		return nil
	}
	return &r.accounts[i]
}

// poolOf returns the pool of member k, or nil if its policy is deleted or does not exist.
func (r *pools) poolOf(k int) *poolAccount {
	if k == 0 {
		return r.account(r.members[0].has(), r.state.policy.length)
	}
	return r.account(r.members[k].has(), r.w.Length)
}

// sizeOf returns the number of policies in a pool.
func (r *pools) sizeOf(pool *poolAccount) (n int) {
	for k := range r.members {
		n += order(r.poolOf(k) == pool)
	}
	return n
}

// ownerOf returns the member that owns the count of member k, which is the first of its pool.
func (r *pools) ownerOf(k int) int {
	for first := range k {
		if pool := r.poolOf(k); pool != nil && r.poolOf(first) == pool {
			return first
		}
	}
	return k
}

// memberName returns the name of the policy of member k.
func memberName(k int) string {
	if k == 0 {
		return policyName
	}
	return besideNames[k-1]
}

func (r *pools) begin() {
	for k := range r.members {
		r.members[k] = poolMember{exists: true, prefix: 1}
	}
}

func (r *pools) policy(limit int, length clock.Millis) policy.Policy {
	p := window(limit, length)
	p.Overdraft = true
	return p
}

// besideOf returns the policy of client i with a prefix.
func (r *pools) besideOf(i, prefix int) policy.Policy {
	p := r.policy(r.w.Limit, r.w.Length)
	p.Name, p.Counter = besideNames[i], prefixes[prefix-1]
	return p
}

func (r *pools) changes(c change) bool {
	p := &r.state.policy
	return c.delete || p.exists && !p.deleted && (c.limit != 0 && p.limit != c.limit || c.length != 0 && int(p.length) != c.length)
}

func (r *pools) serialize(f *codec) {
	r.members[0].serialize(f)
	for i := range r.accounts {
		num(f, &r.accounts[i].debited)
	}
}

func (r *pools) serializeStored(f *codec, i int) { r.members[1+i].serialize(f) }
func (r *pools) serializeClient(f *codec, i int) { r.serializeStored(f, i) }

func (r *pools) actions(dst []model.Action) []model.Action {
	if !r.canFinishBatch() {
		return dst
	}
	for k := range r.w.Debits {
		if r.members[0].has() != 0 {
			dst = append(dst, choice{place: k}.of(debitTogether))
		}
		for i := range r.w.Clients {
			if r.members[1+i].has() != 0 {
				dst = append(dst, choice{process: i, place: k}.of(debitBeside))
			}
		}
	}
	for i := range r.w.Clients {
		has := r.members[1+i].has()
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
		return r.debit(0, r.state.policy.limit, r.w.Debits[c.place])
	case debitBeside:
		return r.debit(1+c.process, r.w.Limit, r.w.Debits[c.place])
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

// debit debits under the policy of member k, which has the given limit. The debit must be allowed exactly if
// all policies of its pool together have debited less than that limit.
func (r *pools) debit(k, limit, tokens int) error {
	res, err := r.propose(fsm.NewDebit(memberName(k), budgetKey, int64(tokens)))
	if err == nil {
		err = res.Err
	}
	if err != nil {
		return fmt.Errorf("Debit: %w", err)
	}
	pool, count, allowed := r.poolOf(k), &r.members[k].count, res.Decisions[0].Allowed
	if count.maxLeaseTTL == 0 && count.window.End == count.window.Start+1 {
		// No window is empty, so one that is revoked as it begins lasts for that millisecond. It belongs to the
		// policy's earlier pool.
		return nil
	}
	if allowed != (pool.debited < limit) {
		return fmt.Errorf("Pools: %d of %d were debited, and another debit is %s",
			pool.debited, limit, map[bool]string{true: "allowed", false: "denied"}[allowed])
	}
	if allowed {
		pool.debited += tokens
	}
	return nil
}

// applied clears the account of a pool whose window has ended or whose last policy has left.
func (r *pools) applied(*entry) error {
	for i := range r.accounts {
		pool := &r.accounts[i]
		size := r.sizeOf(pool)
		if size == 0 || r.now/pool.period != r.was.now/pool.period {
			pool.debited = 0
		}
		if r.w.Rule == DropPools && size < pool.sizeBefore {
			r.forgetCount(pool)
		}
	}
	return nil
}

// check reports a policy whose count differs from the debits that were acknowledged in its pool.
func (r *pools) check() error {
	for k := range r.members {
		pool, count := r.poolOf(k), &r.members[k].count
		if r.w.Rule != Intact || pool == nil || pool.debited == 0 {
			continue
		}
		if count.served() != pool.debited || count.window.End != r.now-r.now%pool.period+pool.period {
			return fmt.Errorf("Pools: %d were acknowledged with prefix %d in windows of %d, %s counts %d before %d",
				pool.debited, pool.prefix, pool.period, memberName(k), count.served(), r.rel(count.window.End))
		}
	}
	return nil
}

// sweepable reports whether a window has ended, or a deleted policy has no window.
func (r *pools) sweepable() bool {
	return slices.ContainsFunc(r.members, func(p poolMember) bool { return p.count.hasEnded(r.now) || p.deleted && !p.count.exists })
}

func (r *pools) counts() (n counts) {
	for i := range r.accounts {
		n.admitted = max(n.admitted, r.accounts[i].debited)
	}
	for k := range r.members {
		n.out = max(n.out, r.members[k].count.served())
		n.holders += order(k > 0 && r.members[k].has() != 0)
	}
	return n
}

func (r *pools) show(img *fsm.Image) {
	for i := range r.accounts {
		r.accounts[i].sizeBefore = r.sizeOf(&r.accounts[i])
	}
	img.NextPolicy = firstMemberID + uint32(len(r.members))
	img.Policies, img.Budgets = sized(img.Policies, len(r.members)), sized(img.Budgets, len(r.members))
	for k := range r.members {
		p, q, owner := &r.members[k], &img.Policies[k], r.ownerOf(k)
		if k > 0 {
			*q = fsm.PolicyImage{Policy: policy.Policy{Name: memberName(k)}, Exists: p.exists, Deleted: p.deleted}
			if p.exists {
				q.Policy = r.besideOf(k-1, p.prefix)
			}
		}
		q.ID, img.Budgets[k] = firstMemberID+uint32(owner), p.count.image(firstMemberID+uint32(k))
		if owner != k {
			q.CountOwner, img.Budgets[k].Exists = memberName(owner), false
		}
	}
}

func (r *pools) take(img *fsm.Image) error {
	// The earliest start of a policy's windows does not affect which debits they allow.
	r.state.policy.since, r.state.policy.forgotten = 0, 0
	for k := range r.members {
		p, q := &r.members[k], &img.Policies[k]
		*p = poolMember{exists: q.Exists, deleted: q.Deleted, prefix: 1 + slices.Index(prefixes[:], q.CounterName())}
		if i := slices.IndexFunc(img.Budgets, func(b fsm.BudgetImage) bool { return b.PolicyID == q.ID }); i >= 0 {
			p.count = newDebitCount(&img.Budgets[i])
		}
	}
	for k := range r.members {
		if q, owner := &img.Policies[k], memberName(r.ownerOf(k)); cmp.Or(q.CountOwner, q.Name) != owner {
			return fmt.Errorf("Pools: the count of %s is owned by %q, want %s", q.Name, q.CountOwner, owner)
		}
	}
	return nil
}

// normalise gives all deleted policies the same prefix, because they are in no pool.
func (r *pools) normalise() {
	for k := range r.members {
		if p := &r.members[k]; p.deleted {
			p.prefix = 1
		}
	}
}

func (r *pools) describe(b *strings.Builder) { r.members[0].count.describe(r.state, b) }

func (r *pools) describeClient(b *strings.Builder, i int) {
	p := &r.members[1+i]
	switch {
	case !p.exists:
		b.WriteString(" no policy")
	case p.deleted:
		b.WriteString(" deleted")
	default:
		b.WriteString(" " + prefixes[p.prefix-1])
	}
	p.count.describe(r.state, b)
}

// Rules of shared budgets.
const (
	// ForgetPools omits shared counts from snapshots.
	ForgetPools Rule = "pool-forgotten"
	// DropPools discards a shared count when one of its policies leaves the pool.
	DropPools Rule = "pool-dropped"
)

func (r *pools) restored() {
	if r.w.Rule == ForgetPools {
		for i := range r.accounts {
			r.forgetCount(&r.accounts[i])
		}
	}
}

// forgetCount removes the count of a pool from the state machine.
func (r *pools) forgetCount(pool *poolAccount) {
	for k := range r.members {
		if r.poolOf(k) == pool {
			r.members[k].count = debitCount{}
		}
	}
}

func poolingRules() []Refutation {
	return []Refutation{
		refuted("pools", ForgetPools, 3, "Pools: 1 of 1 were debited", func(w *World) { w.Restores = 1 }),
		refuted("pools", DropPools, 3, "Pools: 1 of 1 were debited", func(w *World) { w.Changes, w.Delete = 1, true }),
	}
}
