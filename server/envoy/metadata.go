package envoy

import (
	"maps"
	"strings"

	"google.golang.org/protobuf/types/known/structpb"

	"github.com/tkcoord/tkcoord/api/envoyv1"
	"github.com/tkcoord/tkcoord/escrow"
	"github.com/tkcoord/tkcoord/server/envoy/descriptor"
)

// reasonKey is the field of the dynamic metadata that holds the name of a denial's reason.
const reasonKey = "reason"

// valueMap holds the fields of a structpb.Struct.
type valueMap = map[string]*structpb.Value

// buildMetadata returns the dynamic metadata of the response to req, or nil if it has none. binding is
// the result of bindingItem, and reservation may be nil.
func buildMetadata(req *envoyv1.RateLimitRequest, items []item, binding *item, reservation *descriptor.Reservation) *structpb.Struct {
	var passed valueMap
	describes, usesFallback, fromBalance := false, false, int64(0)
	for i := range items {
		it := &items[i]
		if it.rule == nil || it.rule.Unlimited {
			continue
		}
		needsDescription := it.rule.QuotaMode || it.rule.metadata != nil
		describes = describes || needsDescription
		usesFallback, fromBalance = usesFallback || it.Fallback, fromBalance+it.FromBalance
		if it.status.Code == envoyv1.Code_CODE_OK {
			passed = mergeFields(passed, it.rule.metadata)
		}
	}
	shadowed := shadowedItem(items, binding)
	hasDenial := binding != nil || shadowed != nil
	isPlainAdmission := !hasDenial && !usesFallback && fromBalance == 0 && reservation == nil
	if isPlainAdmission && !describes {
		return nil
	}
	fields := valueMap{}
	if reservation != nil {
		fields[reservationField] = structpb.NewStringValue(reservation.String())
	}
	if usesFallback {
		fields["fallback"] = structpb.NewBoolValue(true)
	}
	if fromBalance > 0 {
		fields["from_balance"] = structpb.NewNumberValue(float64(fromBalance))
	}
	if describes {
		describeRequest(fields, req)
	}
	if len(passed) > 0 {
		fields["metadata"] = structValue(passed)
	}
	if binding != nil {
		describeDenial(fields, binding)
	}
	if shadowed != nil {
		denial := valueMap{}
		describeDenial(denial, shadowed)
		fields["shadow"] = structValue(denial)
	}
	return &structpb.Struct{Fields: fields}
}

// shadowedItem returns the first item that would have denied an allowed request if its limit were
// not in shadow mode, or nil. An item in quota mode would not have if another one has had room.
// binding is the result of bindingItem.
func shadowedItem(items []item, binding *item) *item {
	if binding != nil {
		return nil
	}
	hasQuotaLeft := false
	for i := range items {
		it := &items[i]
		if it.Rule != nil && it.Rule.QuotaMode {
			hasRoom := it.Allowed && !it.Shadowed()
			hasQuotaLeft = hasQuotaLeft || hasRoom
		}
	}
	for i := range items {
		it := &items[i]
		if !it.decided || !it.Shadowed() {
			continue
		}
		if hasAlternative := it.rule.QuotaMode && hasQuotaLeft; !hasAlternative {
			return it
		}
	}
	return nil
}

// mergeFields returns the fields of both maps, and modifies neither. If both have a field, the value in
// first wins, except that two structs are merged in the same way.
func mergeFields(first, second valueMap) valueMap {
	if len(second) == 0 {
		return first
	}
	merged := maps.Clone(second)
	for name, value := range first {
		if a, b := value.GetStructValue(), second[name].GetStructValue(); a != nil && b != nil {
			value = structValue(mergeFields(a.Fields, b.Fields))
		}
		merged[name] = value
	}
	return merged
}

// describeRequest adds the fields with which envoyproxy/ratelimit describes a request.
func describeRequest(fields valueMap, req *envoyv1.RateLimitRequest) {
	descriptors := new(structpb.ListValue)
	for _, d := range req.Descriptors {
		entries := new(structpb.ListValue)
		for _, e := range d.Entries {
			entries.Values = append(entries.Values, structpb.NewStringValue(e.Key+"="+strings.ToValidUTF8(string(e.Value), "\ufffd")))
		}
		described := valueMap{"entries": structpb.NewListValue(entries)}
		if d.HitsAddend != nil {
			described["hitsAddend"] = structpb.NewNumberValue(float64(d.HitsAddend.Value))
		}
		descriptors.Values = append(descriptors.Values, structValue(described))
	}
	fields["domain"], fields["descriptors"] = structpb.NewStringValue(req.Domain), structpb.NewListValue(descriptors)
	if req.HitsAddend != 0 {
		fields["hitsAddend"] = structpb.NewNumberValue(float64(req.HitsAddend))
	}
}

// describeDenial adds the fields that explain why the item denies its request.
func describeDenial(fields valueMap, it *item) {
	fields[reasonKey] = structpb.NewStringValue(it.Reason.String())
	if it.rule.Policy != "" {
		fields["policy"], fields["key"] = structpb.NewStringValue(it.rule.Policy), structpb.NewStringValue(escrow.KeyOf(it.Key))
	}
	if !it.isDeniedForever() {
		fields["retry_after_ms"] = structpb.NewNumberValue(float64(it.RetryAfter))
	}
}

func structValue(fields valueMap) *structpb.Value {
	return structpb.NewStructValue(&structpb.Struct{Fields: fields})
}
