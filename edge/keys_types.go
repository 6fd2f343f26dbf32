package edge

import (
	"math"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/fieldmaskpb"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
)

// A KeyRecord has the settings of one key. Its parts are independent: the plan, the exception (Unlimited,
// Limit, Burst and Weight), the exception of each further window, the block, the billing period and the note.
// An exception overrides only the values that it sets, and the plan or the policy supplies the others.
type KeyRecord struct {
	// Plan names one of the policy's plans. It ends at PlanExpiresAt, if that is not zero.
	Plan          string
	PlanExpiresAt time.Time
	// Unlimited means that the key is never denied for its usage.
	Unlimited bool
	// Limit and Burst override those of the plan or the policy.
	Limit, Burst int64
	// Weight is the key's weight under a fair share, from 0.001 to 100,000.
	Weight float64
	// Blocked denies all requests, until BlockedUntil if that is not zero. BlockNote says why. A change can
	// impose or extend a block, but only an unblock ends one early.
	Blocked      bool
	BlockedUntil time.Time
	BlockNote    string
	// ExpiresAt is when the exception ends. In a change that sets no exception, it is the end of the plan.
	ExpiresAt time.Time
	// Note has up to 256 bytes without control characters, such as the number of a support ticket.
	Note string
	// PeriodStart and PeriodEnd are the current period of the key's subscription, as the payment provider reports it. Under a
	// policy with billingPeriods, the period places the key's monthly windows, and a later start begins a new window without
	// usage. A change sets both or neither.
	PeriodStart, PeriodEnd time.Time
	// Windows has the exceptions for the policy's further windows, by the name of the window. In a change, a
	// zero element removes the exception of its window.
	Windows map[string]WindowException
}

// A WindowException overrides the values of a key's plan in one further window. Its fields are like those of [KeyRecord].
type WindowException struct {
	Unlimited    bool
	Limit, Burst int64
	ExpiresAt    time.Time
}

// A KeyPart names a part of a [KeyRecord] that a change can remove.
type KeyPart string

// These are the values of KeyPart. PartWindows stands for the exceptions of all further windows.
const (
	PartPlan      KeyPart = "plan"
	PartException KeyPart = "limit"
	PartWindows   KeyPart = "windows"
	PartPeriod    KeyPart = "period"
	PartNote      KeyPart = "note"
)

// A KeyChange changes some parts of the record of one key, and leaves the others alone.
type KeyChange struct {
	// Policy is the name of the policy, if it is not the one that is passed to [Keys.Apply].
	Policy string
	Key    string
	// Record has the parts to set, which are those that are not zero. A plan or an exception replaces the
	// earlier one together with its expiry.
	Record KeyRecord
	// Remove lists parts to remove, unless Record sets them.
	Remove []KeyPart
	// Unset is like [Keys.Unset], and excludes Record and Remove. Unblock is like [Keys.Unblock].
	Unset, Unblock bool
	// EventTime, if it is not zero, is when the cause of the change happened, such as a billing system's event.
	// The change is ignored for each part that a later event has set or removed.
	EventTime time.Time
}

// KeysChanged is the result of [Keys.Apply].
type KeysChanged struct {
	// Changed is the number of records that are different than before.
	Changed int
	// Ignored lists the changes that repeat an event, or that later events have superseded, wholly or in part.
	Ignored []IgnoredChange
}

// An IgnoredChange names the parts of a [KeyChange] that were ignored because of its EventTime.
type IgnoredChange struct {
	// Index is the position of the change among those of the call.
	Index int
	// Fields has some of "plan", "exception", "block", "note", "period" and "windows.NAME".
	Fields []string
	// LatestEventTime is the time of the latest event that has set one of those fields.
	LatestEventTime time.Time
}

// A KeyQuery selects keys for [Keys.List].
type KeyQuery struct {
	// Prefix, if not empty, selects only the keys that begin with it.
	Prefix string
	// Plan, if not nil, selects only the keys whose records name that plan, as in new("pro"). With new(""), it
	// selects the keys that have none of the policy's plans.
	Plan   *string
	Select KeySelection
}

// A KeySelection says which keys [Keys.List] returns, and in which order.
type KeySelection uint8

