package service

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
	"github.com/tkcoord/tkcoord/server/internal/rpcerr"
	"github.com/tkcoord/tkcoord/server/monitor"
	"github.com/tkcoord/tkcoord/server/route"
	"github.com/tkcoord/tkcoord/transport"
)

// Observe serves tkcoord.v1.Observe, through which the Monitor service of another node reads this
// node's monitoring data.
type Observe struct {
	tkcoordv1.UnimplementedObserveServer
	node     string
	hub      *monitor.Hub
	denials  denialReader
	refusals refusalLister
	// drain is closed when the node begins to shut down.
	drain <-chan struct{}
}

// Report returns the monitoring data that this node has recorded. A caller that asks for the
// recent traffic, but may not see keys, gets only the counts.
func (o *Observe) Report(ctx context.Context, req *tkcoordv1.ReportRequest) (*tkcoordv1.ReportResponse, error) {
	if q := req.KeyDenials; q != nil {
		return &tkcoordv1.ReportResponse{NodeId: o.node, KeyDenials: wireKeyDenials(o.denials.read(q))}, nil
	}
	if q := req.Traffic; q != nil {
		withKeys := q.Keys && incoming.FromContext(ctx).KeysRefusal == nil
		return &tkcoordv1.ReportResponse{
			NodeId: o.node, Traffic: wireTraffic(o.hub.Recent(q.Policy, withKeys)), KeysWithheld: q.Keys && !withKeys,
			Refusals: o.refusals.listRecent(),
		}, nil
	}
	if err := incoming.FromContext(ctx).KeysRefusal; err != nil {
		return nil, err
	}
	res := wireReport(new(o.hub.Report(o.node)))
	res.Refusals = o.refusals.listRecent()
	return res, nil
}

// Denials streams this node's future denials, and drops those beyond monitor.EventsPerSecond. It
// sends the response header once the subscription is in place.
func (o *Observe) Denials(req *tkcoordv1.DenialsRequest, stream grpc.ServerStreamingServer[tkcoordv1.DenialsResponse]) error {
	ctx := stream.Context()
	if err := incoming.FromContext(ctx).KeysRefusal; err != nil {
		return err
	}
	w := o.hub.Watch(req.Policy) // The calling node has counted the watcher against its guard.Limits.MonitorStreams.
	defer w.Close()
	if err := stream.SendHeader(nil); err != nil {
		return err
	}
	start := time.Now()
	gate := monitor.NewGate(0)
	for {
		select {
		case d := <-w.C:
			if !gate.Allow(time.Since(start).Milliseconds()) {
				continue
			}
			if err := stream.Send(&tkcoordv1.DenialsResponse{Denial: wireDenial(d)}); err != nil {
				return err
			}
		case <-ctx.Done():
			return nil
		case <-o.drain:
			return status.Error(codes.Unavailable, rpcerr.ErrNotServing.Error())
		}
	}
}

// reportTimeout is how long Monitor waits for another node to send its report or to open its stream
// of denials.
const reportTimeout = time.Second

// maxReportBytes bounds a received report. It is enough for monitor.MaxPolicies policies and
// monitor.OtherPolicies, with keys of the maximum length.
const maxReportBytes = 64 << 20

// watchRetryDelay is the pause before a stream of denials that has ended is opened again.
const watchRetryDelay = 500 * time.Millisecond

// An observedNode is another node of the cluster, whose monitoring data this node reads.
type observedNode struct{ name, address string } // address is empty if it is not known.

// A clusterObserver collects reports and denials from the other nodes of the cluster through their
// Observe service.
type clusterObserver struct {
	node *transport.Node
	// list, if not nil, replaces the cluster's membership as the source of nodes.
	list      func() []observedNode
	forwarder *route.Forwarder
	// secrets returns the Monitor secrets. The first one is presented to the other nodes.
	secrets func() []string
	log     *slog.Logger

	mu sync.Mutex // guards missing
	// missing holds the space-separated names of the nodes that did not respond to the latest
	// fetchAll.
	missing string
}

// nodes returns the other members of the cluster, one for each node name.
func (s *clusterObserver) nodes() []observedNode {
	if s.list != nil {
		return s.list()
	}
	var all []observedNode
	for _, m := range s.node.Members() {
		i := slices.IndexFunc(all, func(x observedNode) bool { return x.name == m.ID })
		switch {
		case m.ID == s.node.ID():
		case i < 0:
			all = append(all, observedNode{m.ID, m.GRPCAddress})
		case all[i].address == "": // A node that has lost its disk is listed twice.
			all[i].address = m.GRPCAddress
		}
	}
	return all
}

var errNoAddress = errors.New("its address is not known")

// client returns a client for a node's Observe service, and a context that carries the Monitor
// secret if there is one.
func (s *clusterObserver) client(ctx context.Context, to observedNode) (context.Context, tkcoordv1.ObserveClient, error) {
	if to.address == "" {
		return nil, nil, errNoAddress
	}
	conn, err := s.forwarder.ConnTo(to.address)
	if err != nil {
		return nil, nil, err
	}
	if all := s.secrets(); len(all) > 0 {
		ctx = metadata.AppendToOutgoingContext(ctx, reason.MonitorSecretHeader, all[0])
	}
	return ctx, tkcoordv1.NewObserveClient(conn), nil
}

// reportsFromWire converts the responses to an empty ReportRequest.
func reportsFromWire(responses []*tkcoordv1.ReportResponse) (reports []monitor.Report) {
	for _, res := range responses {
		reports = append(reports, reportFromWire(res.NodeId, res))
	}
	return reports
}

