package jsonv1

import (
	"slices"
	"strings"

	"google.golang.org/protobuf/types/known/fieldmaskpb"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/policy/strategy"
)

// A KeyRecord has the settings of one key. In a change, a field that is absent keeps its value. The lines of
// tkcoord key export have these fields too, in this order.
type KeyRecord struct {
	Plan            *string  `json:"plan,omitempty" doc:"One of the policy's plans. An empty name removes the plan."`
	PlanExpiresAtMs *int64   `json:"plan_expires_at_ms,omitempty" minimum:"0" maximum:"9007199254740991" doc:"When the plan ends."`
	Unlimited       *bool    `json:"unlimited,omitempty" doc:"True if the key is counted, but never denied for its usage."`
	Limit           *int64   `json:"limit,omitempty" minimum:"1" maximum:"9007199254740991" example:"15" doc:"Overrides the plan's limit."`
	Burst           *int64   `json:"burst,omitempty" minimum:"1" maximum:"9007199254740991" doc:"Only for a strategy with a burst."`
	Weight          *float64 `json:"weight,omitempty" minimum:"0.001" maximum:"100000" doc:"Only for a fair share."`
	Blocked         *bool    `json:"blocked,omitempty" doc:"True if all requests are denied with the reason BLOCKED. False lifts no block."`
	BlockedUntilMs  *int64   `json:"blocked_until_ms,omitempty" minimum:"0" maximum:"9007199254740991" doc:"When the block ends."`
	BlockNote       *string  `json:"block_note,omitempty" doc:"Why the key is blocked. It ends with the block."`
	ExpiresAtMs     *int64   `json:"expires_at_ms,omitempty" minimum:"0" maximum:"9007199254740991" doc:"When the exception ends."`

	Windows map[string]WindowException `json:"windows,omitempty" doc:"The exceptions for further windows, by name. {} removes one."`

	PeriodStartMs *int64 `json:"period_start_ms,omitempty" minimum:"0" maximum:"9007199254740991" doc:"When the billing period begins."`
	PeriodEndMs   *int64 `json:"period_end_ms,omitempty" minimum:"0" maximum:"9007199254740991" doc:"When it ends. Set both together."`

	Note *string `json:"note,omitempty" doc:"Free text, such as the number of a support ticket."`
}

// A WindowException overrides the values of a key's plan in one further window.
type WindowException struct {
	Unlimited   bool   `json:"unlimited,omitempty" doc:"True if the window never denies the key."`
	Limit       *int64 `json:"limit,omitempty" minimum:"1" maximum:"9007199254740991" doc:"The key's limit in the window."`
	Burst       *int64 `json:"burst,omitempty" minimum:"1" maximum:"9007199254740991" doc:"Only for a strategy with a burst."`
	ExpiresAtMs int64  `json:"expires_at_ms,omitempty" minimum:"0" maximum:"9007199254740991" doc:"When the exception ends."`
}

