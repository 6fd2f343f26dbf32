package fsm

import (
	"go/ast"
	"go/parser"
	"go/token"
	"go/types"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"testing"
)

// enginePrefixes maps each engine type to the prefix of the files that may use its fields.
var enginePrefixes = map[string]string{
	"sessionEngine":     "session_",
	"keyEngine":         "keys_",
	"reservationEngine": "reservation_",
	"ledgerEngine":      "ledger_",
	"periodEngine":      "period_",
	"rateEngine":        "rate_",
	"sketchEngine":      "sketch_",
	"fairEngine":        "fair_",
	"penaltyEngine":     "penalty_",
	"concurrencyEngine": "concurrency_",
	"idempotencyEngine": "idempotency_",
	"sequenceEngine":    "sequence_",
	"auditEngine":       "audit_",
	"historyEngine":     "history_",
	"boundEngine":       "bounds_",
	"regionEngine":      "region_",
	"delegationEngine":  "delegation_",
	"homeEngine":        "home_",
}

// TestEngineBoundaries checks that only an engine's own files use its fields. The one exception is
// a method of the engine in a modelcheck_ file. Test files are not checked.
func TestEngineBoundaries(t *testing.T) {
	for _, v := range loadPackage(t, "").violations(t) {
		t.Errorf("%s uses %s: call a method of the engine instead", v.at, v.field)
	}
}

// TestEngineBoundariesFindViolations runs the check of TestEngineBoundaries on code that breaks the
// rule in several ways.
func TestEngineBoundariesFindViolations(t *testing.T) {
	const intruder = `package fsm
func direct(m *Machine) int { return m.fair.accounts.Len() }
func throughVariable(v *View) { e := &v.sketches; clear(e.sketches) }
func promoted(m *Machine) { m.regions.parent.Removed = true }
func literal() auditEngine { return auditEngine{last: 1} }
func (e *rateEngine) misplaced() int { return e.states.Len() }
func allowed(m *Machine) int { return m.sessions.count() }`
	var got []string
	for _, v := range loadPackage(t, intruder).violations(t) {
		if v.at.Filename == "extra.go" {
			got = append(got, v.field)
		}
	}
	want := []string{"fairEngine.accounts", "sketchEngine.sketches", "regionEngine.parent", "auditEngine.last", "rateEngine.states"}
	if !slices.Equal(got, want) {
		t.Errorf("found uses of %v, want %v", got, want)
	}
}

// A loadedPackage is the source of this package, without its tests, and its types.
type loadedPackage struct {
	fset  *token.FileSet
	files []*ast.File
	types *types.Package
	// uses and definitions are as in types.Info.
	uses, definitions map[*ast.Ident]types.Object
}

// emptyImporter imports every package as an empty one. The checks need only the declarations of
// this package, and type-checking its dependencies from source would take seconds.
type emptyImporter struct{}

func (emptyImporter) Import(name string) (*types.Package, error) {
	p := types.NewPackage(name, path.Base(name))
	p.MarkComplete()
	return p, nil
}

// loadPackage type-checks this package. If extra is not empty, it is the source of one more file,
// extra.go.
func loadPackage(t *testing.T, extra string) *loadedPackage {
	t.Helper()
	p := &loadedPackage{fset: token.NewFileSet(), uses: make(map[*ast.Ident]types.Object), definitions: make(map[*ast.Ident]types.Object)}
	parse := func(name string, src any) {
		f, err := parser.ParseFile(p.fset, name, src, parser.SkipObjectResolution)
		if err != nil {
			t.Fatal(err)
		}
		p.files = append(p.files, f)
	}
	names, err := filepath.Glob("*.go")
	if err != nil {
		t.Fatal(err)
	}
	for _, name := range names {
		if !strings.HasSuffix(name, "_test.go") {
			parse(name, nil)
		}
	}
	if extra != "" {
		parse("extra.go", extra)
	}
	// Each use of an imported name is an error, after which the type checker continues.
	conf := types.Config{Importer: emptyImporter{}, Error: func(error) {}}
	p.types, _ = conf.Check("fsm", p.fset, p.files, &types.Info{Uses: p.uses, Defs: p.definitions})
	return p
}

// fieldOwners maps each field of an engine, including promoted fields, to the name of the engine.
func (p *loadedPackage) fieldOwners(t *testing.T) map[types.Object]string {
	t.Helper()
	owners := make(map[types.Object]string)
	var addFields func(engine string, of types.Type)
	addFields = func(engine string, of types.Type) {
		for f := range of.Underlying().(*types.Struct).Fields() {
			owners[f] = engine
			if f.Embedded() {
				addFields(engine, f.Type())
			}
		}
	}
	for f := range p.types.Scope().Lookup("engines").Type().Underlying().(*types.Struct).Fields() {
		engine := f.Type().(*types.Named).Obj().Name()
		if enginePrefixes[engine] == "" {
			t.Fatalf("%s is missing from enginePrefixes", engine)
		}
		addFields(engine, f.Type())
	}
	return owners
}

// A violation is a use of an engine's field outside of the engine.
type violation struct {
	at    token.Position
	field string // such as "fairEngine.allocators"
}

func (p *loadedPackage) violations(t *testing.T) []violation {
	t.Helper()
	owners := p.fieldOwners(t)
	var found []violation
	for _, f := range p.files {
		file := p.fset.Position(f.Pos()).Filename
		for _, decl := range f.Decls {
			for n := range ast.Preorder(decl) {
				id, _ := n.(*ast.Ident)
				engine := owners[p.uses[id]]
				switch {
				case engine == "", strings.HasPrefix(file, enginePrefixes[engine]):
				case strings.HasPrefix(file, "modelcheck_") && isMethodOf(decl, engine):
				default:
					found = append(found, violation{p.fset.Position(id.Pos()), engine + "." + id.Name})
				}
			}
		}
	}
	return found
}

func isMethodOf(decl ast.Decl, typeName string) bool {
	f, ok := decl.(*ast.FuncDecl)
	return ok && f.Recv != nil && types.ExprString(f.Recv.List[0].Type) == "*"+typeName
}
