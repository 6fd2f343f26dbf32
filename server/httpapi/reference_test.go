package httpapi

import (
	"bytes"
	"cmp"
	"encoding/json"
	"flag"
	"fmt"
	"log/slog"
	"maps"
	"net/http"
	"net/http/httptest"
	"path"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/danielgtaylor/huma/v2"
	"google.golang.org/grpc/codes"

	"github.com/tkcoord/tkcoord/internal/testing/docpage"
)

const referenceDir = "../../docs/reference/"

var update = flag.Bool("update", false, "rewrite the generated files in docs/reference")

// These types hold the parts of the OpenAPI document that the reference shows.
type (
	apiDocument struct {
		Paths      map[string]map[string]apiOperation
		Components struct{ Schemas map[string]apiSchema }
	}
	apiOperation struct {
		Summary, Description string
		Method               string `json:"x-grpc-method"`
		Parameters           []struct {
			Name, In, Description string
			Required              bool
			Schema                apiSchema
		}
		RequestBody apiBody
		Responses   map[string]apiBody
	}
	apiBody struct {
		Description string
		Content     map[string]struct{ Schema apiSchema }
	}
	apiSchema struct {
		Ref                       string `json:"$ref"`
		Type                      any
		Description               string
		Enum                      []string
		OpenEnum                  []string `json:"x-extensible-enum"`
		Minimum, Maximum, Default json.RawMessage
		Items                     *apiSchema
		OneOf                     []apiSchema
		Properties                map[string]apiSchema
		Required                  []string
	}
)

// docs/reference/openapi.json is the document that a node serves, and http.md has its operations and fields.
func TestReferenceOperations(t *testing.T) {
	t.Parallel()
	served := httptest.NewRecorder()
	request := httptest.NewRequestWithContext(t.Context(), http.MethodGet, "/openapi.json", nil)
	NewServer(Config{Log: slog.New(slog.DiscardHandler)}).routes().ServeHTTP(served, request)
	var indented bytes.Buffer
	var doc apiDocument
	if err := cmp.Or(json.Indent(&indented, served.Body.Bytes(), "", "  "), json.Unmarshal(served.Body.Bytes(), &doc)); err != nil {
		t.Fatal(err)
	}
	docpage.CheckFile(t, referenceDir+"openapi.json", indented.String()+"\n", *update)

	var operations, objects strings.Builder
	for _, at := range slices.Sorted(maps.Keys(doc.Paths)) {
		for _, method := range slices.Sorted(maps.Keys(doc.Paths[at])) {
			fmt.Fprintf(&operations, "### %s %s\n\n%s", strings.ToUpper(method), at, doc.Paths[at][method].section())
		}
	}
	for _, name := range slices.Sorted(maps.Keys(doc.Components.Schemas)) {
		object := doc.Components.Schemas[name]
		if object.OpenEnum != nil {
			text := object.Description + " The values are " + strings.Join(object.OpenEnum, ", ") + "."
			fmt.Fprintf(&objects, "### %s\n\n%s", name, docpage.Prose(text))
			continue
		}
		fmt.Fprintf(&objects, "### %s\n\n%s", name, docpage.Header("Field", "Type", "Description"))
		for _, field := range slices.Sorted(maps.Keys(object.Properties)) {
			s, required := object.Properties[field], slices.Contains(object.Required, field)
			objects.WriteString(docpage.Row("`"+field+"`", s.describe(required), docpage.Escape(s.Description)))
		}
		objects.WriteString("\n")
	}
	parts := map[string]string{"operations": operations.String(), "objects": objects.String()}
	docpage.CheckParts(t, referenceDir+"http.md", parts, *update)
}

func TestDocumentSuitsGenerators(t *testing.T) {
	t.Parallel()
	schemas := NewServer(Config{Log: slog.New(slog.DiscardHandler)}).newDocument().Components.Schemas
	for _, name := range []string{"CheckResponse", "PartDecision", "KeyStatus", "StoredWindowException", "Problem"} {
		if schemas.Map()[name].AdditionalProperties != nil {
			t.Errorf("the response %s does not allow new fields", name)
		}
	}
	if schemas.Map()["WindowException"].AdditionalProperties == nil {
		t.Error("a part of a request allows unknown fields")
	}
	request := schemas.Map()["CheckRequest"]
	if request.AdditionalProperties == nil || request.Properties["cost"].Default != nil || len(request.Required) != 2 {
		t.Errorf("CheckRequest is %+v, want a closed object that needs only the policy and the key", request)
	}
	for name, field := range map[string]string{"RefundRequest": "charged_at_ms", "TopUpRequest": "reference"} {
		if !slices.Contains(schemas.Map()[name].Required, field) {
			t.Errorf("%s does not require %s", name, field)
		}
	}
	reason := schemas.SchemaFromRef(schemas.Map()["Decision"].Properties["reason"].Ref)
	for value, s := range map[string]*huma.Schema{
		"LIMIT": reason, "EXPIRED": schemas.Map()["Permit"].Properties["reason"], "leader": schemas.Map()["Health"].Properties["state"],
	} {
		if known, _ := s.Extensions[openEnum].([]any); s.Enum != nil || !slices.Contains(known, any(value)) {
			t.Errorf("got the enumeration %v and the known values %v, want only known values, with %s", s.Enum, known, value)
		}
	}
}