// A KeyStatus describes one key at one moment.
type KeyStatus struct {
	Subject
	Shortened      bool        `json:"shortened,omitempty" doc:"True if key is the shortened form of a long key."`
	Record         *KeyRecord  `json:"record,omitempty" doc:"Absent if the key has no record."`
	PlansFrom      string      `json:"plans_from,omitempty" doc:"The policy that stores the key's plan and period, if that is another one."`
	SharedRecord   *KeyRecord  `json:"shared_record,omitempty" doc:"The key's plan, period and block under plans_from, which apply here."`
	Limit          int64       `json:"limit" doc:"The limit in force, without top-ups. It is 0 if unlimited is true."`
	Unlimited      bool        `json:"unlimited" doc:"True if the key is never denied for its usage."`
	Burst          int64       `json:"burst,omitempty" doc:"The burst in force, if the strategy has one."`
	Weight         float64     `json:"weight,omitempty" doc:"The weight in force, under a fair share."`
	Source         string      `json:"source" enum:"policy,pattern,request,record" doc:"Where the limit comes from."`
	Plan           string      `json:"plan,omitempty" doc:"The plan that sets the limit."`
	Pattern        string      `json:"pattern,omitempty" doc:"The pattern that sets the limit."`
	Used           int64       `json:"used" doc:"The units that are known to have been admitted, and count against the limit."`
	Assumed        int64       `json:"assumed" doc:"The units that count too, because they may have been admitted, as before a crash."`
	Released       int64       `json:"released,omitempty" doc:"The assumed units that an operator has released. They no longer count."`
	Leased         int64       `json:"leased" doc:"The units that edges and regions have leased and not reported as used."`
	Reserved       int64       `json:"reserved,omitempty" doc:"The units that open reservations hold. They are neither used nor remaining."`
	Waiting        int64       `json:"waiting,omitempty" doc:"The requests that wait for the key."`
	InFlight       bool        `json:"in_flight,omitempty" doc:"True under a concurrency limit: used counts requests in flight."`
	ToppedUp       int64       `json:"topped_up" doc:"The units that top-ups have added to the current window."`
	Forgiven       int64       `json:"forgiven" doc:"The units that resets and refunds have given back in the current window."`
	Prepaid        bool        `json:"prepaid,omitempty" doc:"True if the policy is a prepaid balance."`
	Then           string      `json:"then,omitempty" doc:"The prepaid balance that pays for what the limit does not cover."`
	Balance        int64       `json:"balance,omitempty" doc:"What the key has in that balance. It is negative if the key is in debt."`
	Drawn          int64       `json:"drawn,omitempty" doc:"The units that the balance has paid in the current window. used excludes them."`
	Remaining      int64       `json:"remaining" doc:"The units left, including leased ones and the balance. 0 if blocked or unlimited."`
	ResetAtMs      int64       `json:"reset_at_ms" doc:"When the key has its whole limit again, or 0 if that does not depend on time."`
	Allowed        bool        `json:"allowed" doc:"Whether a request with a cost of 1 would be allowed now."`
	Reason         string      `json:"reason" doc:"NONE, or why the request would be denied."`
	Unenforced     bool        `json:"unenforced,omitempty" doc:"True if the limit is in shadow mode, so that it denies nothing."`
	RetryAfterMs   int64       `json:"retry_after_ms" doc:"How long a denied request must wait. It is 0 if waiting does not help."`
	Explanation    string      `json:"explanation,omitempty" doc:"The same answer in English sentences. Its wording may change."`
	Holders        []KeyHolder `json:"holders,omitempty" doc:"At most 100 of the edges and regions that have leased units."`
	OmittedHolders int64       `json:"omitted_holders,omitempty" doc:"The number of holders that are not listed."`
	BlockedUntilMs int64       `json:"blocked_until_ms,omitempty" doc:"When the key's block or pause ends, if it has an end."`
	PausedUntilMs  int64       `json:"paused_until_ms,omitempty" doc:"When the key's pause ends, if it is paused."`
	Windows        []KeyStatus `json:"windows,omitempty" doc:"The key in each further window of the policy."`
	Window         string      `json:"window,omitempty" doc:"The name of the window, in an element of windows."`
	Known          bool        `json:"known" doc:"False if the policy has no record, usage or other state of the key."`
	Home           *KeyHome    `json:"home,omitempty" doc:"Absent unless the key is delegated to a region."`
	NowMs          int64       `json:"now_ms" doc:"The time of the description."`

	Previous       *PreviousPeriod `json:"previous,omitempty" doc:"The latest calendar window that has ended, if the key was used in it."`
	BeforePrevious *PreviousPeriod `json:"before_previous,omitempty" doc:"The window before that, if the key was used in it."`
}

