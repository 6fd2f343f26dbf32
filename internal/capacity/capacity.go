// Package capacity enforces the bounds of one node, and reports on all bounds. A [Pool] divides a
// resource of the node among its callers by the rule of package bound. The node's [Monitor] knows
// all pools, counts the refusals of the pools and of the replicated state, and logs the refused
// callers. A new pool therefore gets its metrics, its alerts and its log line without further code.
//
// The package also relates the memory of a node to the size of its state; see [Layout.MemoryNeededFor].
package capacity

import (
	"errors"
	"log/slog"
	"slices"
	"sync"

	"github.com/tkcoord/tkcoord/internal/bound"
	"github.com/tkcoord/tkcoord/internal/loglimit"
)

// A Monitor collects the state of a node's bounds. It is safe for concurrent use.
type Monitor struct {
	log      *slog.Logger
	throttle *loglimit.Logger

	mu       sync.Mutex // guards the fields below
	pools    []*Pool
	refusals map[bound.Name]int64
}

// NewMonitor returns a Monitor that writes to log.
func NewMonitor(log *slog.Logger) *Monitor {
	return &Monitor{log: log, throttle: loglimit.New(log), refusals: make(map[bound.Name]int64)}
}

// Report counts a refusal if err wraps a *bound.Error, and does nothing otherwise. It logs at most
// one line a minute for each bound and owner.
func (m *Monitor) Report(err error) {
	if e, ok := errors.AsType[*bound.Error](err); ok {
		m.ReportFor(e.Owner, e)
	}
}

// ReportFor is like Report for a bound whose owners need not be callers. caller is the caller whose
// request was refused.
func (m *Monitor) ReportFor(caller bound.Owner, e *bound.Error) {
	m.mu.Lock()
	m.refusals[e.Bound]++
	m.mu.Unlock()
	// The key leaves out the member, because an owner can invent any number of members.
	if !m.throttle.Allow(string(e.Bound) + " " + string(e.Owner.Root())) {
		return
	}
	attrs := []any{"caller", caller.String(), "bound", string(e.Bound)}
	if e.Owner != caller {
		attrs = append(attrs, "of", e.Owner.String())
	}
	m.log.Warn("a caller has reached its part of a bound",
		append(attrs, "held", e.Held, "used", e.Used, "limit", e.Limit, "flag", e.Bound.Flag())...)
}

// Refusals returns how many refusals at a bound were reported since the Monitor was created.
func (m *Monitor) Refusals(name bound.Name) int64 {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.refusals[name]
}

// Pools returns the status of each pool, in the order in which the pools were created.
func (m *Monitor) Pools() []bound.Status {
	m.mu.Lock()
	pools := slices.Clone(m.pools)
	m.mu.Unlock()
	all := make([]bound.Status, len(pools))
	for i, p := range pools {
		all[i] = p.status()
	}
	return all
}

// NewPool returns a pool of limit units, which reports to m. The name must be unique, and
// name.Flag() must be the flag that sets the limit.
func (m *Monitor) NewPool(name bound.Name, limit int) *Pool {
	p := &Pool{name: name, limit: limit, monitor: m}
	m.mu.Lock()
	defer m.mu.Unlock()
	m.pools = append(m.pools, p)
	return p
}

// A Pool is a bounded resource of one node, such as its open streams. It is safe for concurrent use.
type Pool struct {
	name    bound.Name
	limit   int
	monitor *Monitor

	mu    sync.Mutex // guards usage
	usage bound.Usage
}

// Acquire charges n units to an owner, and never waits. If the owner would exceed its part, Acquire
// charges nothing, reports the refusal to the Monitor, and returns a *bound.Error.
func (p *Pool) Acquire(o bound.Owner, n int) error {
	p.mu.Lock()
	err := p.usage.Check(p.name, p.limit, o, n)
	if err == nil {
		p.usage.Add(o, n)
	}
	p.mu.Unlock()
	if err != nil {
		p.monitor.Report(err)
	}
	return err
}

// Check returns the error with which Acquire would refuse n units, and neither charges nor reports anything.
func (p *Pool) Check(o bound.Owner, n int) error {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.usage.Check(p.name, p.limit, o, n)
}

// RoomWith returns how many more units an owner could take if the pool had the given number of further free units.
func (p *Pool) RoomWith(o bound.Owner, further int) int {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.usage.Room(p.limit+further, o)
}

// Add charges n units to an owner, even beyond its part.
func (p *Pool) Add(o bound.Owner, n int) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.usage.Add(o, n)
}

// Release returns n units that the owner has acquired.
func (p *Pool) Release(o bound.Owner, n int) { p.Add(o, -n) }

func (p *Pool) status() bound.Status {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.usage.Status(p.name, p.limit)
}