func (op apiOperation) section() string {
	text := docpage.Prose(op.Summary + ". " + op.Description)
	if len(op.RequestBody.Content) > 0 {
		text += "- Body: " + op.RequestBody.describe() + "\n"
	}
	for _, status := range slices.Sorted(maps.Keys(op.Responses)) {
		if status != "default" {
			text += "- Status " + status + ": " + op.Responses[status].describe() + "\n"
		}
	}
	method := strings.Replace(op.Method[strings.LastIndexByte(op.Method, '.')+1:], "/", ".", 1)
	if method == "Health.Check" {
		text += "- Roles: none is needed\n\n"
	} else {
		text += fmt.Sprintf("- Roles: those of [%s](grpc.md#%s)\n\n", method, strings.ToLower(strings.ReplaceAll(method, ".", "")))
	}
	if len(op.Parameters) == 0 {
		return text
	}
	text += docpage.Header("Parameter", "In", "Type", "Description")
	for _, p := range op.Parameters {
		text += docpage.Row("`"+p.Name+"`", p.In, p.Schema.describe(p.Required), docpage.Escape(p.Description))
	}
	return text + "\n"
}

func (b apiBody) describe() string {
	if s := b.Content["application/json"].Schema; s.Ref != "" {
		return s.describe(false)
	}
	if s := b.Content["application/x-ndjson"].Schema; s.Ref != "" {
		return "lines of " + s.describe(false)
	}
	return cmp.Or(b.Description, strings.Join(slices.Sorted(maps.Keys(b.Content)), " or "))
}

// describe returns the type of a value, with its range and its default.
func (s apiSchema) describe(required bool) string {
	text := fmt.Sprint(cmp.Or[any](s.Type, "any"))
	switch name := path.Base(s.Ref); {
	case s.Ref != "":
		text = fmt.Sprintf("[%s](#%s)", name, strings.ToLower(name))
	case s.Items != nil:
		text = "array of " + s.Items.describe(false)
	case s.OneOf != nil:
		text = strings.Join(convertAll(s.OneOf, func(one apiSchema) string { return one.describe(false) }), ", or ")
	case len(s.Enum) == 1:
		text = "`" + s.Enum[0] + "`"
	case s.Enum != nil || s.OpenEnum != nil:
		text = "one of `" + strings.Join(slices.Concat(s.Enum, s.OpenEnum), "`, `") + "`"
	case s.Minimum != nil && s.Maximum != nil:
		text += fmt.Sprintf(", %s to %s", s.Minimum, strings.Replace(string(s.Maximum), "9007199254740991", "2^53 − 1", 1))
	case s.Minimum != nil:
		text += fmt.Sprintf(", at least %s", s.Minimum)
	}
	if s.Default != nil {
		text += fmt.Sprintf(", default `%s`", strings.Trim(string(s.Default), `"`))
	}
	if required {
		text += ", required"
	}
	return text
}

// The table of errors in denials.md has the HTTP status of each gRPC code, and http.md explains each status.
func TestReferenceStatuses(t *testing.T) {
	t.Parallel()
	for _, row := range docpage.Rows(t, referenceDir+"denials.md", "## Errors") {
		for name := range strings.SplitSeq(row[1], ", ") {
			var code codes.Code
			if err := code.UnmarshalJSON([]byte(strconv.Quote(name))); err != nil {
				t.Fatal(err)
			}
			if want := strconv.Itoa(httpStatuses[code]); row[2] != "–" && !strings.Contains(row[2], want) {
				t.Errorf("%s: the page has the status %s, want %s", row[0], row[2], want)
			}
		}
	}
	var explained []string
	for _, row := range docpage.Rows(t, referenceDir+"http.md", "## Errors") {
		explained = append(explained, strings.Split(row[0], ", ")...)
	}
	for _, status := range slices.AppendSeq(slices.Collect(maps.Keys(defaultReasons)), maps.Values(httpStatuses)) {
		if !slices.Contains(explained, strconv.Itoa(status)) {
			t.Errorf("http.md does not explain the status %d", status)
		}
	}
}
