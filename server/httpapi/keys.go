package httpapi

import (
	"context"
	"net/http"
	"strings"

	"github.com/danielgtaylor/huma/v2"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/strategy"
	"google.golang.org/protobuf/types/known/fieldmaskpb"
)

// Policies and keys are in the query or the body, never in the path, because clients and proxies
// rewrite paths that contain "/", "." or "..", and a key may be any string.

// A KeyRecord has the settings of one key. In a change, a field that is absent keeps its value.
type KeyRecord struct {
	Plan           *string  `json:"plan,omitempty" doc:"One of the policy's plans. It replaces unlimited, limit, burst and weight."`
	Unlimited      *bool    `json:"unlimited,omitempty" doc:"True if the key is counted, but never denied for its usage."`
	Limit          *int64   `json:"limit,omitempty" minimum:"1" maximum:"9007199254740991" example:"15" doc:"Replaces the policy's limit."`
	Burst          *int64   `json:"burst,omitempty" minimum:"1" maximum:"9007199254740991" doc:"Only for a strategy with a burst."`
	Weight         *float64 `json:"weight,omitempty" minimum:"0.001" maximum:"100000" doc:"Only for a fairEscrow policy."`
	Blocked        *bool    `json:"blocked,omitempty" doc:"True if all requests are denied with the reason BLOCKED."`
	BlockedUntilMs *int64   `json:"blocked_until_ms,omitempty" minimum:"0" maximum:"9007199254740991" doc:"When the block ends."`
	ExpiresAtMs    *int64   `json:"expires_at_ms,omitempty" minimum:"0" maximum:"9007199254740991" doc:"When the plan or limit ends."`
	Note           *string  `json:"note,omitempty" doc:"Free text, such as the number of a support ticket."`
	BillingDay     *int32   `json:"billing_day,omitempty" minimum:"1" maximum:"31" doc:"The day on which a monthly quota resets."`
}

// KeySettings are the changes to the record of one key.
type KeySettings struct {
	KeyRecord
	BlockForMs  int64 `json:"block_for_ms,omitempty" minimum:"1" maximum:"9007199254740991" doc:"Block the key for this long from now."`
	ExpiresInMs int64 `json:"expires_in_ms,omitempty" minimum:"1" maximum:"9007199254740991" doc:"End the plan or limit after this long."`
	Replace     bool  `json:"replace,omitempty" doc:"Clear the fields of the record that are absent, instead of keeping them."`
}

// A SetKeyRequest changes the record of one key.
type SetKeyRequest struct {
	Subject
	KeySettings
}

// A BlockKeyRequest blocks one key.
type BlockKeyRequest struct {
	Subject
	ForMs int64   `json:"for_ms,omitempty" minimum:"1" maximum:"9007199254740991" doc:"Without it, the block lasts until it is lifted."`
	Note  *string `json:"note,omitempty" doc:"Replaces the note of the key's record."`
}

// A KeyChange is one change of a batch.
type KeyChange struct {
	Key string `json:"key" example:"ann" doc:"The key, such as a customer's ID."`
	KeySettings
	Unset bool `json:"unset,omitempty" doc:"Remove the record. It excludes all other fields but key."`
}

// A KeyBatch changes the records of many keys.
type KeyBatch struct {
	Policy  string      `json:"policy" minLength:"1" example:"api" doc:"The name of the policy."`
	Changes []KeyChange `json:"changes" minItems:"1" maxItems:"1000" doc:"They apply in this order."`
	DryRun  bool        `json:"dry_run,omitempty" doc:"Only check the changes."`
}

// An AmountRequest changes the count of one key by an amount.
type AmountRequest struct {
	PlannedSubject
	Amount int64 `json:"amount" minimum:"1" maximum:"9007199254740991" example:"3" doc:"The number of units."`
}