// fetchAll sends req to all other nodes concurrently. Nodes that fail or do not respond in time are returned in missing, with the error.
func (s *clusterObserver) fetchAll(
	ctx context.Context, req *tkcoordv1.ReportRequest,
) (reports []*tkcoordv1.ReportResponse, missing []monitor.MissingNode) {
	limit := reportTimeout
	if d, ok := ctx.Deadline(); ok { // Leave time to tell the caller which nodes are missing.
		limit = min(limit, time.Until(d)*3/4)
	}
	ctx, cancel := context.WithTimeout(ctx, limit)
	defer cancel()
	all := s.nodes()
	got, errs := make([]*tkcoordv1.ReportResponse, len(all)), make([]error, len(all))
	var fetching sync.WaitGroup
	for i, to := range all {
		fetching.Go(func() { got[i], errs[i] = s.fetchReport(ctx, to, req) })
	}
	fetching.Wait()
	for i, to := range all {
		if errs[i] != nil {
			missing = append(missing, monitor.MissingNode{Node: to.name, Error: errs[i].Error()})
			continue
		}
		reports = append(reports, got[i])
	}
	s.logMissing(missing)
	return reports, missing
}

func (s *clusterObserver) fetchReport(
	ctx context.Context, to observedNode, req *tkcoordv1.ReportRequest,
) (*tkcoordv1.ReportResponse, error) {
	ctx, c, err := s.client(ctx, to)
	if err != nil {
		return nil, err
	}
	res, err := c.Report(ctx, req, grpc.MaxCallRecvMsgSize(maxReportBytes))
	if err != nil {
		return nil, errors.New(status.Convert(err).Message())
	}
	if res.NodeId != to.name {
		return nil, fmt.Errorf("node %q answers at its address %s", res.NodeId, to.address)
	}
	return res, nil
}

// logMissing logs the missing nodes if they differ from those of the previous call.
func (s *clusterObserver) logMissing(missing []monitor.MissingNode) {
	var names []string
	for _, m := range missing {
		names = append(names, m.Node)
	}
	now := strings.Join(names, " ")
	s.mu.Lock()
	changed := now != s.missing
	s.missing = now
	s.mu.Unlock()
	if !changed {
		return
	}
	if now == "" {
		s.log.Info("monitor reaches all nodes again")
		return
	}
	for _, m := range missing {
		s.log.Warn("monitor cannot get the report of a node", "peer", m.Node, "err", m.Error)
	}
}

// watch sends the denials of the other nodes to out until ctx ends, and drops denials while out is
// full. It follows changes of membership. It calls listening once, when the stream to each initial
// member has opened or failed, or after reportTimeout.
func (s *clusterObserver) watch(ctx context.Context, policy string, out chan<- monitor.Denial, listening func()) {
	following := make(map[observedNode]context.CancelFunc)
	var running, begun sync.WaitGroup
	defer running.Wait()
	again := time.NewTicker(time.Second)
	defer again.Stop()
	for first := true; ; first = false {
		all := s.nodes()
		for to, stop := range following {
			if !slices.Contains(all, to) {
				stop()
				delete(following, to)
			}
		}
		for _, to := range all {
			if following[to] != nil {
				continue
			}
			fctx, stop := context.WithCancel(ctx)
			following[to] = stop
			var ready func()
			if first {
				begun.Add(1)
				ready = sync.OnceFunc(begun.Done)
			}
			running.Go(func() { s.followDenials(fctx, to, policy, out, ready) })
		}
		if first {
			s.awaitStreams(ctx, &begun)
			listening()
		}
		select {
		case <-ctx.Done():
			for _, stop := range following {
				stop()
			}
			return
		case <-again.C:
		}
	}
}

// awaitStreams waits until begun is done or ctx ends, but no longer than reportTimeout.
func (s *clusterObserver) awaitStreams(ctx context.Context, begun *sync.WaitGroup) {
	done := make(chan struct{})
	go func() {
		begun.Wait() // Wait returns, because each stream calls Done when it opens, fails or is canceled.
		close(done)
	}()
	select {
	case <-done:
	case <-ctx.Done():
	case <-time.After(reportTimeout):
	}
}

// followDenials sends the denials of one node to out until ctx ends, and reopens the stream
// whenever it ends. It calls ready, which may be nil, each time a stream opens or ends.
func (s *clusterObserver) followDenials(ctx context.Context, to observedNode, policy string, out chan<- monitor.Denial, ready func()) {
	if ready == nil {
		ready = func() {}
	}
	lost := false
	for {
		err := s.streamDenials(ctx, to, policy, out, func() { lost = false; ready() })
		ready()
		if ctx.Err() != nil {
			return
		}
		if !lost {
			lost = true
			s.log.Warn("monitor cannot stream the denials of a node", "peer", to.name, "err", err)
		}
		select {
		case <-ctx.Done():
			return
		case <-time.After(watchRetryDelay):
		}
	}
}

// streamDenials opens one stream of a node's denials, and sends them to out until the stream ends.
// It calls begun once the stream is open.
func (s *clusterObserver) streamDenials(
	ctx context.Context, to observedNode, policy string, out chan<- monitor.Denial, begun func(),
) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	ctx, c, err := s.client(ctx, to)
	if err != nil {
		return err
	}
	stream, err := c.Denials(ctx, &tkcoordv1.DenialsRequest{Policy: policy})
	if err != nil {
		return err
	}
	if header, err := stream.Header(); err != nil {
		return err
	} else if header != nil { // A nil header means that the stream was refused, and Recv returns the reason.
		begun()
	}
	for {
		res, err := stream.Recv()
		if err != nil {
			return err
		}
		select {
		case out <- denialFromWire(to.name, res.GetDenial()):
		default: // The Monitor client is too slow, so drop the denial.
		}
	}
}
