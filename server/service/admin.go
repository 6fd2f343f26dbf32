package service

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/internal/capacity"
	"github.com/tkcoord/tkcoord/internal/health"
	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/server/catalog"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
	"github.com/tkcoord/tkcoord/server/internal/rpcerr"
	"github.com/tkcoord/tkcoord/server/journal"
	"github.com/tkcoord/tkcoord/server/monitor"
	"github.com/tkcoord/tkcoord/server/route"
	"github.com/tkcoord/tkcoord/transport"
)

// Admin serves tkcoord.v1.Admin.
type Admin struct {
	tkcoordv1.UnimplementedAdminServer
	// waiters bounds the calls of GetAudit that wait for a record.
	waiters *capacity.Pool
	node    *transport.Node
	// parent is nil if the node was started without --parent.
	parent route.Parent
	router *route.Router
	// saving is a semaphore that lets SaveSnapshot stream one snapshot at a time.
	saving  chan struct{}
	scans   *scanner
	audit   *Auditor
	catalog *catalog.Catalog
	// hub has this node's traffic, and peers reads that of the other nodes.
	hub      *monitor.Hub
	peers    *clusterObserver
	refusals refusalLister
	// policyFile is nil unless the node takes its policies from a file.
	policyFile *PolicyFile
	// journalRecord is Config.JournalRecord.
	journalRecord *journal.Record
	// isAuthDisabled is true if every caller may make every call.
	isAuthDisabled bool
	// deriveHealth is Services.Health.
	deriveHealth func() health.Report
	// checkSafeToStop is Services.CheckSafeToStop.
	checkSafeToStop func(ctx context.Context, name string) error
	// monitor is nil if the Monitor service is disabled.
	monitor *Monitor
	// drain is closed when the node begins to shut down.
	drain <-chan struct{}
	log   *slog.Logger
}

// serveAtLeader is route.AtLeader for the methods of Admin.
func serveAtLeader[Q, R any](
	ctx context.Context,
	a *Admin,
	req Q,
	remote func(tkcoordv1.AdminClient, context.Context, Q, ...grpc.CallOption) (R, error),
	local func() (R, error),
) (R, error) {
	return route.AtLeader(ctx, a.router, req, tkcoordv1.NewAdminClient, remote, local)
}

// scanAtLeader is like serveAtLeader for a request that read answers from a view of the leader's state.
func scanAtLeader[Q, R any](
	ctx context.Context,
	a *Admin,
	lane *scanLane,
	req Q,
	remote func(tkcoordv1.AdminClient, context.Context, Q, ...grpc.CallOption) (R, error),
	read func(*fsm.View, Q) (R, error),
) (res R, _ error) {
	release, err := a.scans.admit(ctx, lane)
	if err != nil {
		return res, err
	}
	defer release()
	return serveAtLeader(ctx, a, req, remote, func() (R, error) {
		return scanLinearizably(ctx, a.scans, lane, func(v *fsm.View) (R, error) { return read(v, req) })
	})
}