// A KeyStatus describes one key at one moment.
type KeyStatus struct {
	Subject
	Record         *KeyRecord  `json:"record,omitempty" doc:"Absent if the key has no record."`
	Limit          int64       `json:"limit" doc:"The limit in force, without top-ups. It is 0 if unlimited is true."`
	Unlimited      bool        `json:"unlimited" doc:"True if the key is never denied for its usage."`
	Burst          int64       `json:"burst,omitempty" doc:"The burst in force, if the strategy has one."`
	Weight         float64     `json:"weight,omitempty" doc:"The weight in force, under a fairEscrow policy."`
	Source         string      `json:"source" doc:"Where the limit comes from: policy, pattern, request or record."`
	Plan           string      `json:"plan,omitempty" doc:"The plan that sets the limit."`
	Pattern        string      `json:"pattern,omitempty" doc:"The pattern that sets the limit."`
	Used           int64       `json:"used" doc:"The units that count against the limit, as far as their holders have reported them."`
	Leased         int64       `json:"leased" doc:"The units that edges and regions have leased and not reported as used."`
	Reserved       int64       `json:"reserved,omitempty" doc:"The units that open reservations hold. They are neither used nor remaining."`
	Waiting        int64       `json:"waiting,omitempty" doc:"The requests that wait under a concurrency limit."`
	InFlight       bool        `json:"in_flight,omitempty" doc:"True under a concurrency limit: used counts requests in flight."`
	ToppedUp       int64       `json:"topped_up" doc:"The units that top-ups have added to the current window."`
	Forgiven       int64       `json:"forgiven" doc:"The units that resets and refunds have given back in the current window."`
	Remaining      int64       `json:"remaining" doc:"The units that are left, including leased ones. It is 0 if blocked or unlimited."`
	ResetAtMs      int64       `json:"reset_at_ms" doc:"When the key has its whole limit again, or 0 if that does not depend on time."`
	Allowed        bool        `json:"allowed" doc:"Whether a request with a cost of 1 would be allowed now."`
	Reason         string      `json:"reason" doc:"NONE, or why the request would be denied."`
	RetryAfterMs   int64       `json:"retry_after_ms" doc:"How long a denied request must wait. It is 0 if waiting does not help."`
	Explanation    string      `json:"explanation,omitempty" doc:"The same answer in English sentences. Its wording may change."`
	Holders        []KeyHolder `json:"holders,omitempty" doc:"At most 100 of the edges and regions that have leased units."`
	OmittedHolders int64       `json:"omitted_holders,omitempty" doc:"The number of holders that are not listed."`
	Withheld       int64       `json:"withheld,omitempty" doc:"The guaranteed minimums of regions. remaining excludes them."`
	BlockedUntilMs int64       `json:"blocked_until_ms,omitempty" doc:"When the key's block ends, if it has an end."`
	Windows        []KeyStatus `json:"windows,omitempty" doc:"The key in each further window of the policy, named POLICY@WINDOW."`
	NowMs          int64       `json:"now_ms" doc:"The time of the description."`
}

// A KeyHolder is an edge or a region that has leased units of a key.
type KeyHolder struct {
	Name   string `json:"name" doc:"The ID of the edge or the name of the region. It is empty if the session has ended."`
	Region bool   `json:"region" doc:"True if the holder is a region."`
	Used   int64  `json:"used" doc:"The units that the holder has reported as used."`
	Leased int64  `json:"leased" doc:"The units that the holder may still hold."`
}

// A KeyPage is one page of a listing.
type KeyPage struct {
	Keys          []KeyStatus `json:"keys" doc:"The keys of this page."`
	NextPageToken string      `json:"next_page_token,omitempty" doc:"Absent on the last page."`
}

// KeysChanged is the answer to a change of records.
type KeysChanged struct {
	Changed int64      `json:"changed" doc:"The number of records that are different than before."`
	Status  *KeyStatus `json:"status,omitempty" doc:"The key just after the change, if the request changes only one key."`
}

// KeyAdjusted is the answer to a change of a count.
type KeyAdjusted struct {
	Amount int64      `json:"amount" doc:"The units that were added or given back."`
	Status *KeyStatus `json:"status,omitempty" doc:"The key just after the change."`
}

