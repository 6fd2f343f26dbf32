package gateway

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/peer"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/tkcoord/tkcoord/api/envoyv1"
	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/policyproto"
)

const (
	// resyncInterval is the longest wait for the controller. A round begins at least this often,
	// and repairs what others have changed.
	resyncInterval = 30 * time.Second
	// roundInterval is the shortest pause between two rounds.
	roundInterval = 50 * time.Millisecond
	// maxConflicts is the number of consecutive rounds that may lose against other changes of
	// policies before the relay reports a failure.
	maxConflicts = 50
	// maxPolicies bounds the policies of one installation, so that a gateway with many routes
	// leaves room for others.
	maxPolicies = policy.MaxPolicies / 2
	// maxReportedProblems bounds the problems of one snapshot that are logged and sent to the
	// controller.
	maxReportedProblems = 20
	// noVersion differs from the version of every snapshot, so that the controller responds at
	// once. The empty string would not do, because it is the version of a snapshot without rules.
	noVersion = "none"
)

// A syncer makes the cluster's policies follow the controller's snapshots. It works in rounds. A
// round reads the policies, then asks the controller for its present snapshot, and writes the
// differences on the condition that the policies are still at the version that it has read. A
// snapshot is therefore never older than the policies that it replaces, and a replica of the relay
// that has lost the controller writes nothing.
type syncer struct {
	*Relay
	expired chan<- expiredPolicies

	// version and current are the version of the cluster's policies and the relay's part of them,
	// as far as this round knows.
	version uint64
	current map[string]policy.Policy

	// controller is nil until a round has dialed.
	controller *grpc.ClientConn
	// localAddress identifies the connection of the previous snapshot, and sentDomains is true for
	// the Domain policies of that snapshot. A controller that has restarted adds one gateway after
	// another to its snapshots. A domain is therefore known to be removed only if the same
	// connection has sent it before.
	localAddress string
	sentDomains  map[string]bool
	// absentSince says since when each policy has been absent from all snapshots, on this process's
	// monotonic clock. It is cleared by each failure and by a restart, which can only delay a
	// deletion.
	absentSince map[string]time.Time
	// reported describes the problems that were last logged.
	reported string
}

// followController runs rounds until one fails.
func (s *syncer) followController(ctx context.Context) error {
	for conflicts := 0; conflicts < maxConflicts; sleep(ctx, roundInterval) {
		switch err := s.runRound(ctx); {
		case err == nil:
			conflicts = 0
		case reason.Of(err) == reason.PolicyVersion:
			conflicts++
		default:
			s.absentSince = nil
			return err
		}
	}
	return fmt.Errorf("others have changed the cluster's policies during each of %d attempts; tkcoord policy history names them",
		maxConflicts)
}

// runRound applies and acknowledges one snapshot. It then waits until the controller has another
// one, or for resyncInterval.
func (s *syncer) runRound(ctx context.Context) error {
	if err := s.readPolicies(ctx); err != nil {
		return fmt.Errorf("read the policies: %w", err)
	}
	streamCtx, cancel := context.WithCancel(ctx)
	defer cancel()
	timeout := time.AfterFunc(resyncInterval, cancel)
	defer timeout.Stop()
	req := &envoyv1.DiscoveryRequest{
		VersionInfo: noVersion, Node: &envoyv1.DiscoveryNode{Id: s.cfg.NodeID}, TypeUrl: envoyv1.DomainConfigType,
	}
	var snapshot *envoyv1.DiscoveryResponse
	stream, err := s.openStream(streamCtx)
	// The relay does not wait for a snapshot, because a controller without a Gateway sends none.
	if err == nil || len(s.current) > 0 {
		s.hasStarted.Store(true)
	}
	if err == nil {
		snapshot, err = exchange(stream, req)
	}
	if !timeout.Stop() {
		err = fmt.Errorf("no response in %v, which is normal while there is no Gateway", resyncInterval)
	}
	if err != nil {
		s.disconnect()
		return fmt.Errorf("get a snapshot from %s: %w", s.cfg.ControllerAddress, err)
	}
	if p, _ := peer.FromContext(stream.Context()); p.LocalAddr.String() != s.localAddress {
		s.localAddress, s.sentDomains, s.absentSince = p.LocalAddr.String(), nil, nil
	}
	problems, err := s.applySnapshot(ctx, snapshot)
	if err != nil {
		return fmt.Errorf("change the policies: %w", err)
	}
	// NB: A NACK has the new version too, because the controller would otherwise send the same
	// snapshot again at once.
	req.VersionInfo, req.ResponseNonce, req.ErrorDetail = snapshot.VersionInfo, snapshot.Nonce, s.reportProblems(problems)
	s.lastSync.SetToCurrentTime()
	timeout.Reset(resyncInterval)
	if _, err := exchange(stream, req); err != nil && streamCtx.Err() == nil {
		s.disconnect()
		return fmt.Errorf("wait for a snapshot from %s: %w", s.cfg.ControllerAddress, err)
	}
	return nil
}

