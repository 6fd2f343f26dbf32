package httpapi

import (
	"encoding/json"
	"fmt"
	"strings"

	"github.com/danielgtaylor/huma/v2"

	"github.com/tkcoord/tkcoord/fsm"
	"github.com/tkcoord/tkcoord/policy"
	"github.com/tkcoord/tkcoord/server/httpapi/jsonv1"
)

// A ChargedSubject names whom a check, a debit or a reservation is charged to.
type ChargedSubject struct {
	Policy string     `json:"policy" minLength:"1" example:"api" doc:"The name of the policy."`
	Key    chargedKey `json:"key" doc:"Whose usage is counted, such as a customer's ID: non-empty text, or a whole number."`
	Plan   string     `json:"plan,omitempty" doc:"One of the policy's plans. It sets the key's limit, unless the key's record does."`
}

// toPart returns the part that charges cost to the subject.
func (s *ChargedSubject) toPart(cost int64) fsm.Part {
	return fsm.Part{Policy: s.Policy, Key: string(s.Key), Cost: cost, Requested: policy.Requested{Plan: s.Plan}}
}

// toSubject returns the subject as a response names it.
func (s *ChargedSubject) toSubject() jsonv1.Subject {
	return jsonv1.Subject{Policy: s.Policy, Key: string(s.Key)}
}

// A chargedKey is the key of a ChargedSubject. In JSON it is a string or a whole number, which stands for its decimal digits.
//
// It is never empty. Many languages convert a missing value to the empty string, and all requests that lack their customer would then
// share one count. The operations that manage keys accept the empty key, because gRPC and permits can use it.
type chargedKey string

// maxNumericKey is the greatest length of a key that is a number, in characters. It suffices for a signed integer of 128 bits.
const maxNumericKey = 40

// chargedKeyFormat marks the schema of a chargedKey, which describeChargedKey completes for the document.
const chargedKeyFormat = "charged-key"

// Schema implements huma.SchemaProvider. As for a chargeTime, the schema accepts any value, and bind checks the value instead.
func (chargedKey) Schema(huma.Registry) *huma.Schema { return &huma.Schema{Format: chargedKeyFormat} }

// describeChargedKey makes a property of the OpenAPI document a string if it is a chargedKey. For a choice of types, the generators
// of clients would make every caller wrap the key in an object.
func describeChargedKey(property *huma.Schema) {
	if property.Format == chargedKeyFormat {
		property.Type, property.Format, property.MinLength, property.Examples = huma.TypeString, "", new(1), []any{"ann"}
	}
}

// bind implements selfBinder.
func (k *chargedKey) bind(value any) *Violation {
	switch value := value.(type) {
	case string:
		if value == "" {
			return &Violation{Message: `expected a key that is not empty: name the customer, or use "all" for a shared limit`}
		}
		*k = chargedKey(value)
	case json.Number:
		if strings.ContainsAny(string(value), ".eE") || len(value) > maxNumericKey {
			return &Violation{Message: fmt.Sprintf(
				"expected a string, or a whole number of at most %d characters without a decimal point or an exponent", maxNumericKey)}
		}
		if value == "-0" {
			value = "0"
		}
		*k = chargedKey(strings.Clone(string(value))) // The node's statistics keep keys, and must not keep the whole body.
	default:
		return &Violation{Message: "expected a string or a whole number"}
	}
	return nil
}