const (
	// KeysWithRecords selects the keys that have a record, sorted by key.
	KeysWithRecords KeySelection = iota
	// AllKeys selects the keys that have a record, are in use or are delegated to a region, sorted by key.
	AllKeys
	// KeysNearestLimit selects the keys in use, sorted by the fraction of their limit that they have used,
	// highest first. A key whose usage changes between two pages can be missed or repeated.
	KeysNearestLimit
	// KeysWithPrevious selects the keys that have a [PreviousPeriod] in any window of the policy, sorted by key.
	KeysWithPrevious
)

// A KeyStatus describes one key at one moment.
type KeyStatus struct {
	Policy string
	// Known is false if the policy has no record, usage or other state of the key.
	Known bool
	// Key is the name under which the cluster stores the key; see [Limiter.Key] and [Keys.WithStoredNames].
	Key string
	// Now is the time of the description, on the cluster's clock.
	Now time.Time
	// Record is zero if the key has no record.
	Record KeyRecord
	// PlansFrom names the policy that stores the key's plan and billing period if that is another one, and is otherwise "". SharedRecord
	// has the plan, the period and the block of the key's record there, which apply under this policy too.
	PlansFrom    string
	SharedRecord KeyRecord

	// Limit is the limit in force, without top-ups. It is 0 if Unlimited is true.
	Limit     int64
	Unlimited bool
	// Burst is the burst in force if the strategy has one, and Weight is a tenant's weight under a fair share.
	Burst  int64
	Weight float64
	// Unenforced is true if the limit is in shadow mode, so that it denies nothing.
	Unenforced bool
	// Source says where the limit comes from: "record", "request", "pattern" or "policy". Plan and
	// Pattern name the plan or the pattern that sets it, if one does.
	Source, Plan, Pattern string

	// Used is the number of units that are known to have been admitted and count against the limit, and Leased the
	// number that holders have leased and not reported as used. Remaining includes Leased.
	Used, Leased, Remaining int64
	// Assumed is the number of units that count against the limit too, because the cluster cannot know whether they were
	// admitted, such as the credits of a process that has crashed. Neither Used nor Remaining includes it.
	Assumed int64
	// Released is the number of assumed units that [Keys.ReleaseAssumed] has given back. They may still have been admitted.
	Released int64
	// Reserved is the number of units that open reservations hold. Neither Used nor Remaining includes it.
	// Only Keys.Get sets it.
	Reserved int64
	// Prepaid is true if the policy is a prepaid balance, whose keys have top-ups and no limits.
	Prepaid bool
	// Then names the prepaid balance that pays for what the limit does not cover, or is "". Balance is what the key has there, and is
	// negative if the key is in debt. Remaining includes as much of it as can be spent.
	Then    string
	Balance int64
	// Drawn is what the balance has paid in the current window, less what it has got back. Used does not include it.
	Drawn int64
	// InFlight is true under a concurrency limit, where Used is the number of requests in flight.
	InFlight bool
	// Waiting is the number of requests that wait for the key.
	Waiting int64
	// ToppedUp is what top-ups have added to the current window, and Forgiven is what resets and refunds
	// have given back.
	ToppedUp, Forgiven int64
	// ResetAt is when the key has its whole limit again, or zero if that does not depend on time.
	ResetAt time.Time
	// Holders lists up to 100 edges and regions that have leased units in the current window.
	Holders []KeyHolder
	// OmittedHolders is the number of further holders.
	OmittedHolders int64

	// Allowed is true if a request for one unit would be admitted now. Otherwise Reason says why not,
	// and RetryAfter how long the request must wait.
	Allowed    bool
	Reason     Reason
	RetryAfter time.Duration
	// Explanation says the same in English sentences. Its wording may change.
	Explanation string

	// BlockedUntil is when the key's block ends, or zero if the key is not blocked or the block has no end.
	// Unlike Record.BlockedUntil, it includes a pause, and a block that the policy has imposed with blockFor.
	BlockedUntil time.Time
	// PausedUntil is when the key's pause ends, or zero if the key is not paused.
	PausedUntil time.Time
	// Windows has the key's status in each further window of the policy, by the name of the
	// window. Allowed, Reason, RetryAfter and Explanation cover all windows, and the other fields
	// only the policy's own limit.
	Windows map[string]KeyStatus
	// Home is zero unless the key is delegated to a region.
	Home KeyHome
	// Previous is the latest calendar window that has ended, and BeforePrevious the window before that. Each is zero unless
	// the key was used in it.
	Previous, BeforePrevious PreviousPeriod
}