func (s *syncer) openStream(ctx context.Context) (_ grpc.ClientStream, err error) {
	if s.controller == nil {
		s.controller, err = grpc.NewClient("passthrough:///"+s.cfg.ControllerAddress, s.cfg.ControllerOptions...)
		if err != nil {
			return nil, err
		}
	}
	return s.controller.NewStream(ctx, &grpc.StreamDesc{ClientStreams: true, ServerStreams: true}, envoyv1.StreamResources,
		grpc.MaxCallRecvMsgSize(maxResponseBytes))
}

// disconnect makes the next round dial the controller anew. gRPC would keep a connection to a
// machine that has vanished for many minutes, and the controller does not allow frequent
// keepalives.
func (s *syncer) disconnect() {
	if s.controller != nil {
		_ = s.controller.Close() // It fails only if the connection is already closed.
		s.controller = nil
	}
}

// exchange sends a request and waits for the next snapshot.
func exchange(stream grpc.ClientStream, req *envoyv1.DiscoveryRequest) (*envoyv1.DiscoveryResponse, error) {
	_ = stream.SendMsg(req) // If the stream has failed, RecvMsg returns the cause.
	snapshot := new(envoyv1.DiscoveryResponse)
	return snapshot, stream.RecvMsg(snapshot)
}

// readPolicies sets version and current.
func (s *syncer) readPolicies(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	res, err := s.admin.GetPolicies(ctx, &tkcoordv1.GetPoliciesRequest{})
	if err != nil {
		return err
	}
	s.version, s.current = res.Version, map[string]policy.Policy{}
	for _, p := range res.Policies {
		if name := p.Policy.GetName(); strings.HasPrefix(name, s.prefix) {
			s.current[name], err = wire.PolicyFromProto(p.Policy)
			if err != nil {
				return fmt.Errorf("policy %q: %w", name, err)
			}
		}
	}
	return nil
}

// applySnapshot changes one domain after another, and returns an error for each rule or domain that
// was rejected. After an error, some domains may have been changed.
func (s *syncer) applySnapshot(ctx context.Context, snapshot *envoyv1.DiscoveryResponse) (problems []error, _ error) {
	configs := map[string]*envoyv1.DomainConfig{}
	for _, resource := range snapshot.Resources {
		config := new(envoyv1.DomainConfig)
		if err := proto.Unmarshal(resource.Value, config); err != nil || resource.TypeUrl != envoyv1.DomainConfigType {
			// The resource may stand for any domain, so nothing can be concluded from the absence
			// of one.
			problems = append(problems, fmt.Errorf("a resource of the type %q is not a valid RateLimitConfig", resource.TypeUrl))
			s.sentDomains, s.absentSince = nil, nil
			continue
		}
		if earlier := configs[config.Domain]; earlier != nil { // xDS allows several resources for one domain.
			config.Descriptors = append(earlier.Descriptors, config.Descriptors...)
		}
		configs[config.Domain] = config
	}
	present := map[string]bool{}
	for _, domain := range slices.Sorted(maps.Keys(configs)) {
		rejected, err := s.applyDomain(ctx, configs[domain], present)
		if err != nil {
			return nil, err
		}
		for _, problem := range rejected {
			problems = append(problems, fmt.Errorf("domain %q: %w", domain, problem))
		}
	}
	return problems, s.retireAbsentPolicies(ctx, present)
}