// A PreviousPeriod is what a key has used in a calendar window that has ended. It is kept until two more have ended.
type PreviousPeriod struct {
	StartMs    int64 `json:"start_ms" doc:"The start of the period."`
	EndMs      int64 `json:"end_ms" doc:"The end of the period, which identifies it among the periods of the key."`
	Used       int64 `json:"used" doc:"The units that are known to have been admitted, including those beyond the limit."`
	Assumed    int64 `json:"assumed" doc:"How many more units may have been admitted, without anyone being left to report them."`
	Drawn      int64 `json:"drawn,omitempty" doc:"The units that the policy's balance has paid. used excludes them."`
	Reserved   int64 `json:"reserved,omitempty" doc:"The estimates of the period's open reservations. Their settlements will raise used."`
	Unreported int64 `json:"unreported" doc:"How many more units edges and regions may have admitted, and can still report."`
	ToppedUp   int64 `json:"topped_up" doc:"The units that top-ups have added."`
	Forgiven   int64 `json:"forgiven" doc:"The units that resets and refunds have given back. used excludes them."`
	AwaitsHome bool  `json:"awaits_home" doc:"True if the key's home has not reported since the period ended, so used may still rise."`
}

// A KeyHome is the region to which the root has delegated a key.
type KeyHome struct {
	Region      string `json:"region" doc:"The region that decides the key's requests."`
	UsageAgeMs  int64  `json:"usage_age_ms" doc:"The status lacks what the home has admitted in this time. It is 0 in the home itself."`
	LacksChange bool   `json:"lacks_change,omitempty" doc:"True if a change or a top-up applies at the home only when its link returns."`
}

// A KeyHolder is an edge or a region that has leased units of a key.
type KeyHolder struct {
	Name    string `json:"name" doc:"The ID of the edge or the name of the region. It is empty if the session has ended."`
	Region  bool   `json:"region" doc:"True if the holder is a region."`
	Used    int64  `json:"used" doc:"The units that the holder has reported as used."`
	Assumed int64  `json:"assumed,omitempty" doc:"The units that a region has leased to holders that never reported them."`
	Leased  int64  `json:"leased" doc:"The units that the holder may still hold."`
}

// A KeyPage is one page of a listing.
type KeyPage struct {
	Keys          []KeyStatus  `json:"keys" doc:"The keys of this page."`
	Incomplete    []Incomplete `json:"incomplete" doc:"Why the usage may be too low. The list is complete if this is empty on all pages."`
	NextPageToken string       `json:"next_page_token,omitempty" doc:"Absent on the last page."`
}

// KeysChanged is the answer to a change of records.
type KeysChanged struct {
	Changed      int64      `json:"changed" doc:"The number of records that are different than before."`
	Status       *KeyStatus `json:"status,omitempty" doc:"The key just after the change, if the request changes only one key."`
	PendingHomes []string   `json:"pending_homes,omitempty" doc:"The home regions where the change applies only when their links return."`
	Warnings     []string   `json:"warnings,omitempty" doc:"Reasons why the change may not have the intended effect."`

	Ignored []IgnoredChange `json:"ignored,omitempty" doc:"The repeated events, and those that later ones supersede in any part."`
}

// An IgnoredChange names the parts of a change that were ignored because of its event time.
type IgnoredChange struct {
	Subject
	Fields            []string `json:"fields,omitempty" doc:"Some of plan, exception, block, note, period and windows.NAME."`
	LatestEventTimeMs int64    `json:"latest_event_time_ms" doc:"The time of the latest event that has set one of those fields."`
}

// A KeyLookup describes a key under several policies.
type KeyLookup struct {
	Statuses []KeyStatus    `json:"statuses" doc:"The key under each policy, sorted by policy, without holders."`
	Unread   []UnreadPolicy `json:"unread,omitempty" doc:"The policies that could not be read, such as those of an unreachable root."`

	NextPageToken string `json:"next_page_token,omitempty" doc:"Absent on the last page. A page has up to 200 policies."`
}

// An UnreadPolicy is a policy under which a key could not be described.
type UnreadPolicy struct {
	Policy string `json:"policy" doc:"The name of the policy."`
	Error  string `json:"error" doc:"The message of the error."`
}

