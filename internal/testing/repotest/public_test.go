package repotest

import (
	"go/importer"
	"go/token"
	"go/types"
	"io"
	"net/url"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
)

// TestPublicSignatures checks that a user can name every type that the public packages lead to, and
// can rely on it. Such a type must belong to a public package, have an alias in one, or be listed as
// stable in docs/reference/stability.md.
func TestPublicSignatures(t *testing.T) {
	t.Parallel()
	page, err := os.ReadFile(filepath.Join(repositoryRoot, "docs/reference/stability.md"))
	if err != nil {
		t.Fatal(err)
	}
	w := apiWalker{t: t, page: string(page), aliased: map[*types.TypeName]bool{}, visited: map[types.Type]bool{}}
	w.public = importPublicPackages(t)
	var exported []types.Object
	for _, p := range w.public {
		for _, name := range p.Scope().Names() {
			if token.IsExported(name) {
				exported = append(exported, p.Scope().Lookup(name))
			}
		}
	}
	for _, o := range exported {
		if _, isType := o.(*types.TypeName); isType {
			if named, ok := types.Unalias(o.Type()).(*types.Named); ok {
				w.aliased[named.Obj()] = true
			}
		}
	}
	for _, o := range exported {
		w.walk(o.Type(), o.Pkg().Name()+"."+o.Name())
	}
	if len(w.visited) < 1000 {
		t.Errorf("only %d types were visited", len(w.visited))
	}
}

// importPublicPackages returns the stable packages. It reads the compiler's export data, because the
// checker of TestMapOrder knows no other modules, and so would miss a type argument of iter.Seq.
func importPublicPackages(t *testing.T) (public []*types.Package) {
	files := map[string]string{}
	imports := importer.ForCompiler(token.NewFileSet(), "gc", func(path string) (io.ReadCloser, error) { return os.Open(files[path]) })
	const format = "{{if .GoFiles}}{{.ImportPath}}={{urlquery .Export}}{{end}}"
	paths := slices.DeleteFunc(goList(t, "./edge/...", "./api/...", "./server/servertest"), func(path string) bool {
		return isInternal(path) || path == module+"/edge/embedded"
	})
	for _, line := range goList(t, append([]string{"-export", "-f", format}, paths...)...) {
		path, file, _ := strings.Cut(line, "=")
		files[path], _ = url.QueryUnescape(file)
		p, err := imports.Import(path)
		if err != nil {
			t.Fatal(err)
		}
		public = append(public, p)
	}
	return public
}

func isInternal(importPath string) bool { return strings.Contains(importPath+"/", "/internal/") }

// An apiWalker visits the types that a user reaches from the exported names of the public packages.
type apiWalker struct {
	t      *testing.T
	public []*types.Package
	// page is the text of stability.md.
	page string
	// aliased has the types for which a public package exports a name, either their own or an alias.
	aliased map[*types.TypeName]bool
	visited map[types.Type]bool
}

// walk checks typ and all types that it leads to. via says how a user reaches typ.
func (w *apiWalker) walk(typ types.Type, via string) {
	typ = types.Unalias(typ)
	if w.visited[typ] {
		return
	}
	w.visited[typ] = true
	switch typ := typ.(type) {
	case *types.Named:
		for argument := range typ.TypeArgs().Types() {
			w.walk(argument, via)
		}
		if p := typ.Obj().Pkg(); p != nil && inTree(p.Path(), module) {
			w.checkName(typ, via)
			w.walkMembers(typ, via)
		}
	case *types.Map:
		w.walk(typ.Key(), via)
		w.walk(typ.Elem(), via)
	case interface{ Elem() types.Type }: // This is a pointer, a slice, an array or a channel.
		w.walk(typ.Elem(), via)
	case *types.Signature:
		for _, v := range slices.Concat(slices.Collect(typ.Params().Variables()), slices.Collect(typ.Results().Variables())) {
			w.walk(v.Type(), via)
		}
	case *types.TypeParam:
		w.walk(typ.Constraint(), via)
	case *types.Union:
		for term := range typ.Terms() {
			w.walk(term.Type(), via)
		}
	case *types.Struct:
		w.walkFields(typ, via)
	case *types.Interface:
		for embedded := range typ.EmbeddedTypes() {
			w.walk(embedded, via)
		}
		w.walkMethods(typ, via)
	}
}

// walkMembers walks the definition and the methods of a type of this module.
func (w *apiWalker) walkMembers(typ *types.Named, via string) {
	w.walk(typ.Underlying(), via)
	w.walkMethods(types.NewPointer(typ), via)
}

// walkMethods walks the exported methods of typ, including the promoted ones.
func (w *apiWalker) walkMethods(typ types.Type, via string) {
	for method := range types.NewMethodSet(typ).Methods() {
		if method.Obj().Exported() {
			w.walk(method.Type(), via+"."+method.Obj().Name())
		}
	}
}

// walkFields walks the exported fields of typ, including those that an unexported embedded struct promotes.
func (w *apiWalker) walkFields(typ *types.Struct, via string) {
	for field := range typ.Fields() {
		if field.Exported() {
			w.walk(field.Type(), via+"."+field.Name())
		} else if field.Embedded() {
			embedded := types.Unalias(field.Type())
			if pointer, ok := embedded.(*types.Pointer); ok {
				embedded = pointer.Elem()
			}
			w.walk(embedded.Underlying(), via)
		}
	}
}

// checkName reports a type of this module that a user cannot name, or must not rely on.
func (w *apiWalker) checkName(typ *types.Named, via string) {
	o := typ.Obj()
	name := o.Pkg().Name() + "." + o.Name()
	switch {
	case w.aliased[o]:
	case !o.Exported() || isInternal(o.Pkg().Path()):
		w.t.Errorf("%s needs the type %s, which a user can neither import nor name by an alias", via, name)
	case !strings.Contains(w.page, "`"+name+"`"):
		w.t.Errorf("%s needs the type %s, which docs/reference/stability.md does not list as stable", via, name)
	}
}
