package httpapi

import (
	"context"
	"encoding/json"
	"errors"
	"net/http"
	"net/url"
	"reflect"

	"github.com/danielgtaylor/huma/v2"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/server/httpapi/jsonv1"
	"github.com/tkcoord/tkcoord/server/service"
)

// Policies and keys are in the query or the body, never in the path, because clients and proxies
// rewrite paths that contain "/", "." or "..", and a key may be any string.

// A KeyForm says in which form an operation on keys names its key.
type KeyForm struct {
	Shortened bool `json:"shortened,omitempty" doc:"True if key is the shortened form of a long key, as lists show it."`
}

// A KeyEvent orders a change among the other changes of its key.
type KeyEvent struct {
	EventTimeMs int64 `json:"event_time_ms,omitempty" minimum:"1" doc:"The event's time. Durations count from it. Later events prevail."`
}

// A KeyRequest names the key of a change to one record.
type KeyRequest struct {
	jsonv1.Subject
	KeyForm
	KeyEvent
}

// A KeyWindow selects one of a policy's further windows.
type KeyWindow struct {
	Window string `json:"window,omitempty" minLength:"1" doc:"The further window to change instead of the policy's own limit."`
}

// KeyParts selects the parts of a record to remove. An empty list selects nothing.
type KeyParts struct {
	Only removablePaths `json:"only,omitempty" doc:"Unset only these parts."`
	All  bool           `json:"all,omitempty" doc:"Unset the plan and all exceptions. It excludes only and window."`
}

// removablePaths lists the paths of an update mask that each remove one part of a record.
type removablePaths []string

// TransformSchema implements huma.SchemaTransformer.
func (removablePaths) TransformSchema(_ huma.Registry, s *huma.Schema) *huma.Schema {
	for _, part := range fsm.RecordParts() {
		if part.RemovedBy != "" {
			s.Items.Enum = append(s.Items.Enum, part.RemovedBy)
		}
	}
	return s
}

// An UnsetKeyRequest removes parts of the record of one key.
type UnsetKeyRequest struct {
	KeyRequest
	KeyWindow
	KeyParts
}

// A ResetKeyRequest names one key, and the plan of its requests.
type ResetKeyRequest struct {
	PlanSubject
	KeyForm
}

// change returns the change of the key to the given settings.
func (r *KeyRequest) change(to KeySettings) KeyChange {
	return KeyChange{Key: r.Key, KeyForm: r.KeyForm, KeyEvent: r.KeyEvent, KeySettings: to}
}

// KeySettings are the changes to the record of one key.
type KeySettings struct {
	jsonv1.KeyRecord
	KeyWindow
	BlockForMs  int64 `json:"block_for_ms,omitempty" minimum:"1" maximum:"9007199254740991" doc:"Block the key for this long."`
	ExpiresInMs int64 `json:"expires_in_ms,omitempty" minimum:"1" maximum:"9007199254740991" doc:"Lifetime of the exception or the plan."`
	Replace     bool  `json:"replace,omitempty" doc:"Clear the fields of the record that are absent. A block and a period stay."`
}

// A SetKeyRequest changes the record of one key.
type SetKeyRequest struct {
	KeyRequest
	KeySettings
}

// A BlockKeyRequest blocks one key.
type BlockKeyRequest struct {
	KeyRequest
	ForMs int64   `json:"for_ms,omitempty" minimum:"1" maximum:"9007199254740991" null:"refuse" doc:"Without it, the block has no end."`
	Note  *string `json:"note,omitempty" doc:"Why the key is blocked. It becomes the record's block_note."`
}

// A KeyChange is one change of a batch.
type KeyChange struct {
	Policy string `json:"policy,omitempty" doc:"The name of the policy, if it is not that of the batch."`
	Key    string `json:"key" example:"ann" doc:"The key, such as a customer's ID."`
	KeyForm
	KeySettings
	KeyEvent
	KeyParts
	Unset   bool `json:"unset,omitempty" doc:"Remove what all, only or window selects. It excludes the fields of the record."`
	Unblock bool `json:"unblock,omitempty" doc:"Lift the key's pause and block, also one that its policy has imposed."`
}