// KeyStatusOf converts s, which must not be nil.
func KeyStatusOf(s *tkcoordv1.KeyStatus) KeyStatus {
	out := KeyStatus{
		Subject: Subject{Policy: s.Policy, Key: s.Key}, Shortened: escrow.IsShortened(s.Key),
		Limit: s.Limit, Unlimited: s.Unlimited, Burst: s.Burst, Weight: s.Weight,
		Source: strings.ToLower(strings.TrimPrefix(s.Source.String(), "LIMIT_SOURCE_")), Plan: s.Plan, Pattern: s.Pattern,
		Used: s.Used, Leased: s.Leased, ToppedUp: s.ToppedUp, Forgiven: s.Forgiven, Remaining: s.Remaining, ResetAtMs: s.ResetAtMs,
		Prepaid: s.Prepaid, Then: s.Then, Balance: s.Balance, Drawn: s.Drawn,
		Allowed: s.Allowed, Reason: strategy.Reason(s.Reason).String(), RetryAfterMs: s.RetryAfterMs, Explanation: s.Explanation,
		OmittedHolders: s.OmittedHolders, Reserved: s.Reserved, BlockedUntilMs: s.BlockedUntilMs, NowMs: s.NowMs,
		Waiting: s.Waiting, InFlight: s.InFlight, Unenforced: s.Unenforced, Window: s.Window, Known: s.Known,
		PausedUntilMs: s.PausedUntilMs, PlansFrom: s.PlansFrom,
	}
	for _, w := range s.Windows {
		out.Windows = append(out.Windows, KeyStatusOf(w))
	}
	for _, h := range s.Holders {
		out.Holders = append(out.Holders, KeyHolder{Name: h.Name, Region: h.Region, Used: h.Used, Assumed: h.Assumed, Leased: h.Leased})
	}
	out.Assumed, out.Released = s.Assumed, s.Released
	out.Previous, out.BeforePrevious = periodOf(s.Previous), periodOf(s.BeforePrevious)
	if h := s.Home; h != nil {
		out.Home = &KeyHome{Region: h.Region, UsageAgeMs: h.UsageAgeMs, LacksChange: h.LacksChange}
	}
	if s.Record != nil {
		out.Record = new(KeyRecordOf(s.Record))
	}
	if s.SharedRecord != nil {
		out.SharedRecord = new(KeyRecordOf(s.SharedRecord))
	}
	return out
}

// periodOf converts p, which may be nil.
func periodOf(p *tkcoordv1.PreviousPeriod) *PreviousPeriod {
	if p == nil {
		return nil
	}
	return &PreviousPeriod{
		StartMs: p.StartMs, EndMs: p.EndMs, Used: p.Used, Assumed: p.Assumed, Unreported: p.Unreported, Reserved: p.Reserved,
		Drawn: p.Drawn, ToppedUp: p.ToppedUp, Forgiven: p.Forgiven, AwaitsHome: p.AwaitsHome,
	}
}

// KeyRecordOf converts r, which must not be nil.
func KeyRecordOf(r *tkcoordv1.KeyRecord) KeyRecord {
	out := KeyRecord{
		Plan: unlessZero(r.Plan), Unlimited: unlessZero(r.Unlimited), Limit: r.Limit, Burst: r.Burst, Weight: r.Weight,
		Blocked: unlessZero(r.Blocked), BlockedUntilMs: unlessZero(r.BlockedUntilMs), ExpiresAtMs: unlessZero(r.ExpiresAtMs),
		Note: unlessZero(r.Note), PlanExpiresAtMs: unlessZero(r.PlanExpiresAtMs),
		BlockNote: unlessZero(r.BlockNote), PeriodStartMs: unlessZero(r.PeriodStartMs), PeriodEndMs: unlessZero(r.PeriodEndMs),
	}
	if len(r.Windows) > 0 {
		out.Windows = make(map[string]WindowException, len(r.Windows))
	}
	for name, w := range r.Windows {
		out.Windows[name] = WindowException{Unlimited: w.Unlimited, Limit: w.Limit, Burst: w.Burst, ExpiresAtMs: w.ExpiresAtMs}
	}
	return out
}

