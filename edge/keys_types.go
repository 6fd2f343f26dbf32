package edge

import (
	"math"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/fieldmaskpb"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
)

// A KeyRecord has the settings of one key. A zero field keeps the value of the policy.
type KeyRecord struct {
	// Plan names one of the policy's plans. It excludes Unlimited, Limit, Burst and Weight.
	Plan string
	// Unlimited means that the key is never denied for its usage.
	Unlimited bool
	// Limit and Burst replace those of the policy.
	Limit, Burst int64
	// Weight is the key's weight under a fair share, from 0.001 to 100,000.
	Weight float64
	// Blocked denies all requests, until BlockedUntil if that is not zero.
	Blocked      bool
	BlockedUntil time.Time
	// ExpiresAt is when the plan or the limit ends. A block and a billing day outlast it.
	ExpiresAt time.Time
	// Note has up to 256 bytes without control characters, such as the number of a support ticket.
	Note string
	// BillingDay is the day of the month, from 1 to 31, on which a monthly quota resets.
	BillingDay int
}

// A KeyChange changes the record of one key.
type KeyChange struct {
	Key    string
	Record KeyRecord
	// Replace replaces the whole record, so that a zero Record removes it. Otherwise only the fields that
	// are not zero change, and there must be at least one. Plan, Unlimited, Limit, Burst and Weight
	// always change together, so that a new plan replaces an earlier limit and its expiry.
	Replace bool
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
)

// A KeyStatus describes one key at one moment.
type KeyStatus struct {
	// Key is the name under which the cluster stores the key; see [Limiter.Key] and [Keys.WithStoredNames].
	Key string
	// Record is zero if the key has no record.
	Record KeyRecord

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

	// Used is the number of units that count against the limit, and Leased the number that holders have
	// leased and not reported as used. Remaining includes Leased.
	Used, Leased, Remaining int64
	// Reserved is the number of units that open reservations hold. Neither Used nor Remaining includes it.
	// Only Keys.Get sets it.
	Reserved int64
	// Withheld is the number of units that are set aside as the guaranteed minimums of regions. Remaining
	// excludes it.
	Withheld int64
	// InFlight is true under a concurrency limit, where Used is the number of requests in flight.
	InFlight bool
	// Waiting is the number of requests that wait under a concurrency limit.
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
	// Unlike Record.BlockedUntil, it includes a block that the policy has imposed with blockFor.
	BlockedUntil time.Time
	// Windows has the key's status in each further window of the policy, under the name
	// POLICY@WINDOW, which the methods of [Keys] accept as a policy. Allowed, Reason, RetryAfter
	// and Explanation cover all windows, and the other fields only the policy's own limit.
	Windows map[string]KeyStatus
	// Home is zero unless the key is delegated to a region.
	Home KeyHome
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
}

func fieldMask(path string) *fieldmaskpb.FieldMask {
	return &fieldmaskpb.FieldMask{Paths: []string{path}}
}

func (c *KeyChange) toProto() *tkcoordv1.KeyChange {
	r := &c.Record
	w := &tkcoordv1.KeyChange{Key: c.Key, Record: &tkcoordv1.KeyRecord{
		Plan: r.Plan, Unlimited: r.Unlimited, Limit: unlessZero(r.Limit), Burst: unlessZero(r.Burst), Weight: unlessZero(r.Weight),
		Blocked: r.Blocked, BlockedUntilMs: unixMillis(r.BlockedUntil), ExpiresAtMs: unixMillis(r.ExpiresAt),
		Note:       strings.ToValidUTF8(r.Note, "\uFFFD"),
		BillingDay: unlessZero(int32(max(-1, min(r.BillingDay, 1<<30)))), // The cluster rejects a day that is out of range.
	}}
	if c.Replace {
		w.UpdateMask = fieldMask("*")
	}
	return w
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

// keyStatusFromProto converts s, which may be nil.
func keyStatusFromProto(s *tkcoordv1.KeyStatus) KeyStatus {
	if s == nil {
		return KeyStatus{}
	}
	r := s.Record
	status := KeyStatus{
		Key: s.Key,
		Record: KeyRecord{
			Plan: r.GetPlan(), Unlimited: r.GetUnlimited(), Limit: r.GetLimit(), Burst: r.GetBurst(), Weight: r.GetWeight(),
			Blocked: r.GetBlocked(), BlockedUntil: timeOfMillis(r.GetBlockedUntilMs()), ExpiresAt: timeOfMillis(r.GetExpiresAtMs()),
			Note: r.GetNote(), BillingDay: int(r.GetBillingDay()),
		},
		Limit: s.Limit, Unlimited: s.Unlimited, Plan: s.Plan, Pattern: s.Pattern, Burst: s.Burst, Weight: s.Weight,
		Unenforced: s.Unenforced, Withheld: s.Withheld, InFlight: s.InFlight, OmittedHolders: s.OmittedHolders,
		Source: strings.ToLower(strings.TrimPrefix(s.Source.String(), "LIMIT_SOURCE_")),
		Used:   s.Used, Leased: s.Leased, Remaining: s.Remaining, ToppedUp: s.ToppedUp, Forgiven: s.Forgiven, Waiting: s.Waiting,
		Reserved: s.Reserved, ResetAt: timeOfMillis(s.ResetAtMs), Allowed: s.Allowed, Reason: Reason(s.Reason), Explanation: s.Explanation,
		RetryAfter: time.Duration(min(s.RetryAfterMs, math.MaxInt64/int64(time.Millisecond))) * time.Millisecond,
	}
	status.BlockedUntil = timeOfMillis(s.BlockedUntilMs)
	if h := s.Home; h != nil {
		status.Home = KeyHome{Region: h.Region, UsageAge: time.Duration(h.UsageAgeMs) * time.Millisecond, LacksChange: h.LacksChange}
	}
	if len(s.Windows) > 0 {
		status.Windows = make(map[string]KeyStatus, len(s.Windows))
	}
	for _, w := range s.Windows {
		status.Windows[w.Policy] = keyStatusFromProto(w)
	}
	for _, h := range s.Holders {
		status.Holders = append(status.Holders, KeyHolder{Name: h.Name, Region: h.Region, Used: h.Used, Leased: h.Leased})
	}
	return status
}