type getKeyInput struct {
	Policy string `query:"policy" required:"true" minLength:"1" example:"api" doc:"The name of the policy."`
	Key    string `query:"key" example:"ann" doc:"The key, such as a customer's ID."`
	Plan   string `query:"plan" doc:"The plan, if the application sends one with the key's requests."`
}

// Resolve implements huma.Resolver. huma's own check for a required parameter would refuse the empty key.
func (*getKeyInput) Resolve(ctx huma.Context) []error {
	if u := ctx.URL(); !u.Query().Has("key") {
		return []error{&huma.ErrorDetail{Location: "query.key", Message: "required query parameter is missing"}}
	}
	return nil
}

type listKeysInput struct {
	Policy    string `query:"policy" required:"true" minLength:"1" example:"api" doc:"The name of the policy."`
	Prefix    string `query:"prefix" doc:"List only the keys that begin with it."`
	Select    string `query:"select" enum:"records,all,nearest" default:"records" doc:"all adds keys in use; nearest sorts those by usage."`
	PageSize  int32  `query:"page_size" minimum:"1" maximum:"10000" default:"1000" doc:"The most keys to return."`
	PageToken string `query:"page_token" doc:"The next_page_token of the previous page."`
}

var keySelections = map[string]tkcoordv1.KeySelection{
	"records": tkcoordv1.KeySelection_KEY_SELECTION_UNSPECIFIED,
	"all":     tkcoordv1.KeySelection_KEY_SELECTION_ALL,
	"nearest": tkcoordv1.KeySelection_KEY_SELECTION_NEAREST_LIMIT,
}

func addKeys(api huma.API) {
	const tag, set = "Keys", tkcoordv1.Keys_SetKeys_FullMethodName
	register(api, operation{
		method: http.MethodGet, path: "/v1/key", id: "get-key", tag: tag, rpc: tkcoordv1.Keys_GetKey_FullMethodName,
		summary: "Describe a key: its limit, its usage, and why it is denied",
	}, getKey)
	for _, p := range api.OpenAPI().Paths["/v1/key"].Get.Parameters {
		p.Required = p.Required || p.Name == "key"
	}
	register(api, operation{
		method: http.MethodGet, path: "/v1/keys", id: "list-keys", tag: tag, rpc: tkcoordv1.Keys_ListKeys_FullMethodName,
		summary: "List the keys of a policy, in pages",
	}, listKeys)

	post := func(verb, rpc, summary string) operation {
		return operation{method: http.MethodPost, path: "/v1/keys/" + verb, id: verb + "-key", tag: tag, rpc: rpc, summary: summary}
	}
	register(api, post("set", set, "Set the limit, the plan or other fields of a key's record, and keep its count"),
		func(ctx context.Context, in *change[SetKeyRequest]) (*response[KeysChanged], error) {
			return setKey(ctx, in.Body.Policy, KeyChange{Key: in.Body.Key, KeySettings: in.Body.KeySettings})
		})
	register(api, post("unset", set, "Remove a key's record, and keep its count"),
		func(ctx context.Context, in *change[Subject]) (*response[KeysChanged], error) {
			return setKey(ctx, in.Body.Policy, KeyChange{Key: in.Body.Key, Unset: true})
		})
	register(api, post("block", set, "Deny all requests of a key"),
		func(ctx context.Context, in *change[BlockKeyRequest]) (*response[KeysChanged], error) {
			block := KeySettings{KeyRecord: KeyRecord{Blocked: new(true), Note: in.Body.Note}, BlockForMs: in.Body.ForMs}
			return setKey(ctx, in.Body.Policy, KeyChange{Key: in.Body.Key, KeySettings: block})
		})
	register(api, post("unblock", set, "Lift a key's block, also one that its policy has imposed"),
		func(ctx context.Context, in *change[Subject]) (*response[KeysChanged], error) {
			unblock := KeySettings{KeyRecord: KeyRecord{Blocked: new(false)}}
			return setKey(ctx, in.Body.Policy, KeyChange{Key: in.Body.Key, KeySettings: unblock})
		})
	batch := post("batch", set, "Change the records of up to 1,000 keys, all of them or none")
	batch.id, batch.largeBody = "set-keys", true
	register(api, batch, func(ctx context.Context, in *change[KeyBatch]) (*response[KeysChanged], error) {
		return setKeys(ctx, &in.Body)
	})

	const reset, topUp = tkcoordv1.Keys_ResetKey_FullMethodName, tkcoordv1.Keys_TopUpKey_FullMethodName
	const refund = tkcoordv1.Keys_RefundKey_FullMethodName
	register(api, post("reset", reset, "Give a key its whole limit again"),
		func(ctx context.Context, in *change[PlannedSubject]) (*response[KeyAdjusted], error) {
			req := &tkcoordv1.ResetKeyRequest{Policy: in.Body.Policy, Key: in.Body.Key, Plan: in.Body.Plan}
			return adjusted(call[tkcoordv1.ResetKeyResponse](ctx, reset, req))
		})
	register(api, post("topup", topUp, "Give a key more units in its current window"),
		func(ctx context.Context, in *change[AmountRequest]) (*response[KeyAdjusted], error) {
			req := &tkcoordv1.TopUpKeyRequest{Policy: in.Body.Policy, Key: in.Body.Key, Plan: in.Body.Plan, Amount: in.Body.Amount}
			return adjusted(call[tkcoordv1.TopUpKeyResponse](ctx, topUp, req))
		})
	register(api, post("refund", refund, "Give units back to a key, at most as many as it has used"),
		func(ctx context.Context, in *change[AmountRequest]) (*response[KeyAdjusted], error) {
			req := &tkcoordv1.RefundKeyRequest{Policy: in.Body.Policy, Key: in.Body.Key, Plan: in.Body.Plan, Amount: in.Body.Amount}
			return adjusted(call[tkcoordv1.RefundKeyResponse](ctx, refund, req))
		})
}

