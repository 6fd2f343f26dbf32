package service

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"sync/atomic"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/fsm/wire"
	"github.com/tkcoord/tkcoord/internal/security/access"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/policy/policyproto"
	"github.com/tkcoord/tkcoord/server/admission"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
	"github.com/tkcoord/tkcoord/server/internal/rpcerr"
)

// A PolicyFile is a file or directory from which a standalone node takes all its policies. The node accepts only those changes after
// which its policies equal the file's. That one rule refuses the changes that the next start would undo, and lets an operator apply the
// file with consent to forget usage, which the node never gives by itself.
//
// A PolicyFile must not be copied, and belongs to one node.
type PolicyFile struct {
	// Path names the file in messages.
	Path string
	// Read returns the policies that the file has now. The error says what is wrong with the file.
	Read func(ctx context.Context) ([]policy.Policy, error)
	// FormatCommand returns the command line that applies the file and forgets the usage of the named policies.
	FormatCommand func(forgotten []string) string

	// applying is held from a read of the file until the change that depends on that read is committed.
	applying sync.Mutex
	// refusal is why the node's last attempt to apply the file has failed. It is nil if the file has been applied since.
	refusal atomic.Pointer[RefusedFileError]
}

// A RefusedFileError says why a node has not applied its PolicyFile.
type RefusedFileError struct {
	Err error
	// Advice says what an operator can do.
	Advice string
}

func (e *RefusedFileError) Error() string { return e.Err.Error() }

func (e *RefusedFileError) Unwrap() error { return e.Err }

// describeRefusal returns the values of health.Facts.PolicyFileProblem and PolicyFileAdvice. f may be nil.
func (f *PolicyFile) describeRefusal() (problem, advice string) {
	if f == nil {
		return "", ""
	}
	if e := f.refusal.Load(); e != nil {
		return wire.ValidUTF8(strings.ReplaceAll(e.Error(), "\n", "; ")), wire.ValidUTF8(e.Advice)
	}
	return "", ""
}

// ApplyPolicyFile makes the policies equal to those of Config.PolicyFile, in one change, and reports whether they have differed. The
// node must be the leader. occasion says why the file is applied, for the history of the policies.
//
// If the file is invalid, or the change would forget usage, ApplyPolicyFile changes nothing and returns a *RefusedFileError. The node
// reports that error as a condition until the file is applied.
func (s *Services) ApplyPolicyFile(ctx context.Context, occasion string) (isChanged bool, err error) {
	f := s.cfg.PolicyFile
	f.applying.Lock()
	defer f.applying.Unlock()
	isChanged, err = s.Admin.applyFile(ctx, occasion)
	if err == nil {
		f.refusal.Store(nil)
		return isChanged, nil
	}
	refusal := &RefusedFileError{err, "correct the cause, and send the node SIGHUP"}
	if effects, ok := errors.AsType[forgetsUsageError](err); ok {
		refusal.Err = errors.New(effects.describeLoss())
		refusal.Advice = "run " + f.FormatCommand(effects.policyNames()) + " to accept the loss, or undo the edit and send the node SIGHUP"
	}
	f.refusal.Store(refusal)
	return false, refusal
}

func (a *Admin) applyFile(ctx context.Context, occasion string) (isChanged bool, err error) {
	wanted, err := a.policyFile.Read(ctx)
	if err != nil {
		return false, err
	}
	version, current, err := a.readPolicies(ctx)
	if err != nil {
		return false, err
	}
	req := &tkcoordv1.ApplyPoliciesRequest{ExpectVersion: version, Message: "the policy file, " + occasion}
	for _, change := range policy.Preview(current, wanted, true) {
		switch change.Kind {
		case policy.Add, policy.Update:
			req.Put = append(req.Put, policyproto.ToProto(change.New))
		case policy.Delete:
			req.Delete = append(req.Delete, change.Name)
		case policy.Unchanged:
		}
	}
	if len(req.Put)+len(req.Delete) == 0 {
		return false, nil
	}
	_, err = a.applyPolicies(incoming.WithCaller(ctx, &incoming.Caller{Identity: access.Identity{Name: "policy file"}}), req)
	return err == nil, err
}

// readPolicies returns the policies and their version. The read is linearizable.
func (a *Admin) readPolicies(ctx context.Context) (version uint64, all []policy.Policy, _ error) {
	if err := a.node.ReadBarrier(ctx); err != nil {
		return 0, nil, err
	}
	var statuses []fsm.PolicyStatus
	a.node.Replica().Query(func(m *fsm.Machine) { version, statuses = m.Policies() })
	for i := range statuses {
		all = append(all, statuses[i].Policy)
	}
	return version, all, nil
}

// applyRequestedPolicies is applyPolicies for a client's request, which must not bypass the node's PolicyFile.
func (a *Admin) applyRequestedPolicies(ctx context.Context, req *tkcoordv1.ApplyPoliciesRequest) (*tkcoordv1.ApplyPoliciesResponse, error) {
	f := a.policyFile
	if f == nil || changesOnlyRelayed(req) {
		return a.applyPolicies(ctx, req)
	}
	admission.Yield(ctx)
	f.applying.Lock()
	defer f.applying.Unlock()
	if err := a.checkLeadsToFile(ctx, req); err != nil {
		if errors.Is(err, rpcerr.ErrBypassesFile) {
			a.audit.Record(ctx, policyChangeOf(req), err)
		}
		return nil, err
	}
	res, err := a.applyPolicies(ctx, req)
	if err == nil {
		f.refusal.Store(nil)
	}
	return res, err
}

// changesOnlyRelayed reports whether req changes policies, and all of them belong to a relay of Envoy Gateway and therefore to no file.
func changesOnlyRelayed(req *tkcoordv1.ApplyPoliciesRequest) bool {
	names := slices.Clone(req.Delete)
	for _, p := range req.Put {
		names = append(names, p.GetName())
	}
	return len(names) > 0 && !slices.ContainsFunc(names, func(name string) bool { return !policy.Policy{Name: name}.IsRelayed() })
}

// checkLeadsToFile returns an error that wraps rpcerr.ErrBypassesFile unless the policies would equal those of the PolicyFile after req.
func (a *Admin) checkLeadsToFile(ctx context.Context, req *tkcoordv1.ApplyPoliciesRequest) error {
	cmd, err := wire.ApplyPoliciesCommand(req)
	if err != nil {
		return err
	}
	_, current, err := a.readPolicies(ctx)
	if err != nil {
		return err
	}
	f := a.policyFile
	wanted, err := f.Read(ctx)
	if err != nil {
		return cmp.Or(ctx.Err(), fmt.Errorf("%w, %s, which it cannot use: %s", rpcerr.ErrBypassesFile, f.Path, wire.ValidUTF8(err.Error())))
	}
	after := make(map[string]policy.Policy)
	for _, p := range slices.Concat(current, cmd.Put) {
		after[p.Name] = p
	}
	for _, name := range cmd.Delete {
		delete(after, name)
	}
	for _, change := range policy.Preview(slices.Collect(maps.Values(after)), wanted, true) {
		if change.Kind != policy.Unchanged {
			return fmt.Errorf("%w, %s, from which the policy %q would differ: edit the file, and then send the node SIGHUP or run: %s",
				rpcerr.ErrBypassesFile, f.Path, change.Name, f.FormatCommand(nil))
		}
	}
	return nil
}