// A PreviousPeriod is what a key has used in a day, week, month, quarter or year that has ended. The cluster
// keeps it until two more windows of the key have ended.
type PreviousPeriod struct {
	// Start and End bound the period. End identifies it among the periods of the key.
	Start, End time.Time
	// Used is the number of units that are known to have been admitted, including those beyond the limit.
	Used int64
	// Assumed is like [KeyStatus.Assumed], but includes the units that an operator has released.
	Assumed int64
	// Drawn is like [KeyStatus.Drawn]. Used does not include it.
	Drawn int64
	// Unreported is how many more units edges and regions may have admitted, and can still report.
	Unreported int64
	// Reserved is the sum of the estimates of the period's open reservations, whose settlements will raise Used or Drawn.
	Reserved int64
	// ToppedUp is what top-ups have added, and Forgiven is what resets and refunds have given back.
	ToppedUp, Forgiven int64
	// AwaitsHome is true if the key's home has not reported since End, so that Used may still rise.
	AwaitsHome bool
}

// A KeyHome is the region to which the root has delegated a key, and which decides the key's requests.
type KeyHome struct {
	Region string
	// UsageAge is the time for which the status lacks what the home has admitted. It is 0 if the home
	// itself has described the key.
	UsageAge time.Duration
	// LacksChange is true if the home still decides without a change of the key's record or a top-up.
	// The change applies there when the region reaches the root again.
	LacksChange bool
}

// A KeyHolder is an edge or a region that has leased units of a key.
type KeyHolder struct {
	// Name is the edge's ID or the region's name. It is empty if the holder's session has ended.
	Name   string
	Region bool
	// Used is the number of units that the holder has reported as used, and Leased the number that it
	// may still hold.
	Used, Leased int64
	// Assumed is the number of units that a region has leased to holders that never reported them. Used
	// does not include them.
	Assumed int64
}

func (c *KeyChange) toProto() *tkcoordv1.KeyChange {
	r := &c.Record
	record := &tkcoordv1.KeyRecord{
		Plan: r.Plan, Unlimited: r.Unlimited, Limit: unlessZero(r.Limit), Burst: unlessZero(r.Burst), Weight: unlessZero(r.Weight),
		Blocked: r.Blocked, BlockedUntilMs: unixMillis(r.BlockedUntil), ExpiresAtMs: unixMillis(r.ExpiresAt),
		Note:          strings.ToValidUTF8(r.Note, "\uFFFD"),
		PeriodStartMs: unixMillis(r.PeriodStart), PeriodEndMs: unixMillis(r.PeriodEnd),
		PlanExpiresAtMs: unixMillis(r.PlanExpiresAt), BlockNote: strings.ToValidUTF8(r.BlockNote, "\uFFFD"),
	}
	for name, w := range r.Windows {
		record.SetWindow(validName(name), &tkcoordv1.WindowException{
			Unlimited: w.Unlimited, Limit: unlessZero(w.Limit), Burst: unlessZero(w.Burst), ExpiresAtMs: unixMillis(w.ExpiresAt),
		})
	}
	mask := &fieldmaskpb.FieldMask{Paths: record.PresentPaths()}
	for _, part := range c.Remove {
		mask.Paths = append(mask.Paths, string(part))
	}
	return &tkcoordv1.KeyChange{
		Policy: c.Policy, Key: c.Key, Record: record, UpdateMask: mask, Unset: c.Unset, Unblock: c.Unblock,
		EventTimeMs: unixMillis(c.EventTime),
	}
}

// keyRecordFromProto converts r, which may be nil.
func keyRecordFromProto(r *tkcoordv1.KeyRecord) KeyRecord {
	record := KeyRecord{
		Plan: r.GetPlan(), Unlimited: r.GetUnlimited(), Limit: r.GetLimit(), Burst: r.GetBurst(), Weight: r.GetWeight(),
		Blocked: r.GetBlocked(), BlockedUntil: timeOfMillis(r.GetBlockedUntilMs()), BlockNote: r.GetBlockNote(),
		PlanExpiresAt: timeOfMillis(r.GetPlanExpiresAtMs()), ExpiresAt: timeOfMillis(r.GetExpiresAtMs()),
		Note: r.GetNote(), PeriodStart: timeOfMillis(r.GetPeriodStartMs()), PeriodEnd: timeOfMillis(r.GetPeriodEndMs()),
	}
	if len(r.GetWindows()) > 0 {
		record.Windows = make(map[string]WindowException, len(r.Windows))
	}
	for name, w := range r.GetWindows() {
		record.Windows[name] = WindowException{w.GetUnlimited(), w.GetLimit(), w.GetBurst(), timeOfMillis(w.GetExpiresAtMs())}
	}
	return record
}