func getKey(ctx context.Context, in *getKeyInput) (*response[KeyStatus], error) {
	req := &tkcoordv1.GetKeyRequest{Policy: in.Policy, Key: in.Key, Plan: in.Plan}
	res, err := call[tkcoordv1.GetKeyResponse](ctx, tkcoordv1.Keys_GetKey_FullMethodName, req)
	if err != nil {
		return nil, err
	}
	return &response[KeyStatus]{keyStatusOf(res.Status)}, nil
}

func listKeys(ctx context.Context, in *listKeysInput) (*response[KeyPage], error) {
	res, err := call[tkcoordv1.ListKeysResponse](ctx, tkcoordv1.Keys_ListKeys_FullMethodName, &tkcoordv1.ListKeysRequest{
		Policy: in.Policy, Prefix: in.Prefix, Selection: keySelections[in.Select], PageSize: in.PageSize, PageToken: in.PageToken,
	})
	if err != nil {
		return nil, err
	}
	return &response[KeyPage]{KeyPage{Keys: convertAll(res.Keys, keyStatusOf), NextPageToken: res.NextPageToken}}, nil
}

func setKey(ctx context.Context, policy string, c KeyChange) (*response[KeysChanged], error) {
	return setKeys(ctx, &KeyBatch{Policy: policy, Changes: []KeyChange{c}})
}

func setKeys(ctx context.Context, b *KeyBatch) (*response[KeysChanged], error) {
	req := &tkcoordv1.SetKeysRequest{Policy: b.Policy, Changes: convertAll(b.Changes, KeyChange.toProto), ValidateOnly: b.DryRun}
	res, err := call[tkcoordv1.SetKeysResponse](ctx, tkcoordv1.Keys_SetKeys_FullMethodName, req)
	if err != nil {
		return nil, err
	}
	return &response[KeysChanged]{KeysChanged{Changed: res.Changed, Status: optionalKeyStatus(res.Status)}}, nil
}

// An adjustment is the response of TopUpKey, ResetKey or RefundKey.
type adjustment interface {
	GetAmount() int64
	GetStatus() *tkcoordv1.KeyStatus
}

func adjusted(res adjustment, err error) (*response[KeyAdjusted], error) {
	if err != nil {
		return nil, err
	}
	return &response[KeyAdjusted]{KeyAdjusted{Amount: res.GetAmount(), Status: optionalKeyStatus(res.GetStatus())}}, nil
}

