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
	"time"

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
	// Read returns the content that the file has now, or an error if the file cannot be read. It must return when ctx ends.
	Read func(ctx context.Context) (PolicyFileContent, error)
	// FormatCommand returns the command line that applies the file and forgets the usage of the named policies.
	FormatCommand func(forgotten []string) string

	// applying is held from a read of the file until the change that depends on that read is committed.
	applying sync.Mutex
	// attempted is the revision that the node has last applied or refused. applying guards it.
	attempted Revision
	// refusal is why the node's last attempt to apply the file has failed. It is nil if the file has been applied since.
	refusal atomic.Pointer[RefusedFileError]
}

// A Revision identifies one state of a PolicyFile. It is a digest of the content, or the text of the error that a read yields.
type Revision string

// AnyRevision stands for whichever revision a file has.
const AnyRevision Revision = ""

// PolicyFileContent is the result of one read of a PolicyFile.
type PolicyFileContent struct {
	Revision Revision
	// Parse returns the policies. The error says what is wrong with the file.
	Parse func() ([]policy.Policy, error)
}

// read returns the content of the file. If the file cannot be read, the content's Parse returns the reason.
func (f *PolicyFile) read(ctx context.Context) PolicyFileContent {
	content, err := f.Read(ctx)
	if err != nil {
		return PolicyFileContent{Revision("error: " + err.Error()), func() ([]policy.Policy, error) { return nil, err }}
	}
	return content
}

// policyReadTimeout bounds a read of the policy file, which may be on a mount that hangs.
const policyReadTimeout = 10 * time.Second

// readInTime is like read, but gives up after policyReadTimeout.
func (f *PolicyFile) readInTime(ctx context.Context) PolicyFileContent {
	ctx, cancel := context.WithTimeout(ctx, policyReadTimeout)
	defer cancel()
	return f.read(ctx)
}

// Check returns what is wrong with the file now, or nil.
func (f *PolicyFile) Check(ctx context.Context) error {
	_, err := f.readInTime(ctx).Parse()
	return err
}

// A revision has settled if this many successive reads, pollInterval apart, have returned it. A program that writes the file, or the
// files of a directory one after another, may pause for less than the time from the first of those reads to the last.
const (
	readsToSettle = 3
	pollInterval  = time.Second
)

// AwaitEdit returns the file's revision once it has settled, and differs from the one that the node has last applied or refused.
// It fails only if ctx ends.
//
// It compares contents, because notifications and modification times miss edits on network file systems and behind symbolic links.
func (f *PolicyFile) AwaitEdit(ctx context.Context) (Revision, error) {
	var latest Revision
	for reads := 0; ; {
		select {
		case <-ctx.Done():
			return AnyRevision, ctx.Err()
		case <-time.After(pollInterval):
		}
		// This read has no timeout, so that a mount that hangs blocks only one thread.
		if revision := f.read(ctx).Revision; revision != latest {
			latest, reads = revision, 0
		}
		reads++
		if reads >= readsToSettle && !f.wasAttempted(latest) {
			return latest, nil
		}
	}
}

func (f *PolicyFile) wasAttempted(revision Revision) bool {
	f.applying.Lock()
	defer f.applying.Unlock()
	return f.attempted == revision
}

// ErrEditSuperseded means that a revision was not applied, because the file has changed again or the node has already
// attempted that revision.
var ErrEditSuperseded = errors.New("the edit of the policy file is superseded")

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
// node must be the leader. occasion says why the file is applied, for the history of the policies. edit is a result of AwaitEdit, or
// AnyRevision. If the file no longer has that edit, or the node has already attempted it, the error is ErrEditSuperseded.
//
// If the file is invalid, or the change would forget usage, ApplyPolicyFile changes nothing and returns a *RefusedFileError. The node
// reports that error as a condition until the file is applied.
func (s *Services) ApplyPolicyFile(ctx context.Context, occasion string, edit Revision) (isChanged bool, err error) {
	f := s.cfg.PolicyFile
	f.applying.Lock()
	defer f.applying.Unlock()
	content := f.readInTime(ctx)
	if edit != AnyRevision && (edit != content.Revision || edit == f.attempted) {
		return false, ErrEditSuperseded
	}
	f.attempted = content.Revision
	advice := "correct the file, which the node then applies by itself"
	wanted, err := content.Parse()
	if err == nil {
		advice = "correct the cause, and then edit the file or send the node SIGHUP"
		isChanged, err = s.Admin.applyFile(ctx, wanted, occasion)
	}
	if err == nil {
		f.refusal.Store(nil)
		return isChanged, nil
	}
	refusal := &RefusedFileError{err, advice}
	if effects, ok := errors.AsType[forgetsUsageError](err); ok {
		refusal.Err = errors.New(effects.describeLoss())
		refusal.Advice = "run " + f.FormatCommand(effects.policyNames()) + " to accept the loss, or undo the edit"
	}
	f.refusal.Store(refusal)
	return false, refusal
}

func (a *Admin) applyFile(ctx context.Context, wanted []policy.Policy, occasion string) (isChanged bool, err error) {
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
	content := f.readInTime(ctx)
	if err := a.checkLeadsToFile(ctx, req, content); err != nil {
		if errors.Is(err, rpcerr.ErrBypassesFile) {
			a.audit.Record(ctx, policyChangeOf(req), err)
		}
		return nil, err
	}
	res, err := a.applyPolicies(ctx, req)
	if err == nil {
		f.attempted = content.Revision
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

// checkLeadsToFile returns an error that wraps rpcerr.ErrBypassesFile unless the policies would equal those of content after req.
func (a *Admin) checkLeadsToFile(ctx context.Context, req *tkcoordv1.ApplyPoliciesRequest, content PolicyFileContent) error {
	cmd, err := wire.ApplyPoliciesCommand(req)
	if err != nil {
		return err
	}
	_, current, err := a.readPolicies(ctx)
	if err != nil {
		return err
	}
	f := a.policyFile
	wanted, err := content.Parse()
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
			return fmt.Errorf("%w, %s, from which the policy %q would differ: edit the file, which the node then applies by itself",
				rpcerr.ErrBypassesFile, f.Path, change.Name)
		}
	}
	return nil
}