// A KeyBatch changes the records of many keys.
type KeyBatch struct {
	Policy  string      `json:"policy,omitempty" example:"api" doc:"The policy of the changes that name none."`
	Changes []KeyChange `json:"changes" minItems:"1" maxItems:"1000" doc:"They apply in this order."`
	DryRun  bool        `json:"dry_run,omitempty" doc:"Only check the changes."`
}

// An AmountRequest changes the count of one key by an amount.
type AmountRequest struct {
	PlanSubject
	KeyForm
	Amount int64 `json:"amount" minimum:"1" maximum:"9007199254740991" example:"3" doc:"The number of units."`
}

// A TopUpRequest gives one key more units. The service requires Reference; see describeServiceRules.
type TopUpRequest struct {
	AmountRequest
	Reference string `json:"reference,omitempty" example:"payment-1" doc:"A payment's ID, up to 255 bytes. A repeat has no effect."`
	Window    string `json:"window,omitempty" minLength:"1" doc:"The further window to top up instead of the policy's own limit."`
}

// A RefundRequest gives units back to one key. The service requires ChargedAt; see describeServiceRules.
type RefundRequest struct {
	AmountRequest
	Reference string     `json:"reference,omitempty" minLength:"1" doc:"Up to 255 bytes, such as a job's ID. A repeat has no effect."`
	ChargedAt chargeTime `json:"charged_at_ms,omitempty" doc:"The time in the charge's decision, or now for the current windows."`
}

// A PlanSubject is a key together with the plan that its requests name.
type PlanSubject struct {
	jsonv1.Subject
	Plan string `json:"plan,omitempty" doc:"One of the policy's plans. It sets the key's limit, unless the key's record does."`
}

// A chargeTime is the time of a refunded charge. In JSON it is a Unix time in ms, or the string chargedNow.
type chargeTime struct {
	ms    int64
	isNow bool
}

const chargedNow = "now"

// Schema implements huma.SchemaProvider. The schema accepts any value, because the error of huma for a oneOf does not name the
// alternatives. chargeTime.bind checks the value instead.
func (chargeTime) Schema(huma.Registry) *huma.Schema { return &huma.Schema{} }

// bind implements selfBinder.
func (t *chargeTime) bind(value any) *Violation {
	if number, ok := value.(json.Number); ok {
		return bindNumber(reflect.ValueOf(&t.ms).Elem(), number)
	}
	t.isNow = value == chargedNow
	if !t.isNow {
		return &Violation{Message: `expected a Unix time in milliseconds, or "now"`}
	}
	return nil
}

type getKeyInput struct {
	Policy    string `query:"policy" required:"true" minLength:"1" example:"api" doc:"The name of the policy."`
	Key       string `query:"key" example:"ann" doc:"The key, such as a customer's ID."`
	Plan      string `query:"plan" doc:"The plan, if the application sends one with the key's requests."`
	Shortened bool   `query:"shortened" doc:"True if key is the shortened form of a long key, as lists show it."`
}

func (*getKeyInput) checkQuery(query url.Values) *Violation { return requireKey(query) }

// requireKey requires the query parameter key. The tag "required" would also refuse the empty key.
func requireKey(query url.Values) *Violation {
	if !query.Has("key") {
		return &Violation{"query.key", missingParameter("query")}
	}
	return nil
}

type lookUpKeyInput struct {
	Key       string `query:"key" example:"ann" doc:"The key, such as a customer's ID."`
	Shortened bool   `query:"shortened" doc:"True if key is the shortened form of a long key, as lists show it."`
	PageToken string `query:"page_token" doc:"The next_page_token of the previous page."`
}

