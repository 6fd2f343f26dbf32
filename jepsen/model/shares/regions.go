package shares

import (
	"fmt"
	"slices"
	"unsafe"

	"github.com/tkcoord/tkcoord/jepsen/model"
)

// Regions is a model with a region between the limit's owner, here called the root, and an edge.
// The region is a holder for the root, and the owner of its share for the edge. Both the root and
// the region grant slots from their own capacity. The region's replicas keep its holding and its
// limit in one log.
type Regions struct {
	Ticks      int8 // until time ends
	Limit      int8 // requests in flight
	TTL        int8 // for how long the region may go on that receives nothing
	Below      int8 // the same for edges and slots of the region, as long as the region may
	Lags       int8 // ticks by which the clock of the region falls behind, after failovers
	Edge       bool // there is an edge
	Slots      bool // clients ask the region for slots
	NoDecrease bool // nobody reports that it wants less
	Rule       Rule // that is broken
}

// Validate reports the first thing that makes no sense.
func (w *Regions) Validate() error {
	switch {
	case w.Ticks < 0 || w.Ticks > 10:
		return fmt.Errorf("%d ticks: want 0 to 10", w.Ticks)
	case w.Limit < 1 || w.Limit > 5 || min(w.TTL, w.Below) < 1 || max(w.TTL, w.Below) > 5:
		return fmt.Errorf("limit %d, ttls %d and %d: want 1 to 5", w.Limit, w.TTL, w.Below)
	case w.Rule != Intact && !slices.Contains(RegionRules(), w.Rule):
		return fmt.Errorf("rule %q: want one of %v", w.Rule, RegionRules())
	}
	return nil
}

// Kinds of actions.
const (
	passTime uint8 = iota
	regionLag
	regionAsk
	regionWant
	regionNote
	rootServe
	regionReceive
	edgeAsk
	edgeWant
	regionServe
	edgeReceive
	edgeBegin
	edgeEnd
	rootAdmit
	rootRelease
	regionAdmit
	regionRelease
)

var regionKinds = [...]struct{ name, text string }{
	passTime: {"tick", "time passes"}, regionLag: {"lag", "time passes, but not on the clock of the region"},
	regionAsk: {"ask-root", "the region reports"}, regionWant: {"want-root", "the region reports that it wants all"},
	regionNote: {"note", "the leader of the region reads an answer, which its log does not have yet"},
	rootServe:  {"serve-region", "the root serves the region"}, regionReceive: {"receive-root", "the region receives from the root"},
	edgeAsk: {"ask", "the edge reports"}, edgeWant: {"want", "the edge reports that it wants all"},
	regionServe: {"serve", "the region serves the edge"}, edgeReceive: {"receive", "the edge receives from the region"},
	edgeBegin: {"begin", "the edge starts a request"}, edgeEnd: {"end", "a request of the edge ends"},
	rootAdmit: {"admit-root", "a client asks the root for a slot"}, rootRelease: {"release-root", "a slot of the root comes back"},
	regionAdmit: {"admit", "a client asks the region for a slot"}, regionRelease: {"release", "the slot of the region comes back"},
}

// A nested state is the world of regions at one instant.
type nested struct {
	nestedFacts
	w     *Regions
	links World // how messages travel, with all rules
}

type nestedFacts struct {
	Tick, Clock int8 // real time, which the root shows; clock of the region
	Left        int8 // lags
	Root, Below owner
	Region      [1]edge
	Noted       int8 // generation that the leader of the region has read, for BeforeLog
	Edge        [1]edge
	Slot        int8 // tick at which the client lets go of a slot of the region, 0 if there is none
}

// Kinds implements model.Model.
func (w *Regions) Kinds() (names []string) {
	for _, k := range regionKinds {
		names = append(names, k.name)
	}
	return names
}

// Label implements model.Model.
func (w *Regions) Label(a model.Action) string { return regionKinds[a.Kind()].text }

// New implements model.Model.
func (w *Regions) New() *nested {
	return &nested{w: w, links: World{Limit: w.Limit, TTL: w.TTL, Slots: true}}
}