// Status returns the state of this node and its view of the cluster.
func (a *Admin) Status(context.Context, *tkcoordv1.StatusRequest) (*tkcoordv1.StatusResponse, error) {
	s, report := a.node.Status(), a.deriveHealth()
	res := &tkcoordv1.StatusResponse{
		NodeId: s.ID, Cluster: s.Cluster, Site: s.Site, Version: s.Version,
		Leader: route.LeaderOf(a.node), Term: s.Term, RaftState: s.RaftState,
		LastIndex: s.LastIndex, CommitIndex: s.CommitIndex, AppliedIndex: s.AppliedIndex,
		ClockMs: int64(s.Clock), WallMs: int64(s.Wall), MedianLagMs: int64(s.MedianLag),
		Elections: s.Elections, ClusterVersion: uint32(a.node.Replica().ClusterVersion()), LastTerm: s.LastTerm,
		Ready: report.IsReady(), Deciding: report.IsDeciding(), Conditions: report, MemoryBytes: a.node.MemoryBytes(),
		Standalone: a.node.IsStandalone(), SiteSurvival: a.node.SiteSurvival(),
	}
	res.Stale = res.Leader == nil
	res.Holds, res.HeldPolicies = longestHolds(a.node)
	a.node.Replica().Query(func(m *fsm.Machine) {
		res.ClusterId, res.Generation, res.PolicyVersion = cmp.Or(m.ClusterID(), s.ClusterID), m.Generation(), m.PolicyVersion()
		budgets, edges := m.Sizes()
		res.Budgets, res.Edges, res.State = int64(budgets), int64(edges), wire.StateUsageToProto(m.StateUsage())
		for _, al := range m.Alarms() {
			res.Alarms = append(res.Alarms, wire.AlarmToProto(al))
		}
	})
	if a.parent != nil {
		var p tkcoordv1.ParentStatus
		a.parent.Describe(&p)
		res.ParentAddresses = p.Addresses
	}
	for _, m := range a.node.Members() {
		res.Members = append(res.Members, &tkcoordv1.Member{
			NodeId: m.ID, Site: m.Site, RaftAddress: m.RaftAddress, GrpcAddress: m.GRPCAddress, HttpAddress: m.HTTPAddress,
			Version: m.Version, Voter: m.Voter, Leader: m.Leader, Gossip: m.Gossip, Lag: m.Lag,
			WallOffsetMs: m.WallOffset, Healthy: m.Healthy, LogVersion: m.LogVersion, ServerId: m.ServerID, Replaced: m.Replaced,
			SlowDisk: m.SlowDisk, NeverVotes: m.NeverVotes,
		})
	}
	return res, nil
}

// leaderStatusTimeout bounds LeaderStatus, so that a leader that hangs delays no page of the console for long.
const leaderStatusTimeout = time.Second

// LeaderStatus returns the leader's Status. The leader is the first node to notice that a member has failed.
func (a *Admin) LeaderStatus(ctx context.Context, req *tkcoordv1.StatusRequest) (*tkcoordv1.StatusResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, leaderStatusTimeout)
	defer cancel()
	return serveAtLeader(ctx, a, req, tkcoordv1.AdminClient.Status, func() (*tkcoordv1.StatusResponse, error) {
		if !a.node.IsLeading() {
			return nil, transport.ErrNotLeader
		}
		return a.Status(ctx, req)
	})
}

// Bootstrap bootstraps a new cluster, with this node as the initiator.
func (a *Admin) Bootstrap(ctx context.Context, req *tkcoordv1.BootstrapRequest) (*tkcoordv1.BootstrapResponse, error) {
	settings, err := wire.SettingsFromProto(req.Settings)
	if err != nil {
		return nil, rpcerr.Status(err, "", a.log)
	}
	f := transport.BootstrapConfig{Nodes: req.Nodes, Local: req.LocalPolicies, Settings: settings}
	f.Policies, err = wire.PoliciesFromProto("policies", req.Policies)
	if err != nil {
		return nil, rpcerr.Status(err, "", a.log)
	}
	f.By = a.audit.newNote(ctx, Change{Action: changeBootstrap, After: strings.Join(req.Nodes, ", ")})
	done, err := a.node.Bootstrap(ctx, f)
	if err != nil {
		return nil, rpcerr.Status(err, "", a.log)
	}
	_, maxSize := a.node.Replica().StateBytes()
	return &tkcoordv1.BootstrapResponse{
		ClusterId: done.ClusterID, NodeIds: done.Nodes, AlreadyBootstrapped: done.AlreadyExisted, MaxStateBytes: maxSize,
	}, nil
}

// GetPolicies returns the policies that the caller may use, with their counters. The read is
// linearizable unless the request asks for a stale read.
func (a *Admin) GetPolicies(ctx context.Context, req *tkcoordv1.GetPoliciesRequest) (*tkcoordv1.GetPoliciesResponse, error) {
	var res *tkcoordv1.GetPoliciesResponse
	var err error
	if req.Stale {
		res, err = a.stalePolicies(req)
	} else {
		local := func() (*tkcoordv1.GetPoliciesResponse, error) { return a.getPolicies(ctx, req) }
		res, err = serveAtLeader(ctx, a, req, tkcoordv1.AdminClient.GetPolicies, local)
	}
	if err != nil {
		return nil, rpcerr.Status(err, "", a.log)
	}
	caller := incoming.CallerOf(ctx)
	res.Policies = slices.DeleteFunc(res.Policies, func(p *tkcoordv1.PolicyStatus) bool { return !caller.MayUse(p.Policy.GetName()) })
	res.Holds = slices.DeleteFunc(res.Holds, func(h *tkcoordv1.RecoveryHold) bool { return !caller.MayUse(h.Policy) })
	// NB: this node and the leader both set InRegion, because either may be the one with --parent. See applyPolicies.
	res.InRegion = res.InRegion || a.node.UsesParent()
	a.node.Replica().Query(func(m *fsm.Machine) { res.InRegion = res.InRegion || m.Parent().Owner != "" })
	return res, nil
}