func (*lookUpKeyInput) checkQuery(query url.Values) *Violation { return requireKey(query) }

type listKeysInput struct {
	Policy    string `query:"policy" required:"true" minLength:"1" example:"api" doc:"The name of the policy."`
	Prefix    string `query:"prefix" doc:"List only the keys that begin with it."`
	Plan      string `query:"plan" doc:"List only the keys whose records name this plan."`
	NoPlan    bool   `query:"no_plan" doc:"List only the keys whose records name none of the policy's plans."`
	Select    string `query:"select" enum:"records,all,nearest,previous" default:"records" doc:"Which keys to list, and in which order."`
	PageSize  int32  `query:"page_size" minimum:"1" maximum:"10000" default:"1000" doc:"The most keys to return."`
	PageToken string `query:"page_token" doc:"The next_page_token of the previous page."`
}

func (in *listKeysInput) checkQuery(url.Values) *Violation {
	if in.NoPlan && in.Plan != "" {
		return &Violation{"query.no_plan", "expected either plan or no_plan"}
	}
	return nil
}

var keySelections = map[string]tkcoordv1.KeySelection{
	"records":  tkcoordv1.KeySelection_KEY_SELECTION_UNSPECIFIED,
	"all":      tkcoordv1.KeySelection_KEY_SELECTION_ALL,
	"nearest":  tkcoordv1.KeySelection_KEY_SELECTION_NEAREST_LIMIT,
	"previous": tkcoordv1.KeySelection_KEY_SELECTION_PREVIOUS,
}