// applyDomain gives one domain its rules, atomically, and adds the names of the policies that it
// uses to present. It returns an error for each rejected rule, or one for the whole domain, which
// then stays as it was.
func (s *syncer) applyDomain(ctx context.Context, config *envoyv1.DomainConfig, present map[string]bool) (problems []error, err error) {
	domain := s.translateDomain(config.Domain)
	wanted, problems := translateConfig(domain, config, s.current, maxPolicies-len(s.current))
	err = s.putPolicies(ctx, wanted)
	if reason.Of(err) == reason.Exhausted { // The cluster is full, but the rules that have a policy can still change.
		wanted, problems = translateConfig(domain, config, s.current, 0)
		err = s.putPolicies(ctx, wanted)
	}
	if code := status.Code(err); code == codes.InvalidArgument || reason.Of(err) == reason.ForgetsUsage {
		wanted, problems, err = nil, []error{err}, nil
	}
	for name := range wanted {
		present[name] = true
	}
	if wanted == nil {
		for name := range s.current {
			present[name] = present[name] || strings.HasPrefix(name, policy.DomainName(domain))
		}
	}
	return problems, err
}

// putPolicies adds or replaces those of the wanted policies that differ from the current ones.
func (s *syncer) putPolicies(ctx context.Context, wanted map[string]policy.Policy) error {
	req := &tkcoordv1.ApplyPoliciesRequest{Message: "the rules of Envoy Gateway"}
	for _, name := range slices.Sorted(maps.Keys(wanted)) {
		if !wanted[name].Equal(s.current[name]) {
			req.Put = append(req.Put, policyproto.ToProto(wanted[name]))
		}
	}
	err := s.changePolicies(ctx, req)
	if err == nil {
		maps.Copy(s.current, wanted)
	}
	return err
}

// changePolicies makes a change unless it is empty. It fails with reason.PolicyVersion if anybody
// else has changed a policy in this round. The relay cannot consent to the loss of usage, so the
// cluster refuses each change that needs that consent.
func (s *syncer) changePolicies(ctx context.Context, req *tkcoordv1.ApplyPoliciesRequest) error {
	if len(req.Put)+len(req.Delete) == 0 {
		return nil
	}
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	req.ExpectVersion = s.version
	res, err := s.admin.ApplyPolicies(ctx, req)
	if err != nil {
		return err
	}
	s.version = res.Version
	s.cfg.Log.Info("policies changed", "version", res.Version, "put", len(req.Put), "deleted", len(req.Delete))
	return nil
}

// reportProblems updates the metric, logs the problems if they have changed, and returns the error
// for a NACK, or nil. The log and the metric matter most, because Envoy Gateway ignores a NACK.
func (s *syncer) reportProblems(problems []error) *envoyv1.DiscoveryError {
	s.rejectedRules.Set(float64(len(problems)))
	if len(problems) == 0 {
		s.reported = ""
		return nil
	}
	text := errors.Join(problems[:min(len(problems), maxReportedProblems)]...).Error()
	if text != s.reported {
		s.cfg.Log.Error("rules of the gateway are rejected; earlier versions of them stay in force", "count", len(problems), "err", text)
	}
	s.reported = text
	return &envoyv1.DiscoveryError{Code: int32(codes.InvalidArgument), Message: text}
}