func (a *Admin) getPolicies(ctx context.Context, req *tkcoordv1.GetPoliciesRequest) (*tkcoordv1.GetPoliciesResponse, error) {
	if err := a.node.ReadBarrier(ctx); err != nil {
		return nil, err
	}
	var respond func() (*tkcoordv1.GetPoliciesResponse, error)
	a.node.Replica().Query(func(m *fsm.Machine) { respond = policiesIn(m, req) })
	res, err := respond()
	a.addHoldsToPolicies(res, req)
	return res, err
}

// stalePolicies reads the policies from this node's replica without contacting the leader.
func (a *Admin) stalePolicies(req *tkcoordv1.GetPoliciesRequest) (res *tkcoordv1.GetPoliciesResponse, err error) {
	serr := a.node.QueryStale(func(m *fsm.Machine) {
		res, err = policiesIn(m, req)()
		if err == nil {
			res.Stale = &tkcoordv1.Staleness{NodeId: a.node.ID(), Index: m.Index(), ClockMs: int64(m.Now())}
		}
	})
	a.addHoldsToPolicies(res, req)
	return res, errors.Join(serr, err)
}

// ApplyPolicies adds, replaces and deletes policies atomically.
func (a *Admin) ApplyPolicies(ctx context.Context, req *tkcoordv1.ApplyPoliciesRequest) (*tkcoordv1.ApplyPoliciesResponse, error) {
	// With consent, a gateway could drop the blocks and limits that operators have given to its keys.
	if len(req.ForgetUsage) > 0 && incoming.CallerOf(ctx).Role == access.Gateway {
		return nil, rpcerr.Forbidden("forget_usage needs the role operator")
	}
	return serveAtLeader(ctx, a, req, tkcoordv1.AdminClient.ApplyPolicies, func() (*tkcoordv1.ApplyPoliciesResponse, error) {
		res, err := a.applyRequestedPolicies(ctx, req)
		// Audit a request that failed validation, unless the state machine has already done so.
		_, logged := errors.AsType[auditedError](err)
		if wrong, ok := errors.AsType[*fsm.FieldError](err); ok && !logged {
			a.audit.Record(ctx, policyChangeOf(req), wrong)
		}
		return res, err
	})
}

// policyChangeOf describes a request for its audit record.
func policyChangeOf(req *tkcoordv1.ApplyPoliciesRequest) Change {
	if req.RollbackTo != nil {
		return Change{Action: changeRollback, Target: fmt.Sprint("to version ", *req.RollbackTo), Message: req.Message}
	}
	return Change{Action: changePolicies, Message: req.Message}
}

func (a *Admin) applyPolicies(ctx context.Context, req *tkcoordv1.ApplyPoliciesRequest) (*tkcoordv1.ApplyPoliciesResponse, error) {
	cmd, err := wire.ApplyPoliciesCommand(req)
	if err != nil {
		return nil, err
	}
	cmd.IsConfined = isConfined(ctx)
	// The state machine knows that the cluster is a region only after the parent has accepted it. Until
	// then, the node that receives the request and the leader each check it against their own --parent flag.
	usesParent := a.node.UsesParent()
	a.node.Replica().Query(func(m *fsm.Machine) {
		if m.Parent().Owner == "" {
			err = m.CheckScope(cmd, usesParent)
		}
	})
	if err != nil {
		a.audit.Record(ctx, policyChangeOf(req), err)
		return nil, err
	}
	if err := a.checkConsent(ctx, cmd, req.ForgetUsage, policyChangeOf(req)); err != nil {
		return nil, err
	}
	applied, err := a.node.Propose(ctx, &fsm.Audited{Command: cmd, Note: a.audit.newNote(ctx, policyChangeOf(req))})
	if err == nil && applied.Err != nil {
		return nil, auditedError{applied.Err}
	}
	if errors.Is(err, transport.ErrTooLarge) {
		err = fmt.Errorf("put: %w", err)
	}
	if err != nil {
		return nil, err
	}
	a.log.Info("policies changed", "version", applied.Version, "put", len(cmd.Put), "deleted", len(cmd.Delete))
	return &tkcoordv1.ApplyPoliciesResponse{Version: applied.Version}, nil
}