func addKeys(api *router) {
	const tag, set = "Keys", tkcoordv1.Keys_SetKeys_FullMethodName
	register(api, operation{
		method: http.MethodGet, path: "/v1/key", id: "get-key", tag: tag, rpc: tkcoordv1.Keys_GetKey_FullMethodName,
		summary: "Describe a key: its limit, its usage, and why it is denied",
	}, getKey)
	register(api, operation{
		method: http.MethodGet, path: "/v1/key/policies", id: "look-up-key", tag: tag, rpc: tkcoordv1.Keys_LookUpKey_FullMethodName,
		summary: "Describe a key under all policies that the caller may use",
	}, lookUpKey)
	for _, path := range []string{"/v1/key", "/v1/key/policies"} {
		for _, p := range api.OpenAPI().Paths[path].Get.Parameters {
			p.Required = p.Required || p.Name == "key"
		}
	}
	register(api, operation{
		method: http.MethodGet, path: "/v1/keys", id: "list-keys", tag: tag, rpc: tkcoordv1.Keys_ListKeys_FullMethodName,
		summary: "List the keys with records, all keys, those nearest to their limit, or those used in their last two periods",
	}, listKeys)
	addKeyDenials(api)

	post := func(verb, rpc, summary string) operation {
		return operation{method: http.MethodPost, path: "/v1/keys/" + verb, id: verb + "-key", tag: tag, rpc: rpc, summary: summary}
	}
	register(api, post("set", set, "Set the limit, the plan or other fields of a key's record, and keep its count"),
		func(ctx context.Context, in *change[SetKeyRequest]) (*response[jsonv1.KeysChanged], error) {
			return setKey(ctx, in.body.Policy, in.body.change(in.body.KeySettings))
		})
	unset := post("unset", set, "Remove a key's plan and exceptions, or some parts of its record")
	unset.description = "The body needs all, only or window. The key keeps its block and its count."
	register(api, unset,
		func(ctx context.Context, in *change[UnsetKeyRequest]) (*response[jsonv1.KeysChanged], error) {
			c := in.body.change(KeySettings{KeyWindow: in.body.KeyWindow})
			c.Unset, c.KeyParts = true, in.body.KeyParts
			return setKey(ctx, in.body.Policy, c)
		})
	register(api, post("block", set, "Deny all requests of a key"),
		func(ctx context.Context, in *change[BlockKeyRequest]) (*response[jsonv1.KeysChanged], error) {
			block := KeySettings{KeyRecord: jsonv1.KeyRecord{Blocked: new(true), BlockNote: in.body.Note}, BlockForMs: in.body.ForMs}
			return setKey(ctx, in.body.Policy, in.body.change(block))
		})
	register(api, post("unblock", set, "Lift a key's pause and block, also one that its policy has imposed"),
		func(ctx context.Context, in *change[KeyRequest]) (*response[jsonv1.KeysChanged], error) {
			c := in.body.change(KeySettings{})
			c.Unblock = true
			return setKey(ctx, in.body.Policy, c)
		})
	batch := post("batch", set, "Change the records of up to 1,000 keys under any policies, all of them or none")
	batch.id, batch.largeBody = "set-keys", true
	register(api, batch, func(ctx context.Context, in *change[KeyBatch]) (*response[jsonv1.KeysChanged], error) {
		return setKeys(ctx, &in.body)
	})

	const reset, topUp = tkcoordv1.Keys_ResetKey_FullMethodName, tkcoordv1.Keys_TopUpKey_FullMethodName
	const refund = tkcoordv1.Keys_RefundKey_FullMethodName
	register(api, post("reset", reset, "Give a key its whole limit again"),
		func(ctx context.Context, in *change[ResetKeyRequest]) (*response[jsonv1.KeyAdjusted], error) {
			req := &tkcoordv1.ResetKeyRequest{Policy: in.body.Policy, Key: in.body.Key, Shortened: in.body.Shortened, Plan: in.body.Plan}
			return adjusted(call(ctx, keysOf, (*service.Keys).ResetKey, req))
		})
	register(api, post("topup", topUp, "Give a key more units in its current window"),
		func(ctx context.Context, in *change[TopUpRequest]) (*response[jsonv1.KeyAdjusted], error) {
			req := &tkcoordv1.TopUpKeyRequest{
				Policy: in.body.Policy, Key: in.body.Key, Shortened: in.body.Shortened, Plan: in.body.Plan, Amount: in.body.Amount,
				Reference: in.body.Reference, Window: in.body.Window,
			}
			return adjusted(call(ctx, keysOf, (*service.Keys).TopUpKey, req))
		})
	addPause(api, tag)
	addTopUps(api, tag)
	addRelease(api, tag)
	register(api, post("refund", refund, "Give units back to a key, at most as many as it has used"),
		func(ctx context.Context, in *change[RefundRequest]) (*response[jsonv1.KeyAdjusted], error) {
			req := &tkcoordv1.RefundKeyRequest{
				Policy: in.body.Policy, Key: in.body.Key, Shortened: in.body.Shortened, Plan: in.body.Plan, Amount: in.body.Amount,
				Reference: in.body.Reference, ChargedAtMs: in.body.ChargedAt.ms, Now: in.body.ChargedAt.isNow,
			}
			return adjusted(call(ctx, keysOf, (*service.Keys).RefundKey, req))
		})
}

func getKey(ctx context.Context, in *getKeyInput) (*response[jsonv1.KeyStatus], error) {
	req := &tkcoordv1.GetKeyRequest{Policy: in.Policy, Key: in.Key, Shortened: in.Shortened, Plan: in.Plan}
	res, err := call(ctx, keysOf, (*service.Keys).GetKey, req)
	if err != nil {
		return nil, err
	}
	return &response[jsonv1.KeyStatus]{jsonv1.KeyStatusOf(res.Status)}, nil
}

func lookUpKey(ctx context.Context, in *lookUpKeyInput) (*response[jsonv1.KeyLookup], error) {
	req := &tkcoordv1.LookUpKeyRequest{Key: in.Key, Shortened: in.Shortened, PageToken: in.PageToken}
	res, err := call(ctx, keysOf, (*service.Keys).LookUpKey, req)
	if err != nil {
		return nil, err
	}
	return &response[jsonv1.KeyLookup]{jsonv1.KeyLookupOf(res)}, nil
}

