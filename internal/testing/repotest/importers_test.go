package repotest

import (
	"os/exec"
	"regexp"
	"strings"
	"testing"
)

var (
	// compiledFunction matches the line that begins the assembly listing of a function, and captures its name.
	compiledFunction = regexp.MustCompile(`(?m)^(\S.*) STEXT`)
	// typeArguments matches the type arguments in the name of an instantiated function.
	typeArguments = regexp.MustCompile(`\[.*\]`)
)

// Go compiles all methods of an instantiated generic type again in each package that can reach the
// type, even through unexported fields. Dozens of packages and tests reach a Machine or a Server, and
// the methods of cow.Table once doubled the time of a rebuild.
//
// If this test fails, turn the new methods into functions, as package cow does, or keep the value
// in a field of an interface type, as server.meterProvider does.
func TestImportersCompileLittle(t *testing.T) {
	t.Parallel()
	// The bounds are about a fifth above the numbers for Go 1.26.
	for importer, maxFunctions := range map[string]int{"machine": 920, "node": 2100} {
		functions := compileImporter(t, importer)
		if len(functions) == 0 || len(functions) > maxFunctions {
			t.Errorf("testdata/%s compiles %d functions, want 1 to %d", importer, len(functions), maxFunctions)
		}
		for _, name := range functions {
			method, isOfCow := strings.CutPrefix(name, module+"/fsm/internal/cow.")
			if isOfCow && method != "(*Table).Len" {
				t.Fatalf("testdata/%s compiles cow.%s for each type of table", importer, method)
			}
		}
	}
}

// compileImporter returns the name of each function that the compiler generates for a package in
// testdata, without its type arguments.
func compileImporter(t *testing.T, importer string) (functions []string) {
	t.Helper()
	assembly, err := exec.CommandContext(t.Context(), "go", "build", "-gcflags=-S", "./testdata/"+importer).CombinedOutput()
	if err != nil {
		t.Fatalf("compile testdata/%s: %v\n%s", importer, err, assembly)
	}
	for _, match := range compiledFunction.FindAllSubmatch(assembly, -1) {
		functions = append(functions, typeArguments.ReplaceAllString(string(match[1]), ""))
	}
	return functions
}