// TransferLeadership transfers leadership to another voter.
func (a *Admin) TransferLeadership(
	ctx context.Context, req *tkcoordv1.TransferLeadershipRequest,
) (*tkcoordv1.TransferLeadershipResponse, error) {
	return serveAtLeader(ctx, a, req, tkcoordv1.AdminClient.TransferLeadership, func() (*tkcoordv1.TransferLeadershipResponse, error) {
		err := a.audit.RunAsLeader(ctx, Change{Action: transport.AuditTransfer, Target: req.NodeId, Before: a.node.ID()}, func() error {
			return a.node.Transfer(ctx, req.NodeId)
		})
		if err != nil {
			return nil, err
		}
		return &tkcoordv1.TransferLeadershipResponse{Leader: route.LeaderOf(a.node)}, nil
	})
}

// RemoveMember permanently removes a node from the cluster.
func (a *Admin) RemoveMember(ctx context.Context, req *tkcoordv1.RemoveMemberRequest) (*tkcoordv1.RemoveMemberResponse, error) {
	return serveAtLeader(ctx, a, req, tkcoordv1.AdminClient.RemoveMember, func() (*tkcoordv1.RemoveMemberResponse, error) {
		// NB: Later leaders read the ID of the removed Raft server from the Before field of this
		// audit record.
		change := Change{Action: transport.AuditRemove, Target: req.NodeId, Before: a.node.ServerID(req.NodeId)}
		return &tkcoordv1.RemoveMemberResponse{}, a.audit.RunAsLeader(ctx, change, func() error {
			return a.node.Remove(ctx, req.NodeId)
		})
	})
}

// CheckSafeToStop reports whether, in this node's view, the given node can safely be stopped now.
func (a *Admin) CheckSafeToStop(ctx context.Context, req *tkcoordv1.CheckSafeToStopRequest) (*tkcoordv1.CheckSafeToStopResponse, error) {
	reason, err := transport.UnsafeReason(a.checkSafeToStop(ctx, req.NodeId))
	if err != nil {
		return nil, a.router.Status(err)
	}
	return &tkcoordv1.CheckSafeToStopResponse{Safe: reason == "", Reason: reason}, nil
}

// Digest compares the state digests of all replicas at the same log index.
func (a *Admin) Digest(ctx context.Context, req *tkcoordv1.DigestRequest) (*tkcoordv1.DigestResponse, error) {
	release, err := a.scans.admit(ctx, a.scans.reads)
	if err != nil {
		return nil, err
	}
	defer release()
	return serveAtLeader(ctx, a, req, tkcoordv1.AdminClient.Digest, func() (*tkcoordv1.DigestResponse, error) {
		report, err := a.compareDigests(ctx)
		if err != nil {
			return nil, err
		}
		res := &tkcoordv1.DigestResponse{Index: report.Index, Equal: report.Equal}
		for _, n := range report.Nodes {
			d := &tkcoordv1.NodeDigest{NodeId: n.ID, Digest: n.Digest}
			if n.Err != nil {
				d.Error = n.Err.Error()
			}
			res.Nodes = append(res.Nodes, d)
		}
		return res, nil
	})
}

// compareDigests calls transport.Node.CompareDigests as a scan. Every replica goes on hashing its state if the caller
// leaves, so the scan stays open until they have finished. A caller could otherwise start any number of them.
func (a *Admin) compareDigests(ctx context.Context) (report transport.DigestReport, err error) {
	err = a.scans.reads.withOpenScan(ctx, func() (err error) {
		a.scans.changes.awaitIdle(ctx) // The replicas cannot pause their hashing for a change.
		ctx, cancel := context.WithCancel(context.WithoutCancel(ctx))
		defer cancel()
		go func() {
			select {
			case <-a.drain:
				cancel()
			case <-ctx.Done():
			}
		}()
		report, err = a.node.CompareDigests(ctx)
		return err
	})
	return report, err
}
