package policy

import (
	"fmt"
	"regexp"
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/internal/testing/docpage"
)

// The tables of keys in docs/reference/policies.md are generated from the JSON Schema, which
// schema_test.go compares with the parser.
func TestReferenceKeys(t *testing.T) {
	schema, parts := readSchema(t), map[string]string{}
	for _, name := range []string{"file", "strategy", "policy", "size", "leasing", "concurrency", "adaptive", "rule"} {
		columns := []string{"Key", "Value", "Default", "Meaning"}
		if name == "strategy" || name == "policy" {
			columns = append(columns, "Applies to")
		}
		parts[name] = docpage.Header(columns...)
		for _, p := range schema.properties(name) {
			if p.Ref != "" { // The key is in the table of the definition that it refers to.
				continue
			}
			meaning, appliesTo, _ := strings.Cut(p.Description, " Applies to ")
			def := ""
			if p.Default != nil {
				def = "`" + strings.Trim(string(p.Default), `"`) + "`"
			}
			appliesTo = strings.Replace(strings.TrimSuffix(appliesTo, "."), ", and is required", " (required)", 1)
			parts[name] += docpage.Row([]string{"`" + p.key + "`", p.describeValue(), def, meaning, appliesTo}[:len(columns)]...)
		}
	}
	docpage.CheckParts(t, policiesPage, parts, *update)
}

// describeValue returns the type and the range of a property.
func (p *schemaNode) describeValue() string {
	var words, alternatives []string
	for i := range p.AnyOf {
		alternatives = append(alternatives, p.AnyOf[i].describeValue())
	}
	for _, v := range p.Enum {
		if word := fmt.Sprintf("`%v`", v); !strings.Contains(strings.Join(words, ""), word) {
			words = append(words, word)
		}
	}
	switch {
	case alternatives != nil:
		return strings.Join(alternatives, ", or ")
	case words != nil:
		return strings.Join(words, ", ")
	case p.Pattern != "":
		return "duration"
	case p.Type == "object" || p.Ref != "":
		return "map"
	case p.Minimum != nil && p.Maximum != nil:
		return p.Type + ", " + describeBound(*p.Minimum) + " to " + describeBound(*p.Maximum)
	}
	text := p.Type
	for i, bound := range []*float64{p.Minimum, p.ExclusiveMinimum, p.Maximum, p.ExclusiveMaximum} {
		if bound != nil {
			text += ", " + []string{"at least", "above", "at most", "below"}[i] + " " + describeBound(*bound)
		}
	}
	return text
}

var ungroupedDigits = regexp.MustCompile(`^(\d+)(\d{3})`)

func describeBound(x float64) string {
	if x == 1<<53-1 {
		return "2^53 − 1"
	}
	text := formatNumber(x)
	for ungroupedDigits.MatchString(text) {
		text = ungroupedDigits.ReplaceAllString(text, "$1,$2")
	}
	return text
}
