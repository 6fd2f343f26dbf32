package service

import (
	"cmp"
	"context"
	"encoding/base64"
	"fmt"
	"sync"
	"time"

	"google.golang.org/grpc/status"

	"github.com/tkcoord/tkcoord/api/reason"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/server/admission"
	"github.com/tkcoord/tkcoord/server/internal/incoming"
	"github.com/tkcoord/tkcoord/server/internal/rpcerr"
)

const (
	// lookupPageSize bounds the policies in one page of LookUpKey, which are all read concurrently.
	lookupPageSize = 200
	// lookupTimeout bounds the time for which LookUpKey waits for a policy.
	lookupTimeout = 3 * time.Second
)

// LookUpKey describes a key under one page of the caller's policies. Each policy is read with GetKey, because in a
// region some are answered by the region and others by the root.
func (k *Keys) LookUpKey(ctx context.Context, req *tkcoordv1.LookUpKeyRequest) (*tkcoordv1.LookUpKeyResponse, error) {
	from, err := base64.RawURLEncoding.DecodeString(req.PageToken)
	if err != nil {
		const want = "the next_page_token of the previous page"
		err = &fsm.FieldError{Field: "page_token", Value: fmt.Sprintf("%.64q", req.PageToken), Want: want}
		return nil, rpcerr.Status(err, "", k.log)
	}
	names, next := k.listPoliciesWithKeys(incoming.CallerOf(ctx), string(from))
	// The gate has weighed only the small request, so the call enters it again with the weight of its reads.
	admission.Yield(ctx)
	gated := k.gate.NewCall(ctx, admission.CallerName(ctx), admission.Normal)
	defer gated.Finish()
	if err := gated.AdmitWeight(admission.CallWeight+len(names)*admission.ItemWeight, 0); err != nil {
		return nil, err
	}
	timeout := lookupTimeout
	if deadline, ok := ctx.Deadline(); ok { // A partial result must still reach the caller in time.
		timeout = min(timeout, time.Until(deadline)*3/4)
	}
	ctx, cancel := context.WithTimeout(gated, timeout)
	defer cancel()
	found, errs := make([]*tkcoordv1.GetKeyResponse, len(names)), make([]error, len(names))
	var reads sync.WaitGroup
	for i, name := range names {
		reads.Go(func() {
			found[i], errs[i] = k.GetKey(ctx, &tkcoordv1.GetKeyRequest{Policy: name, Key: req.Key, Shortened: req.Shortened})
		})
	}
	reads.Wait()

	res := &tkcoordv1.LookUpKeyResponse{NextPageToken: base64.RawURLEncoding.EncodeToString([]byte(next))}
	for i, name := range names {
		switch {
		case errs[i] == nil:
			res.Statuses = append(res.Statuses, withoutHolders(found[i].Status))
		case reason.Of(errs[i]) != reason.UnknownPolicy: // Otherwise the policy has just been deleted.
			err = cmp.Or(err, errs[i])
			res.Unread = append(res.Unread, &tkcoordv1.UnreadPolicy{Policy: name, Error: status.Convert(errs[i]).Message()})
		}
	}
	if len(res.Statuses) == 0 && err != nil {
		return nil, err
	}
	return res, nil
}

// listPoliciesWithKeys returns one page of the policies that count keys and that the caller may use, beginning at the
// name from. next is the first name of the next page, or "".
func (k *Keys) listPoliciesWithKeys(by incoming.Caller, from string) (names []string, next string) {
	k.catalog.Refresh()
	for _, e := range k.catalog.Current().All {
		if isListed := e.CountsKeys() && by.MayUse(e.Name); !isListed || e.Name < from {
			continue
		}
		if len(names) == lookupPageSize {
			return names, e.Name
		}
		names = append(names, e.Name)
	}
	return names, ""
}

// withoutHolders removes the holders from s, because those of a whole page could exceed the size of a message.
func withoutHolders(s *tkcoordv1.KeyStatus) *tkcoordv1.KeyStatus {
	s.Holders, s.OmittedHolders = nil, 0
	return s
}
