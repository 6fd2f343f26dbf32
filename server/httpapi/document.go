package httpapi

import (
	"fmt"
	"net/http"

	"github.com/danielgtaylor/huma/v2"

	"github.com/tkcoord/tkcoord/policy/strategy"
)

// newDocument returns the OpenAPI document, in the form that suits the generators of clients. It declares the operations
// anew, because it changes their schemas, and those of the router also validate requests.
func (s *Server) newDocument() *huma.OpenAPI {
	doc := s.addOperations(http.NewServeMux()).OpenAPI()
	schemas := doc.Components.Schemas.Map()
	delete(schemas, "ErrorModel") // The API has Problem instead of huma's errors.
	delete(schemas, "ErrorDetail")
	for name, schema := range schemas {
		for _, property := range schema.Properties {
			property.Nullable = false // Responses have no null, and no request needs one.
			describeChargedKey(property)
			if property.Default != nil {
				// Some generators take a field with a default for a required one.
				property.Description += fmt.Sprintf(" The default is %v.", property.Default)
				property.Default = nil
			}
		}
		// A reason without an enumeration of its own is that of a decision, except in an error.
		reason := schema.Properties["reason"]
		if lacksEnum := reason != nil && reason.Enum == nil; lacksEnum && name != "Problem" {
			schema.Properties["reason"] = &huma.Schema{Ref: "#/components/schemas/Reason", Description: reason.Description}
		}
	}
	describeServiceRules(schemas)
	schemas["Reason"] = newReasonSchema()
	// Requests have this type too, and must not have unknown fields, so responses get a copy of it.
	schemas["StoredWindowException"] = new(*schemas["WindowException"])
	schemas["KeyRecord"].Properties["windows"].AdditionalProperties = &huma.Schema{Ref: "#/components/schemas/StoredWindowException"}
	for _, path := range doc.Paths {
		for _, op := range []*huma.Operation{path.Get, path.Post, path.Delete} {
			if op == nil {
				continue
			}
			for _, res := range op.Responses {
				for _, content := range res.Content {
					allowAdditions(doc.Components.Schemas, content.Schema)
				}
			}
		}
	}
	return doc
}

// describeServiceRules adds the rules that package service checks to the schemas of the document. The schemas that validate
// requests lack these rules, so that the caller gets the service's error, which says what to send.
func describeServiceRules(schemas map[string]*huma.Schema) {
	topUp, refund := schemas["TopUpRequest"], schemas["RefundRequest"]
	topUp.Required = append(topUp.Required, "reference")
	topUp.Properties["reference"].MinLength = new(1)
	refund.Required = append(refund.Required, "charged_at_ms")
	refund.Properties["charged_at_ms"].OneOf = []*huma.Schema{
		{Type: huma.TypeInteger, Format: "int64", Minimum: new(1.0)},
		{Type: huma.TypeString, Enum: []any{chargedNow}},
	}
}

func newReasonSchema() *huma.Schema {
	schema := &huma.Schema{Type: huma.TypeString, Description: "Why a request was refused. Later versions may add reasons."}
	for r := range strategy.Reason(strategy.NumReasons) {
		schema.Enum = append(schema.Enum, r.String())
	}
	return schema
}

// openEnum is the extension that lists the known values of a string. Unlike enum, it does not make a generated client
// fail on another value.
const openEnum = "x-extensible-enum"

// allowAdditions lets the schema of a response have further fields and values, which later versions may add.
func allowAdditions(registry huma.Registry, schema *huma.Schema) {
	if schema == nil {
		return
	}
	if schema.Ref != "" {
		schema = registry.SchemaFromRef(schema.Ref)
	}
	if schema.Enum != nil {
		schema.Extensions, schema.Enum = map[string]any{openEnum: schema.Enum}, nil
	}
	allowAdditions(registry, schema.Items)
	switch additional := schema.AdditionalProperties.(type) {
	case *huma.Schema: // The object is a map.
		allowAdditions(registry, additional)
	case bool: // The object has not been visited yet.
		schema.AdditionalProperties = nil
		for _, property := range schema.Properties {
			allowAdditions(registry, property)
		}
	}
}
