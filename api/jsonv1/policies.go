package jsonv1

import (
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
)

// A UsageEffect says what a change does to the counts and key records of one policy.
type UsageEffect struct {
	Policy             string `json:"policy" doc:"The name of the policy."`
	Window             string `json:"window,omitempty" doc:"One of the policy's further windows."`
	Keys               int64  `json:"keys" doc:"The number of keys whose usage no longer counts."`
	Units              int64  `json:"units" doc:"The units that those keys have used, leased or reserved, plus their top-ups."`
	KeyRecords         int64  `json:"key_records" doc:"The number of key records and blocks that no longer apply."`
	Sketch             bool   `json:"sketch,omitempty" doc:"True if the usage of keys beyond maxKeys is forgotten."`
	NeedsConsent       bool   `json:"needs_forget_usage" doc:"True if the change needs the policy's name in forget_usage."`
	RecordsKeptUntil   int64  `json:"records_kept_until_ms,omitempty" doc:"Until when a deleted policy keeps its key records, in Unix ms."`
	RestoredKeyRecords int64  `json:"restored_key_records,omitempty" doc:"The number of key records that apply again."`
}

// UsageEffectOf converts e.
func UsageEffectOf(e *tkcoordv1.UsageEffect) UsageEffect {
	return UsageEffect{
		Policy: e.Policy, Window: e.Window, Keys: e.Keys, Units: e.Units, KeyRecords: e.KeyRecords, Sketch: e.Sketch,
		NeedsConsent: e.NeedsConsent, RecordsKeptUntil: e.RecordsKeptUntilMs, RestoredKeyRecords: e.RestoredKeyRecords,
	}
}