// ToChange returns the change, without a key, that sets the fields which are present in r. Its mask lists those fields, so
// that false, 0 and "" clear a field.
func (r *KeyRecord) ToChange() *tkcoordv1.KeyChange {
	var mask []string
	record := &tkcoordv1.KeyRecord{
		Plan: masked(&mask, "plan", r.Plan), PlanExpiresAtMs: masked(&mask, "plan_expires_at_ms", r.PlanExpiresAtMs),
		Unlimited: masked(&mask, "unlimited", r.Unlimited), Limit: r.Limit, Burst: r.Burst, Weight: r.Weight,
		ExpiresAtMs: masked(&mask, "expires_at_ms", r.ExpiresAtMs), Note: masked(&mask, "note", r.Note),
		Blocked: masked(&mask, "blocked", r.Blocked), BlockedUntilMs: masked(&mask, "blocked_until_ms", r.BlockedUntilMs),
		BlockNote:     masked(&mask, "block_note", r.BlockNote),
		PeriodStartMs: masked(&mask, "period_start_ms", r.PeriodStartMs), PeriodEndMs: masked(&mask, "period_end_ms", r.PeriodEndMs),
	}
	for name, w := range r.Windows {
		record.SetWindow(name, &tkcoordv1.WindowException{
			Unlimited: w.Unlimited, Limit: w.Limit, Burst: w.Burst, ExpiresAtMs: w.ExpiresAtMs,
		})
	}
	mask = append(mask, record.PresentPaths()...)
	slices.Sort(mask)
	return &tkcoordv1.KeyChange{Record: record, UpdateMask: &fieldmaskpb.FieldMask{Paths: slices.Compact(mask)}}
}

// masked returns the value of a field, and adds the field's name to mask if the field is present.
func masked[T any](mask *[]string, name string, field *T) (value T) {
	if field == nil {
		return value
	}
	*mask = append(*mask, name)
	return *field
}

// KeysChangedOf converts res, which must not be nil.
func KeysChangedOf(res *tkcoordv1.SetKeysResponse) KeysChanged {
	out := KeysChanged{Changed: res.Changed, Status: OptionalKeyStatus(res.Status), PendingHomes: res.PendingHomes, Warnings: res.Warnings}
	for _, x := range res.Ignored {
		out.Ignored = append(out.Ignored, IgnoredChange{Subject{Policy: x.Policy, Key: x.Key}, x.Fields, x.LatestEventTimeMs})
	}
	return out
}

// KeyLookupOf converts res, which must not be nil.
func KeyLookupOf(res *tkcoordv1.LookUpKeyResponse) KeyLookup {
	out := KeyLookup{Statuses: []KeyStatus{}, NextPageToken: res.NextPageToken}
	for _, s := range res.Statuses {
		out.Statuses = append(out.Statuses, KeyStatusOf(s))
	}
	for _, u := range res.Unread {
		out.Unread = append(out.Unread, UnreadPolicy{Policy: u.Policy, Error: u.Error})
	}
	return out
}

// OptionalKeyStatus converts s, and returns nil if s is nil.
func OptionalKeyStatus(s *tkcoordv1.KeyStatus) *KeyStatus {
	if s == nil {
		return nil
	}
	return new(KeyStatusOf(s))
}

// unlessZero returns a pointer to v, or nil if v is the zero value.
func unlessZero[T comparable](v T) *T {
	var zero T
	if v == zero {
		return nil
	}
	return &v
}

// KeyPaused is the result of a pause.
type KeyPaused struct {
	PausedUntilMs int64    `json:"paused_until_ms" doc:"When the key's pause ends, or 0 if the key is not paused."`
	PendingHomes  []string `json:"pending_homes,omitempty" doc:"The home region where the pause applies only when its link returns."`
}

// KeyPausedOf converts the response of PauseKey.
func KeyPausedOf(res *tkcoordv1.PauseKeyResponse) KeyPaused {
	return KeyPaused{PausedUntilMs: res.PausedUntilMs, PendingHomes: res.PendingHomes}
}
