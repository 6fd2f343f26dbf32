package httpapi

import (
	"cmp"
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"reflect"
	"slices"
	"strconv"
	"strings"

	"github.com/danielgtaylor/huma/v2"
	"github.com/danielgtaylor/huma/v2/queryparam"
)

// A parameter is a field of an operation's input that comes from the path, the query or a header.
type parameter struct {
	// Param is a copy, because the document may also call a parameter required that a queryChecker requires.
	huma.Param
	index []int
	// fallback is the field's tag "default".
	fallback string
}

// A queryChecker is an input with a rule for its query that the tags of its fields cannot express.
type queryChecker interface {
	// checkQuery is called after the parameters have been stored. It returns nil if query is valid.
	checkQuery(query url.Values) *Violation
}

// parametersOf finds the field of the input type t for each parameter that huma has derived from t.
func parametersOf(t reflect.Type, described []*huma.Param) []parameter {
	fields := reflect.VisibleFields(t)
	return convertAll(described, func(p *huma.Param) parameter {
		f := fields[slices.IndexFunc(fields, func(f reflect.StructField) bool {
			name, _, _ := strings.Cut(f.Tag.Get(p.In), ",")
			return name == p.Name
		})]
		return parameter{*p, f.Index, f.Tag.Get("default")}
	})
}

// bindParameters validates the parameters of r, and stores them in the struct that input points to.
func (op *operation) bindParameters(r *http.Request, input any) *Problem {
	violations := op.findUnknownParameters(r)
	if violations != nil {
		return problemWith(http.StatusUnprocessableEntity, violations...)
	}
	for i := range op.parameters {
		p := &op.parameters[i]
		for _, message := range p.bind(r, reflect.ValueOf(input).Elem().FieldByIndex(p.index)) {
			violations = append(violations, Violation{p.In + "." + p.Name, message})
		}
	}
	if checker, ok := input.(queryChecker); ok {
		if v := checker.checkQuery(r.URL.Query()); v != nil {
			violations = append(violations, *v)
		}
	}
	if violations != nil {
		return problemWith(http.StatusUnprocessableEntity, violations...)
	}
	return nil
}

// findUnknownParameters returns a violation for each name in the query that op does not have. In
// forward authentication, the query belongs to the end user's request and is ignored.
func (op *operation) findUnknownParameters(r *http.Request) (violations []Violation) {
	if op.forwardAuth || r.URL.RawQuery == "" {
		return nil
	}
	for name := range r.URL.Query() {
		if !slices.ContainsFunc(op.parameters, func(p parameter) bool { return p.In == "query" && p.Name == name }) {
			violations = append(violations, violationOf(&huma.ErrorDetail{Location: "query." + name, Message: "unknown query parameter"}))
		}
	}
	return violations
}

// bind stores the value that r has for p in field, and returns a message for each rule that the
// value breaks. An empty value is the same as an absent one.
func (p *parameter) bind(r *http.Request, field reflect.Value) (messages []string) {
	text := cmp.Or(p.textIn(r), p.fallback)
	if text == "" && p.Required {
		return []string{missingParameter(p.In)}
	}
	if text == "" {
		return nil
	}
	if p.Name == repeatableParameter {
		field.Set(reflect.ValueOf(r.URL.Query()[p.Name]))
	} else if err := parseInto(field, text); err != nil {
		return []string{err.Error()}
	}
	var v validation
	huma.Validate(nil, p.Schema, &v.path, huma.ModeWriteToServer, field.Interface(), &v.result) // The schema has no references.
	for _, violation := range v.violations() {
		messages = append(messages, violation.Message)
	}
	return messages
}

func missingParameter(in string) string { return "required " + in + " parameter is missing" }

func (p *parameter) textIn(r *http.Request) string {
	switch p.In {
	case "path":
		return r.PathValue(p.Name)
	case "header":
		return r.Header.Get(p.Name)
	}
	return queryparam.Get(r.URL.RawQuery, p.Name)
}

// parseInto stores the text of a parameter in field, which must be a string, a bool or an integer.
func parseInto(field reflect.Value, text string) error {
	switch field.Kind() {
	case reflect.String:
		field.SetString(text)
	case reflect.Bool:
		b, err := strconv.ParseBool(text)
		if err != nil {
			return errors.New("invalid boolean")
		}
		field.SetBool(b)
	default:
		n, err := strconv.ParseInt(text, 10, field.Type().Bits())
		if err != nil {
			return errors.New("invalid integer")
		}
		field.SetInt(n)
	}
	return nil
}

// repeatableParameter is the only query parameter that takes a list of values.
const repeatableParameter = "forget_usage"

// screenQuery refuses a query of which bindParameters would ignore a part.
func (op *operation) screenQuery(query string) *Problem {
	if query == "" {
		return nil
	}
	values, err := url.ParseQuery(query)
	if err != nil {
		return newProblem(http.StatusBadRequest, "the query is malformed, so percent-encode its values: "+err.Error())
	}
	for name, all := range values {
		if len(all) > 1 && name != repeatableParameter {
			return newProblem(http.StatusBadRequest, fmt.Sprintf("the query has the parameter %.64q more than once", name))
		}
	}
	for _, p := range op.parameters { // An empty parameter counts as absent, so ?dry_run= would apply a change.
		isEmpty := values.Has(p.Name) && values.Get(p.Name) == ""
		if isEmpty && !p.isFreeText() {
			return newProblem(http.StatusBadRequest, fmt.Sprintf("the query parameter %q needs a value", p.Name))
		}
	}
	return nil
}

// isFreeText reports whether the values of p are strings without an enumeration, such as names and keys.
func (p *parameter) isFreeText() bool {
	isString := p.Schema.Type == huma.TypeString || p.Name == repeatableParameter
	return isString && p.Schema.Enum == nil
}