// toProto converts c. The mask lists the fields that are present in the JSON object, so that false,
// 0 and "" clear a field.
func (c KeyChange) toProto() *tkcoordv1.KeyChange {
	var mask []string
	record := &tkcoordv1.KeyRecord{
		Plan: masked(&mask, "plan", c.Plan), Unlimited: masked(&mask, "unlimited", c.Unlimited),
		Limit: c.Limit, Burst: c.Burst, Weight: c.Weight, BillingDay: c.BillingDay,
		Blocked: masked(&mask, "blocked", c.Blocked), BlockedUntilMs: masked(&mask, "blocked_until_ms", c.BlockedUntilMs),
		ExpiresAtMs: masked(&mask, "expires_at_ms", c.ExpiresAtMs), Note: masked(&mask, "note", c.Note),
	}
	masked(&mask, "limit", c.Limit)
	masked(&mask, "burst", c.Burst)
	masked(&mask, "weight", c.Weight)
	masked(&mask, "billing_day", c.BillingDay)
	if c.Replace {
		mask = []string{"*"}
	}
	out := &tkcoordv1.KeyChange{Key: c.Key, BlockForMs: c.BlockForMs, ExpiresInMs: c.ExpiresInMs, Unset: c.Unset}
	if len(mask) > 0 {
		out.Record, out.UpdateMask = record, &fieldmaskpb.FieldMask{Paths: mask}
	}
	return out
}

// masked returns the value of a field, and adds the field's name to mask if the field is present.
func masked[T any](mask *[]string, name string, field *T) (value T) {
	if field == nil {
		return value
	}
	*mask = append(*mask, name)
	return *field
}

// unlessZero returns a pointer to v, or nil if v is the zero value.
func unlessZero[T comparable](v T) *T {
	var zero T
	if v == zero {
		return nil
	}
	return &v
}

func optionalKeyStatus(s *tkcoordv1.KeyStatus) *KeyStatus {
	if s == nil {
		return nil
	}
	return new(keyStatusOf(s))
}

func keyStatusOf(s *tkcoordv1.KeyStatus) KeyStatus {
	out := KeyStatus{
		Subject: Subject{Policy: s.Policy, Key: s.Key}, Limit: s.Limit, Unlimited: s.Unlimited, Burst: s.Burst, Weight: s.Weight,
		Source: strings.ToLower(strings.TrimPrefix(s.Source.String(), "LIMIT_SOURCE_")), Plan: s.Plan, Pattern: s.Pattern,
		Used: s.Used, Leased: s.Leased, ToppedUp: s.ToppedUp, Forgiven: s.Forgiven, Remaining: s.Remaining, ResetAtMs: s.ResetAtMs,
		Allowed: s.Allowed, Reason: strategy.Reason(s.Reason).String(), RetryAfterMs: s.RetryAfterMs, Explanation: s.Explanation,
		OmittedHolders: s.OmittedHolders, Withheld: s.Withheld, Reserved: s.Reserved, BlockedUntilMs: s.BlockedUntilMs, NowMs: s.NowMs,
		Waiting: s.Waiting, InFlight: s.InFlight,
		Windows: convertAll(s.Windows, keyStatusOf),
		Holders: convertAll(s.Holders, func(h *tkcoordv1.KeyHolder) KeyHolder {
			return KeyHolder{Name: h.Name, Region: h.Region, Used: h.Used, Leased: h.Leased}
		}),
	}
	if r := s.Record; r != nil {
		out.Record = &KeyRecord{
			Plan: unlessZero(r.Plan), Unlimited: unlessZero(r.Unlimited), Limit: r.Limit, Burst: r.Burst, Weight: r.Weight,
			Blocked: unlessZero(r.Blocked), BlockedUntilMs: unlessZero(r.BlockedUntilMs), ExpiresAtMs: unlessZero(r.ExpiresAtMs),
			Note: unlessZero(r.Note), BillingDay: r.BillingDay,
		}
	}
	return out
}