// unlessZero returns the value of an optional protobuf field that is absent if v is zero.
func unlessZero[T comparable](v T) *T {
	var zero T
	if v == zero {
		return nil
	}
	return &v
}

// unixMillis converts t to Unix ms, and the zero time to 0.
func unixMillis(t time.Time) int64 {
	if t.IsZero() {
		return 0
	}
	return t.UnixMilli()
}

// timeOfMillis is the reverse of unixMillis.
func timeOfMillis(ms int64) time.Time {
	if ms == 0 {
		return time.Time{}
	}
	return time.UnixMilli(ms)
}

// periodFromProto converts p, which may be nil.
func periodFromProto(p *tkcoordv1.PreviousPeriod) PreviousPeriod {
	if p == nil {
		return PreviousPeriod{}
	}
	return PreviousPeriod{
		Start: timeOfMillis(p.StartMs), End: timeOfMillis(p.EndMs), Used: p.Used, Assumed: p.Assumed, Unreported: p.Unreported,
		Drawn: p.Drawn, Reserved: p.Reserved, ToppedUp: p.ToppedUp, Forgiven: p.Forgiven, AwaitsHome: p.AwaitsHome,
	}
}

// keyStatusFromProto converts s, which may be nil.
func keyStatusFromProto(s *tkcoordv1.KeyStatus) KeyStatus {
	if s == nil {
		return KeyStatus{}
	}
	status := KeyStatus{
		Policy: s.Policy, Key: s.Key, Known: s.Known, Record: keyRecordFromProto(s.Record),
		PlansFrom: s.PlansFrom, SharedRecord: keyRecordFromProto(s.SharedRecord),
		Limit: s.Limit, Unlimited: s.Unlimited, Plan: s.Plan, Pattern: s.Pattern, Burst: s.Burst, Weight: s.Weight,
		Unenforced: s.Unenforced, InFlight: s.InFlight, OmittedHolders: s.OmittedHolders,
		Source: strings.ToLower(strings.TrimPrefix(s.Source.String(), "LIMIT_SOURCE_")),
		Used:   s.Used, Leased: s.Leased, Remaining: s.Remaining, ToppedUp: s.ToppedUp, Forgiven: s.Forgiven, Waiting: s.Waiting,
		Prepaid: s.Prepaid, Then: s.Then, Balance: s.Balance, Drawn: s.Drawn,
		Reserved: s.Reserved, ResetAt: timeOfMillis(s.ResetAtMs), Allowed: s.Allowed, Reason: Reason(s.Reason), Explanation: s.Explanation,
		RetryAfter: time.Duration(min(s.RetryAfterMs, math.MaxInt64/int64(time.Millisecond))) * time.Millisecond,
	}
	status.BlockedUntil, status.PausedUntil = timeOfMillis(s.BlockedUntilMs), timeOfMillis(s.PausedUntilMs)
	status.Assumed, status.Released, status.Now = s.Assumed, s.Released, timeOfMillis(s.NowMs)
	status.Previous, status.BeforePrevious = periodFromProto(s.Previous), periodFromProto(s.BeforePrevious)
	if h := s.Home; h != nil {
		status.Home = KeyHome{Region: h.Region, UsageAge: time.Duration(h.UsageAgeMs) * time.Millisecond, LacksChange: h.LacksChange}
	}
	if len(s.Windows) > 0 {
		status.Windows = make(map[string]KeyStatus, len(s.Windows))
	}
	for _, w := range s.Windows {
		status.Windows[w.Window] = keyStatusFromProto(w)
	}
	for _, h := range s.Holders {
		holder := KeyHolder{Name: h.Name, Region: h.Region, Used: h.Used, Assumed: h.Assumed, Leased: h.Leased}
		status.Holders = append(status.Holders, holder)
	}
	return status
}
