package service

import (
	"context"
	"time"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/internal/health"
	"github.com/tkcoord/tkcoord/server/journal"
)

const (
	// coverageInterval is how often a node that has open gaps in its journal asks whether the other nodes have those lines.
	coverageInterval = 2 * time.Second
	// coverageGrace is for how long a new gap is not reported, because the other nodes will most likely turn out to cover it.
	coverageGrace = 3 * coverageInterval
)

// addJournalFacts adds what is wrong with the node's journal to f. f.Members must be set.
func (s *Services) addJournalFacts(f *health.Facts) {
	for _, g := range s.cfg.JournalRecord.OpenGaps() {
		if f.Members == 1 || time.Since(g.FoundAt) > coverageGrace {
			f.JournalGaps = append(f.JournalGaps, gapToProto(g))
		}
	}
	if s.cfg.Journal != nil {
		if err := s.cfg.Journal.Status().Err; err != nil {
			f.JournalProblem = wire.ValidUTF8(err.Error())
		}
		return
	}
	for _, e := range s.cfg.Catalog.Current().All {
		isCountedHere := !e.IsInherited || e.Fallback != nil
		if e.Journal && isCountedHere {
			f.UnjournaledPolicy = e.Name
			return
		}
	}
}

func gapToProto(g journal.Gap) *tkcoordv1.JournalGap {
	p := &tkcoordv1.JournalGap{FirstId: g.From, Reason: string(g.Reason)}
	if !g.IsEndless() {
		p.LastId = g.To
	}
	return p
}

func gapsToProto(gaps []journal.Gap) (all []*tkcoordv1.JournalGap) {
	for _, g := range gaps {
		all = append(all, gapToProto(g))
	}
	return all
}

func gapsFromProto(gaps []*tkcoordv1.JournalGap) (all []journal.Gap) {
	for _, g := range gaps {
		all = append(all, journal.NewGap(g.FirstId, g.LastId))
	}
	return all
}

// MissingJournalLines returns the value of StatsResponse.missing_journal_lines.
func (s *Services) MissingJournalLines() []*tkcoordv1.JournalGap {
	if s.cfg.Journal == nil {
		return nil
	}
	return gapsToProto(s.cfg.JournalRecord.Missing())
}

// settleCoveredGaps settles the gaps of the node's journal whose lines other nodes have, until ctx ends.
func (s *Services) settleCoveredGaps(ctx context.Context) {
	if s.cfg.Journal == nil || s.node.IsStandalone() {
		return
	}
	tick := time.NewTicker(coverageInterval)
	defer tick.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-tick.C:
		}
		if len(s.cfg.JournalRecord.OpenGaps()) == 0 {
			continue
		}
		var peers [][]journal.Gap
		for _, stats := range askPeers(ctx, s, statsTimeout, tkcoordv1.NewNodeClient, tkcoordv1.NodeClient.Stats) {
			missing := gapsFromProto(stats.MissingJournalLines)
			if len(missing) > 0 { // Otherwise that node has no journal.
				peers = append(peers, missing)
			}
		}
		if err := s.cfg.JournalRecord.SettleCovered(peers); err != nil {
			s.cfg.Log.Warn("failed to save the checkpoint of the journal", "err", err)
		}
	}
}

// AcceptJournalGaps settles some gaps in this node's journal, and writes an audit record.
func (a *Admin) AcceptJournalGaps(
	ctx context.Context, req *tkcoordv1.AcceptJournalGapsRequest,
) (*tkcoordv1.AcceptJournalGapsResponse, error) {
	gaps, err := a.journalRecord.Accept(gapsFromProto(req.Gaps))
	accepted := gapsToProto(gaps)
	if len(gaps) > 0 || err != nil {
		a.audit.Record(ctx, Change{Action: changeJournalGaps, Target: a.node.ID(), Before: health.DescribeJournalGaps(accepted)}, err)
	}
	if err != nil {
		return nil, a.router.Status(err)
	}
	return &tkcoordv1.AcceptJournalGapsResponse{NodeId: a.node.ID(), Accepted: accepted, Open: gapsToProto(a.journalRecord.OpenGaps())}, nil
}
