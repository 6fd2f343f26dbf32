// Package active selects the mutant of this process. The switches that package mutant inserts into
// the product call it, so it imports nothing of the project.
//
// A program that links this package exits during its initialization if TK_MUTANT names a mutant
// that the program does not contain. A suite would otherwise test the correct code instead.
package active

import (
	"fmt"
	"os"
	"slices"
)

// Variable is the environment variable that names the mutant. Its name does not begin with TKCOORD_,
// because the suites remove those variables from the environment of a node.
const Variable = "TK_MUTANT"

// inserted lists the mutants in this program. The overlay adds their names.
var inserted = []string{}

// Name is the name of the selected mutant, or "" if there is none.
var Name = os.Getenv(Variable)

func init() {
	if Name == "" || slices.Contains(inserted, Name) {
		return
	}
	problem := "this program has no such mutant"
	if len(inserted) == 0 {
		problem = "this program was built without the overlay of the mutants"
	}
	fmt.Fprintf(os.Stderr, "%s=%s: %s; see \"Mutants\" in CONTRIBUTING.md\n", Variable, Name, problem)
	os.Exit(2)
}

// Is reports whether the mutant with the given name is selected.
func Is(name string) bool { return name == Name }
