package jsonv1

import (
	"testing"

	"github.com/tkcoord/tkcoord/api/throttlekitv1"
	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/internal/testenv/fields"
)

func zero[T any]() *T { return new(T) }

func TestConversionsDropNoField(t *testing.T) {
	subjects := []Subject{{Policy: "a"}, {Policy: "b"}}
	omitted := map[string]string{"BindingPart": "binding_policy names the part"}
	fields.CheckConversion(t, zero, func(res *throttlekitv1.CheckResponse) any { return CheckResponseOf(res, subjects, 0) }, omitted)
	fields.CheckConversion(t, zero, func(res *tkcoordv1.ReserveResponse) any { return ReserveResponseOf(res, subjects, 0) }, omitted)
	fields.CheckConversion(t, zero, SettlementOf, nil)
	fields.CheckConversion(t, zero, KeyStatusOf, nil)
	fields.CheckConversion(t, zero, UsageEffectOf, nil)
}