func listKeys(ctx context.Context, in *listKeysInput) (*response[jsonv1.KeyPage], error) {
	req := &tkcoordv1.ListKeysRequest{
		Policy: in.Policy, Prefix: in.Prefix, Selection: keySelections[in.Select], PageSize: in.PageSize, PageToken: in.PageToken,
	}
	if in.NoPlan || in.Plan != "" {
		req.Plan = &in.Plan
	}
	res, err := call(ctx, keysOf, (*service.Keys).ListKeys, req)
	if err != nil {
		return nil, err
	}
	return &response[jsonv1.KeyPage]{jsonv1.KeyPage{
		Keys: convertAll(res.Keys, jsonv1.KeyStatusOf), Incomplete: jsonv1.IncompleteOf(res.Incomplete), NextPageToken: res.NextPageToken,
	}}, nil
}

func setKey(ctx context.Context, policy string, c KeyChange) (*response[jsonv1.KeysChanged], error) {
	return setKeys(ctx, &KeyBatch{Policy: policy, Changes: []KeyChange{c}})
}

func setKeys(ctx context.Context, b *KeyBatch) (*response[jsonv1.KeysChanged], error) {
	for i := range b.Changes {
		err := b.Changes[i].checkUnset()
		switch {
		case err != nil && len(b.Changes) > 1:
			return nil, invalidf("changes[%d]: %v", i, err)
		case err != nil:
			return nil, invalidf("%v", err)
		}
	}
	req := &tkcoordv1.SetKeysRequest{Policy: b.Policy, Changes: convertAll(b.Changes, KeyChange.toProto), ValidateOnly: b.DryRun}
	res, err := call(ctx, keysOf, (*service.Keys).SetKeys, req)
	if err != nil {
		return nil, err
	}
	return &response[jsonv1.KeysChanged]{jsonv1.KeysChangedOf(res)}, nil
}

// checkUnset returns an error unless c either removes nothing, or says exactly what it removes.
func (c *KeyChange) checkUnset() error {
	selectsParts := len(c.Only) > 0 || c.Window != ""
	setsFields, setsDuration := len(c.ToChange().UpdateMask.Paths) > 0, c.BlockForMs != 0 || c.ExpiresInMs != 0
	if !c.Unset {
		switch {
		case c.Replace && !setsFields:
			return errors.New(`replace needs a field of the record: to remove the whole record, use unset with "all": true`)
		case c.All || len(c.Only) > 0:
			return errors.New("the fields all and only need unset")
		}
		return nil
	}
	switch {
	case c.Replace, setsFields, setsDuration:
		return errors.New("unset excludes replace and the fields of the record")
	case c.All && selectsParts:
		return errors.New("the field all excludes only and window")
	case !c.All && !selectsParts:
		return errors.New(`nothing is selected to unset: list parts in only, name a window, or send "all": true for the whole record`)
	}
	return nil
}

func adjusted(res jsonv1.AdjustmentResponse, err error) (*response[jsonv1.KeyAdjusted], error) {
	if err != nil {
		return nil, err
	}
	return &response[jsonv1.KeyAdjusted]{jsonv1.KeyAdjustedOf(res)}, nil
}

func (c KeyChange) toProto() *tkcoordv1.KeyChange {
	out := c.ToChange()
	out.Policy, out.Key, out.Shortened, out.Window = c.Policy, c.Key, c.Shortened, c.Window
	out.BlockForMs, out.ExpiresInMs, out.EventTimeMs = c.BlockForMs, c.ExpiresInMs, c.EventTimeMs
	out.Unset, out.Unblock = c.Unset && len(c.Only) == 0, c.Unblock
	out.UpdateMask.Paths = append(out.UpdateMask.Paths, c.Only...)
	if c.Replace {
		out.UpdateMask.Paths = []string{"*"}
	}
	return out
}
