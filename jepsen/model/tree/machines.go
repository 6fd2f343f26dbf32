package tree

import (
	"fmt"
	"hash/fnv"
	"sync"

	"github.com/tkcoord/tkcoord/clock"
	"github.com/tkcoord/tkcoord/federation"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
)

// A ref is the hash of a machine's state or of a message. 0 is none.
type ref uint64

// machines keeps what refs stand for, and what each entry does to each state. A tree has many more states
// than one of its clusters, so most steps are found here. Safe for concurrent use.
type machines struct {
	things, steps, answers sync.Map
}

// A machine is one state of a cluster, with what others may read of it.
type machine struct {
	packed        fsm.Packed
	now           clock.Millis
	policy        policy.Policy
	version       uint64
	escrow        fsm.EscrowState
	parentRequest federation.Request // without asks, of term 0
	// homeAsk is like parentRequest.Homes, with an ask for the key.
	homeAsk fsm.HomeRequest
	// isHome is true if the cluster decides the key as its home, and hasDelegated if it has delegated the key.
	isHome, hasDelegated bool
}

const thePolicy, theKey = "p", "k"

var scratch = sync.Pool{New: func() any { return fsm.New() }}

// keep returns the ref of a thing. The text must say all about it.
func (ms *machines) keep(text []byte, thing any) ref {
	h := fnv.New64a()
	_, _ = h.Write(text) // never fails
	ms.things.LoadOrStore(ref(h.Sum64()), thing)
	return ref(h.Sum64())
}

func get[T any](ms *machines, r ref) T {
	thing, _ := ms.things.Load(r)
	return thing.(T)
}

// change returns the state that f makes of one.
func (ms *machines) change(p fsm.Packed, f func(*fsm.Machine)) ref {
	m := scratch.Get().(*fsm.Machine)
	defer scratch.Put(m)
	must(m.Unpack(p))
	f(m)
	return ms.save(m)
}

func (ms *machines) save(m *fsm.Machine) ref {
	x := &machine{
		packed:        m.Pack(),
		now:           m.Now(),
		escrow:        m.Escrow(thePolicy, theKey),
		parentRequest: *federation.NewRequest(m.ClusterID(), m, 0, 0, 0),
	}
	skipNone := func(fsm.DelegationID) bool { return false }
	x.parentRequest.Homes, _ = m.NewHomeRequest(nil, skipNone)
	x.homeAsk, _ = m.NewHomeRequest([]fsm.Ask{{{Policy: thePolicy, Key: theKey, Cost: 1}}}, skipNone)
	x.isHome, x.hasDelegated = m.IsHomeOf(thePolicy, theKey), m.DelegatedKeys(names[1])+m.DelegatedKeys(names[2]) > 0
	var all []fsm.PolicyStatus
	x.version, all = m.Policies()
	if len(all) > 0 {
		x.policy = all[0].Policy
	}
	return ms.keep(fmt.Append(nil, x.packed), x)
}

// apply returns the state of c after an entry, and the result of its one command. Without an entry it sweeps.
func (ms *machines) apply(c *cluster, entry []byte) (ref, *fsm.Result) {
	from, index := c.Machine, c.index()
	type step struct {
		from  ref
		index uint64
		entry string
	}
	type outcome struct {
		to     ref
		result *fsm.Result
	}
	known, ok := ms.steps.Load(step{from, index, string(entry)})
	if !ok {
		var o outcome
		o.to = ms.change(get[*machine](ms, from).packed, func(m *fsm.Machine) {
			if entry == nil {
				m.SweepAll()
				return
			}
			out, err := m.Apply(index, entry, true)
			must(err)
			o.result = &out.Results[0]
		})
		known, _ = ms.steps.LoadOrStore(step{from, index, string(entry)}, o)
	}
	return known.(outcome).to, known.(outcome).result
}

// must panics, which the model checker reports as a violation.
func must(err error) {
	if err != nil {
		panic(err)
	}
}

func (s *State) at(i int) *machine { return get[*machine](&s.w.machines, s.Clusters[i].Machine) }

// index returns the log index of the next entry.
func (c *cluster) index() uint64 { return uint64(c.Delegations) + 1 }

func (c *cluster) entry(cmd fsm.Command) []byte {
	b := fsm.Batch{Term: uint64(c.Term)}
	b.Add(cmd)
	return b.Finish(clock.Millis(c.Clock), 1)
}

// commit puts a command through the log of a cluster.
func (s *State) commit(i int, cmd fsm.Command) (r *fsm.Result) {
	c := &s.Clusters[i]
	c.Machine, r = s.w.machines.apply(c, c.entry(cmd))
	return r
}

// tamper changes the state of a cluster as no command would.
func (s *State) tamper(i int, f func(*fsm.Packed)) {
	p := s.at(i).packed
	f(&p)
	s.Clusters[i].Machine = s.w.machines.change(p, func(*fsm.Machine) {})
}

// rootWindow returns the start of the window in which the root counts the key now. The request of
// rootResponse ends a revoked window of which nothing is leased any more, and opens the next one. Checks and
// adjustments do not. Freeze is slow, so the ledger is read only if that request may have opened a window.
func (s *State) rootWindow() int32 {
	start, now := s.rootResponse().Window.Start, clock.Millis(s.Clusters[root].Clock)
	if start == now && s.Left.Corrections < s.w.Corrections {
		s.w.machines.change(s.at(root).packed, func(m *fsm.Machine) {
			for b := range m.Freeze().Budgets {
				if now < b.Window.End {
					start = b.Window.Start
				}
			}
		})
	}
	if s.Left.RootRestores < s.w.RootRestores {
		return max(int32(start), s.windowBeforeHold())
	}
	return int32(start)
}

// windowBeforeHold returns the start of the latest window that was opened, if the root is on a recovery hold, and otherwise 0.
// The response of a hold has a window that starts at the recovery, and in this model later windows may have opened since.
// That is because a root extends its holds for the regions only once its clock has passed 1,000 ms, or when a region
// returns. The model's clock starts lower, so its hold can end and then resume.
func (s *State) windowBeforeHold() (start int32) {
	s.w.machines.change(s.at(root).packed, func(m *fsm.Machine) {
		if m.Reopens()[0].At <= clock.Millis(s.Clusters[root].Clock) {
			return
		}
		for b := range m.Freeze().Budgets {
			start = int32(b.Window.Start)
		}
		for _, x := range s.Spent { // The ledger of a window that has ended may have been swept.
			start = max(start, x.Start)
		}
	})
	return start
}

// rootResponse returns what the root would say about the budget now.
func (s *State) rootResponse() *fsm.LeaseResponse {
	c := &s.Clusters[root]
	_, r := s.w.machines.apply(c,
		c.entry(&fsm.Exchange{EdgeID: "probe", Incarnation: 1, Seq: 1, Leases: []fsm.LeaseRequest{{Policy: thePolicy, Key: theKey}}}))
	return &r.Leases[0]
}
