package repotest

import (
	"fmt"
	"go/ast"
	"go/token"
	"os"
	"path"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/policy/strategy"
)

// constantOf returns the name of a reason's Go constant, such as ReasonTooLarge.
func constantOf(r strategy.Reason) string {
	name := "Reason"
	for word := range strings.FieldsSeq(strings.ReplaceAll(r.String(), "_", " ")) {
		name += word[:1] + strings.ToLower(word[1:])
	}
	return name
}

// TestReasonsAreListed checks the files that list every denial reason and cannot read the table of reasons.
func TestReasonsAreListed(t *testing.T) {
	const generated = "regenerate the file as CONTRIBUTING.md describes"
	// In line, $NAME, $NUMBER and $CONSTANT stand for the forms of the reason.
	for _, place := range []struct{ path, line, advice string }{
		{"api/proto/throttlekit/v1/rate_limiter.proto", "REASON_$NAME = $NUMBER;", "add it to the enum Reason"},
		{"api/throttlekitv1/rate_limiter.pb.go", `$NUMBER: "REASON_$NAME"`, generated},
		{"edge/decision.go", "$CONSTANT = strategy.$CONSTANT", "export the constant"},
		{"server/console/assets/console.css", ".$NAME { --color:", "give the reason a color in the charts"},
		{"docs/reference/denials.md", "| `$NAME` |", "add a row to the table of reasons"},
		{"docs/reference/openapi.json", `"$NAME"`, generated},
		{"clients/python/src/tkcoord/models.py", `"$NAME"`, generated},
		{"clients/typescript/src/schema.ts", `"$NAME"`, generated},
	} {
		text, err := os.ReadFile(filepath.Join(repositoryRoot, place.path))
		if err != nil {
			t.Fatal(err)
		}
		aligned := regexp.MustCompile(` +`).ReplaceAllString(string(text), " ")
		for r := strategy.ReasonNone + 1; r < strategy.NumReasons; r++ {
			forms := strings.NewReplacer("$NAME", r.String(), "$NUMBER", fmt.Sprint(uint8(r)), "$CONSTANT", constantOf(r))
			line := forms.Replace(place.line)
			if r.String() != "" && !strings.Contains(aligned, line) { // Package strategy reports a reason without a name.
				t.Errorf("%s lacks %q: %s", place.path, line, place.advice)
			}
		}
	}
}

// countingReasons are the reasons that the strategies and the state machine may compare, because a counter gives them and later
// stages of a charge refine them.
var countingReasons = []string{"ReasonLimit", "ReasonTooLarge", "ReasonLeasedElsewhere", "ReasonFairShare"}

// aboutOneReason maps the other functions that may compare with single reasons to why they do.
var aboutOneReason = map[string]string{
	"commandsText":       "It names other commands for each reason.",
	"explainDecision":    "It has another text for each reason.",
	"awaitCheck":         "Only TOO_LARGE depends on the cost of a meter's check.",
	"testForDenial":      "It lists the two denials that a leader gives without the log. The log decides all others.",
	"statusUnderLimit":   "Only TOO_MANY_KEYS depends on the other keys of a policy.",
	"isOverCountedLimit": "Only TOO_MANY_KEYS takes the place of LIMIT for a count that has started from an estimate.",
	"spendWithheld":      "Only a denial with TOO_MANY_KEYS may be due to withheld units.",
	"recordCall":         "The result \"unavailable\" of the metric is named after its reason.",
	"watchHub":           "The series of LIMIT exists before the first denial, so that a query finds it.",
}

// TestReasonsAreNotCompared keeps comparisons with single reasons out of the product. Such a comparison silently treats a new
// reason like no other one.
func TestReasonsAreNotCompared(t *testing.T) {
	isUsed := map[string]bool{}
	for _, file := range sourceFiles(t) {
		dir := path.Dir(file.path)
		isTool := slices.ContainsFunc([]string{"jepsen", "interop", "examples"}, func(root string) bool { return inTree(dir, root) })
		if isTool || strings.HasSuffix(file.path, "_test.go") {
			continue
		}
		counts := dir == "fsm" || dir == "policy/strategy"
		for _, decl := range file.Decls {
			function, ok := decl.(*ast.FuncDecl)
			if !ok {
				continue
			}
			for _, reason := range comparedReasons(function) {
				switch name := function.Name.Name; {
				case counts && slices.Contains(countingReasons, reason.Name):
				case aboutOneReason[name] != "":
					isUsed[name] = true
				default:
					t.Errorf("%s: %s compares with %s: ask strategy.PropertiesOf for a property, or list the function in aboutOneReason",
						file.fset.Position(reason.Pos()), name, reason.Name)
				}
			}
		}
	}
	for name := range aboutOneReason {
		if !isUsed[name] {
			t.Errorf("%s compares with no reason: remove it from aboutOneReason", name)
		}
	}
}

// comparedReasons returns the constants of reasons, except ReasonNone, that a function uses with == or !=, or as a case of a switch.
func comparedReasons(function *ast.FuncDecl) (found []*ast.Ident) {
	var operands []ast.Expr
	ast.Inspect(function, func(node ast.Node) bool {
		switch node := node.(type) {
		case *ast.BinaryExpr:
			if node.Op == token.EQL || node.Op == token.NEQ {
				operands = append(operands, node.X, node.Y)
			}
		case *ast.CaseClause:
			operands = append(operands, node.List...)
		}
		return true
	})
	var constants []string
	for r := strategy.ReasonNone + 1; r < strategy.NumReasons; r++ {
		constants = append(constants, constantOf(r))
	}
	for _, operand := range operands {
		for node := range ast.Preorder(operand) {
			if name, ok := node.(*ast.Ident); ok && slices.Contains(constants, name.Name) {
				found = append(found, name)
			}
		}
	}
	return found
}
