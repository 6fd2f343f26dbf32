package repotest

import (
	"fmt"
	"go/ast"
	"go/token"
	"strings"
	"testing"
	"unicode/utf8"
)

// A line of Go has at most maxColumns columns, where a tab counts as tabColumns.
const (
	maxColumns = 140
	tabColumns = 4
)

// TestStyle checks the two rules of style that golangci-lint cannot check in all files: the length
// of lines, and the init statements of if and switch. The lint step of the gate runs this test.
func TestStyle(t *testing.T) {
	for _, file := range sourceFiles(t) {
		if ast.IsGenerated(file.File) {
			continue
		}
		for _, violation := range styleViolations(file) {
			t.Error(violation)
		}
	}
}

func TestStyleViolations(t *testing.T) {
	for _, test := range []struct {
		name, body string
		want       int
	}{
		{"declaration in if", "if err := f(); err != nil {}", 0},
		{"declaration in switch", "switch x := f(); {}", 0},
		{"assignment in if", "if err = f(); err != nil {}", 1},
		{"call in else if", "if a {} else if f(); b {}", 1},
		{"increment in switch", "switch n++; n {}", 1},
		{"call in type switch", "switch f(); x.(type) {}", 1},
		{"longest line", "\t//" + strings.Repeat("ρ", 134), 0},
		{"line too long", "\t//" + strings.Repeat("ρ", 135), 1},
	} {
		t.Run(test.name, func(t *testing.T) {
			file := parseSource(t, "p.go", "package p\nfunc _() {\n"+test.body+"\n}\n")
			if got := styleViolations(file); len(got) != test.want {
				t.Errorf("styleViolations = %q, want %d violations", got, test.want)
			}
		})
	}
}

// styleViolations returns one message, with its position, for each violation in the file.
func styleViolations(file sourceFile) []string {
	var violations []string
	for i, line := range strings.Split(file.text, "\n") {
		columns := utf8.RuneCountInString(line) + (tabColumns-1)*strings.Count(line, "\t")
		if columns > maxColumns {
			violations = append(violations, fmt.Sprintf("%s:%d: the line has %d columns, want at most %d",
				file.path, i+1, columns, maxColumns))
		}
	}
	ast.Inspect(file.File, func(node ast.Node) bool {
		var init ast.Stmt
		switch node := node.(type) {
		case *ast.IfStmt:
			init = node.Init
		case *ast.SwitchStmt:
			init = node.Init
		case *ast.TypeSwitchStmt:
			init = node.Init
		}
		if init != nil && !isShortDeclaration(init) {
			violations = append(violations, fmt.Sprintf("%s: the init statement is not a := declaration; put it on its own line",
				file.fset.Position(init.Pos())))
		}
		return true
	})
	return violations
}

func isShortDeclaration(stmt ast.Stmt) bool {
	assignment, ok := stmt.(*ast.AssignStmt)
	return ok && assignment.Tok == token.DEFINE
}