// Init implements model.Model.
func (w *Regions) Init(emit func(*nested)) {
	s := w.New()
	s.Clock, s.Left = 1, w.Lags
	s.Root, s.Below = owner{First: 1, Limit: w.Limit}, owner{First: 1}
	s.Region[0].Holder, s.Edge[0].Holder = 1, 1
	emit(s)
}

// Actions implements model.Model.
func (w *Regions) Actions(dst []model.Action, s *nested) []model.Action {
	add := func(may bool, kind uint8) {
		if may {
			dst = append(dst, model.Act(kind, 0))
		}
	}
	r, e := &s.Region[0], &s.Edge[0]
	serves := s.Tick < r.Until
	add(s.Tick < w.Ticks, passTime)
	add(s.Tick < w.Ticks && s.Left > 0, regionLag)
	add(!w.NoDecrease && s.reports(0) != unnumbered(r.Reports[0]), regionAsk)
	add(s.reports(w.Limit) != unnumbered(r.Reports[0]), regionWant)
	add(w.Rule == BeforeLog && r.Shares[0].Generation > max(r.Applied, s.Noted), regionNote)
	add(r.Reports[0].Seq > 0, rootServe)
	add(r.Shares[0].Holder > 0, regionReceive)
	add(w.Edge && !w.NoDecrease && e.unsent(s.Tick, 0), edgeAsk)
	add(w.Edge && e.unsent(s.Tick, w.Limit), edgeWant)
	add(e.Reports[0].Seq > 0 && serves, regionServe)
	add(e.Shares[0].Holder > 0, edgeReceive)
	add(s.Tick < e.Until && e.InUse < e.Share, edgeBegin)
	add(e.InUse > 0, edgeEnd)
	add(true, rootAdmit)
	add(s.Root.Slots > 0, rootRelease)
	add(w.Slots && serves && s.Slot == 0, regionAdmit)
	add(s.Slot > 0, regionRelease)
	return dst
}

func unnumbered(r report) report {
	r.Seq = 0
	return r
}

// reports returns what the region would report now, from one look at its replica. What it has in
// use is what it gave out, or may have given out.
func (s *nested) reports(want int8) report {
	out := s.Below.Slots
	for _, m := range s.Below.Members {
		switch s.w.Rule {
		case ReportsUses:
			out += m.InUse
		case ReportsShares:
			out += m.Share
		default:
			out += max(m.High, m.InUse)
		}
	}
	r := &s.Region[0]
	return report{Holder: r.Holder, Applied: max(r.Applied, s.Noted), InUse: out, Want: max(out, want), Sent: s.Tick}
}

// Apply implements model.Model.
func (w *Regions) Apply(s *nested, a model.Action) error {
	if err := s.do(a.Kind()); err != nil {
		return err
	}
	r, e := &s.Region[0], &s.Edge[0]
	if s.Tick >= e.Until {
		e.InUse = 0
	}
	if s.Slot > 0 && s.Tick >= s.Slot {
		if err := s.release(); err != nil {
			return err
		}
	}
	n := s.Root.Slots + e.InUse
	if s.Slot > 0 {
		n++
	}
	if n > w.Limit {
		return fmt.Errorf("InFlight: %d requests are in flight, the limit is %d", n, w.Limit)
	}
	if s.Noted <= r.Applied {
		s.Noted = 0
	}
	if s.Noted == 0 { // else it must keep its place in the order
		normalise(&s.links, s.Tick, &s.Root, s.Region[:])
	}
	normalise(&s.links, s.Tick, &s.Below, s.Edge[:])
	return nil
}

// Check implements model.Model.
func (w *Regions) Check(*nested) error { return nil } // each step checks what it does

// Encode implements model.Model.
func (w *Regions) Encode(dst []byte, s *nested) []byte { return append(dst, s.bytes()...) }

// Decode implements model.Model.
func (w *Regions) Decode(s *nested, data []byte) error {
	if n := copy(s.bytes(), data); n != len(data) {
		return fmt.Errorf("a state has %d bytes, not %d", n, len(data))
	}
	return nil
}

func (f *nestedFacts) bytes() []byte {
	return unsafe.Slice((*byte)(unsafe.Pointer(f)), unsafe.Sizeof(*f))
}
