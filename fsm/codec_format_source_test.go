package fsm

import (
	"cmp"
	"fmt"
	"go/ast"
	"go/constant"
	"go/importer"
	"go/parser"
	"go/token"
	"go/types"
	"io"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"
)

// This file reads the decoders from the source, for the lists of codec_format_list_test.go. Encoded examples would not
// suffice, because the author of a new field would have to remember to add one.

// A program is the source of this package and of the packages of this module that it imports, except generated code.
type program struct {
	info types.Info
	fsm  *types.Package
	// declarations has the *ast.FuncDecl or the *ast.ValueSpec of each function, method, variable and constant.
	declarations map[types.Object]ast.Node
}

type importerFunc func(path string) (*types.Package, error)

func (f importerFunc) Import(path string) (*types.Package, error) { return f(path) }

// listPackages runs go list without build tags, and returns the tab-separated fields of each line.
func listPackages(t *testing.T, args ...string) (lines [][]string) {
	cmd := exec.CommandContext(t.Context(), "go", append([]string{"list", "-tags="}, args...)...)
	cmd.Stderr = os.Stderr
	out, err := cmd.Output()
	if err != nil {
		t.Fatal(err)
	}
	for line := range strings.Lines(string(out)) {
		lines = append(lines, strings.Split(strings.TrimSpace(line), "\t"))
	}
	return lines
}

// loadProgram type-checks the program. Unlike loadPackage, it resolves imports, because limits are constants of other packages.
func loadProgram(t *testing.T) *program {
	const module = "github.com/tkcoord/tkcoord/"
	var own [][]string
	var others []string
	for _, pkg := range listPackages(t, "-deps", "-f", "{{.ImportPath}}\t{{.Dir}}{{range .GoFiles}}\t{{.}}{{end}}", ".") {
		name, isOwn := strings.CutPrefix(pkg[0], module)
		if isOwn && !strings.HasPrefix(name, "api/") {
			own = append(own, pkg)
		} else {
			others = append(others, pkg[0])
		}
	}
	exports := map[string]string{}
	for _, pkg := range listPackages(t, append([]string{"-export", "-f", "{{.ImportPath}}\t{{.Export}}"}, others...)...) {
		exports[pkg[0]] = pkg[len(pkg)-1]
	}
	fset, checked := token.NewFileSet(), map[string]*types.Package{}
	compiled := importer.ForCompiler(fset, "gc", func(path string) (io.ReadCloser, error) { return os.Open(exports[path]) })
	conf := types.Config{Importer: importerFunc(func(path string) (*types.Package, error) {
		if pkg := checked[path]; pkg != nil {
			return pkg, nil
		}
		return compiled.Import(path)
	})}
	p := &program{declarations: map[types.Object]ast.Node{}, info: types.Info{
		Types: map[ast.Expr]types.TypeAndValue{}, Defs: map[*ast.Ident]types.Object{}, Uses: map[*ast.Ident]types.Object{},
	}}
	for _, pkg := range own { // Each package follows its imports, so this one is the last.
		var files []*ast.File
		for _, name := range pkg[2:] {
			f, err := parser.ParseFile(fset, filepath.Join(pkg[1], name), nil, parser.SkipObjectResolution)
			if err != nil {
				t.Fatal(err)
			}
			files = append(files, f)
		}
		result, err := conf.Check(pkg[0], fset, files, &p.info)
		if err != nil {
			t.Fatal(err)
		}
		checked[pkg[0]], p.fsm = result, result
		if result.Name() == "cow" { // The layout of the tables in memory is not part of a format.
			continue
		}
		for _, f := range files {
			ast.Inspect(f, p.addDeclaration)
		}
	}
	return p
}

// addDeclaration records n if it declares a function, variables or constants. Otherwise it returns true, for ast.Inspect.
func (p *program) addDeclaration(n ast.Node) bool {
	switch n := n.(type) {
	case *ast.FuncDecl:
		p.declarations[p.info.Defs[n.Name]] = n
	case *ast.ValueSpec:
		for _, name := range n.Names {
			p.declarations[p.info.Defs[name]] = n
		}
	default:
		return true
	}
	return false
}

// uses returns the objects that n names.
func (p *program) uses(n ast.Node) (all []types.Object) {
	for n := range ast.Preorder(n) {
		id, _ := n.(*ast.Ident)
		switch obj := p.info.Uses[id].(type) {
		case nil:
		case *types.Func:
			all = append(all, obj.Origin())
		default:
			all = append(all, obj)
		}
	}
	return all
}

// typeName returns the name of t or of the type that t points to, or "" if it has none.
func typeName(t types.Type) string {
	if pointer, ok := t.(*types.Pointer); ok {
		t = pointer.Elem()
	}
	if named, ok := types.Unalias(t).(*types.Named); ok {
		return named.Obj().Name()
	}
	return ""
}

// receiverName returns the name of the type of which obj is a method, or "".
func receiverName(obj types.Object) string {
	if f, ok := obj.(*types.Func); ok && f.Signature().Recv() != nil {
		return typeName(f.Signature().Recv().Type())
	}
	return ""
}

// nameOf returns the name of obj with its receiver, and with its package unless that is this one.
func (p *program) nameOf(obj types.Object) string {
	name := strings.TrimPrefix(receiverName(obj)+"."+obj.Name(), ".")
	if obj.Pkg() != p.fsm {
		return obj.Pkg().Name() + "." + name
	}
	return name
}

// readerTypes are the names of the types that hold undecoded bytes, in any package.
var readerTypes = []string{"reader", "recordReader", "decoder", "zoneReader"}

// isDecoder reports whether all statements of obj belong in the list. That holds for the methods of a reader, the methods of a
// loader that get a reader, the users of a reader in other packages, and the functions that decode numbers
// of the format with the package binary.
func (p *program) isDecoder(obj types.Object) bool {
	n, receiver := p.declarations[obj], receiverName(obj)
	if slices.Contains(readerTypes, receiver) || receiver == "loader" && takesReader(obj) || obj.Pkg() != p.fsm && p.usesReader(n) {
		return true
	}
	usesBinary := func(names ...string) bool {
		return slices.ContainsFunc(p.uses(n), func(x types.Object) bool {
			return x.Pkg() != nil && x.Pkg().Path() == "encoding/binary" && slices.Contains(names, x.Name())
		})
	}
	return usesBinary("Uvarint", "Varint") || usesBinary("LittleEndian") && usesBinary("Uint16", "Uint32", "Uint64")
}

// takesReader reports whether obj is a function with a reader as a parameter.
func takesReader(obj types.Object) bool {
	f, ok := obj.(*types.Func)
	return ok && slices.ContainsFunc(slices.Collect(f.Signature().Params().Variables()), func(v *types.Var) bool {
		return slices.Contains(readerTypes, typeName(v.Type()))
	})
}

// usesReader reports whether n uses a reader for more than its error.
func (p *program) usesReader(n ast.Node) (found bool) {
	ast.Inspect(n, func(n ast.Node) bool {
		if field, ok := n.(*ast.SelectorExpr); ok && field.Sel.Name == "err" {
			return false
		}
		if id, ok := n.(*ast.Ident); ok && p.info.Uses[id] != nil {
			found = found || slices.Contains(readerTypes, typeName(p.info.Uses[id].Type()))
		}
		return !found
	})
	return found
}

// A decoderPrinter prints decoders as they run for one format. It prints constants as their values, names the field of each element of
// a struct, and leaves out comments, the texts of errors, and the branches of other formats.
type decoderPrinter struct {
	*program
	format Format
	// printsAll is false in a function that does more than decoding. Only the statements that use a reader are printed then.
	printsAll bool
	// gated has the names that occur in the code which depends on the format.
	gated map[string]bool
}

// printDeclaration returns the lines for the declaration of obj. There are none if it decodes nothing.
func (p *decoderPrinter) printDeclaration(obj types.Object) []string {
	var text string
	p.printsAll = p.isDecoder(obj)
	switch n := p.declarations[obj].(type) {
	case *ast.FuncDecl:
		if p.printsAll || takesReader(obj) {
			text = p.statements(n.Body.List...)
		}
	case *ast.ValueSpec:
		if p.usesReader(n) {
			text = p.list(n.Values)
		}
	}
	return strings.FieldsFunc(text, func(c rune) bool { return c == '\n' })
}

func indent(text string) string { return strings.ReplaceAll(text, "\n", "\n\t") }

// statements prints each statement after a line break.
func (p *decoderPrinter) statements(all ...ast.Stmt) (text string) {
	for _, s := range all {
		if s != nil && (p.printsAll || p.usesReader(s)) {
			text += p.statement(s)
		}
	}
	return text
}

func (p *decoderPrinter) statement(s ast.Stmt) (text string) {
	switch s := s.(type) {
	case *ast.AssignStmt:
		operator := " " + strings.TrimPrefix(s.Tok.String(), ":") + " "
		if len(s.Lhs) != len(s.Rhs) {
			return "\n" + p.list(s.Lhs) + operator + p.list(s.Rhs)
		}
		for i := range s.Lhs {
			text += "\n" + p.expression(s.Lhs[i]) + operator + p.expression(s.Rhs[i])
		}
	case *ast.DeclStmt:
		declaration := s.Decl.(*ast.GenDecl)
		for _, spec := range declaration.Specs {
			if v, ok := spec.(*ast.ValueSpec); ok && declaration.Tok == token.VAR && len(v.Values) > 0 {
				text += "\n" + v.Names[0].Name + " = " + p.list(v.Values)
			}
		}
	case *ast.ExprStmt:
		return "\n" + p.expression(s.X)
	case *ast.IncDecStmt:
		return "\n" + p.expression(s.X) + s.Tok.String()
	case *ast.DeferStmt:
		return "\ndefer " + p.expression(s.Call)
	case *ast.BranchStmt:
		return "\n" + s.Tok.String()
	case *ast.ReturnStmt:
		return "\n" + strings.TrimSpace("return "+p.list(s.Results))
	case *ast.BlockStmt:
		return p.statements(s.List...)
	case *ast.IfStmt:
		return p.statements(s.Init) + p.ifStatement(s)
	case *ast.ForStmt:
		return p.statements(s.Init) + "\nwhile " + cmp.Or(p.expression(s.Cond), "true") + indent(p.statements(s.Body, s.Post))
	case *ast.RangeStmt:
		return "\nfor each of " + p.expression(s.X) + indent(p.statements(s.Body))
	case *ast.SwitchStmt:
		return p.statements(s.Init) + "\n" + strings.TrimSpace("switch "+p.expression(s.Tag)) + p.statements(s.Body)
	case *ast.CaseClause:
		if s.List == nil {
			return "\ndefault" + indent(p.statements(s.Body...))
		}
		return "\ncase " + p.list(s.List) + indent(p.statements(s.Body...))
	default:
		panic(fmt.Sprintf("a decoder has an %T, which decoderPrinter.statement must learn to print", s))
	}
	return text
}

func (p *decoderPrinter) ifStatement(s *ast.IfStmt) string {
	if p.dependsOnFormat(s.Cond) {
		p.markGated(s)
		value := p.evaluate(s.Cond)
		if value != nil && constant.BoolVal(value) {
			return p.statements(s.Body)
		}
		// An older format refuses a newer value, as the release that did not know the value has done.
		refusesValue := len(s.Body.List) == 1 && strings.HasSuffix(p.statement(s.Body.List[0]), ".fail(...)")
		if value != nil || refusesValue {
			return p.statements(s.Else)
		}
	}
	text := "\nif " + p.expression(s.Cond) + indent(p.statements(s.Body))
	if otherwise := p.statements(s.Else); otherwise != "" {
		text += "\nelse" + indent(otherwise)
	}
	return text
}

func (p *decoderPrinter) list(all []ast.Expr) string {
	var texts []string
	for _, e := range all {
		texts = append(texts, p.expression(e))
	}
	return strings.Join(texts, ", ")
}

func (p *decoderPrinter) expression(e ast.Expr) string {
	if e == nil {
		return ""
	}
	if value := p.evaluate(e); value != nil && typeName(p.info.TypeOf(e)) != "Format" {
		return formatConstant(value)
	}
	switch e := e.(type) {
	case *ast.BinaryExpr:
		return p.expression(e.X) + " " + e.Op.String() + " " + p.expression(e.Y)
	case *ast.UnaryExpr:
		return e.Op.String() + p.expression(e.X)
	case *ast.ParenExpr:
		return "(" + p.expression(e.X) + ")"
	case *ast.StarExpr:
		return "*" + p.expression(e.X)
	case *ast.SelectorExpr:
		return p.expression(e.X) + "." + e.Sel.Name
	case *ast.IndexExpr:
		return p.expression(e.X) + "[" + p.expression(e.Index) + "]"
	case *ast.SliceExpr:
		return p.expression(e.X) + "[" + p.expression(e.Low) + ":" + p.expression(e.High) + "]"
	case *ast.FuncLit:
		return "func {" + indent(p.statements(e.Body)) + "\n}"
	case *ast.CompositeLit:
		return p.literal(e)
	case *ast.CallExpr:
		name := p.expression(e.Fun)
		if isMessage := strings.HasSuffix(name, ".fail") || strings.HasPrefix(name, "fmt.") || name == "errors.New"; isMessage {
			return name + "(...)"
		}
		return name + "(" + p.list(slices.DeleteFunc(slices.Clone(e.Args), func(arg ast.Expr) bool {
			_, isFunction := p.info.TypeOf(arg).(*types.Signature)
			return isFunction && !p.printsAll && !p.usesReader(arg)
		})) + ")"
	}
	return types.ExprString(e)
}

// literal prints each element on a line of its own.
func (p *decoderPrinter) literal(e *ast.CompositeLit) string {
	var text string
	for i, value := range e.Elts {
		var key string
		if pair, ok := value.(*ast.KeyValueExpr); ok {
			key, value = p.expression(pair.Key)+": ", pair.Value
		} else if fields, ok := p.info.TypeOf(e).Underlying().(*types.Struct); ok {
			key = fields.Field(i).Name() + ": "
		}
		if p.printsAll || p.usesReader(value) {
			element := *p
			element.printsAll = p.printsAll || key == "read: " // That function of a command, a table or a reply only decodes.
			text += "\n" + key + element.expression(value)
		}
	}
	if text == "" {
		return "{}"
	}
	return "{" + indent(text) + "\n}"
}

// formatConstant prints a value, and abbreviates the large limits that are at or just below a power of two.
func formatConstant(value constant.Value) string {
	if n := constant.ToInt(value); n.Kind() == constant.Int && constant.BitLen(n) > 16 {
		bits, one := uint(constant.BitLen(n)), constant.MakeInt64(1)
		switch {
		case constant.Compare(n, token.EQL, constant.Shift(one, token.SHL, bits-1)):
			return fmt.Sprintf("2^%d", bits-1)
		case constant.Compare(constant.BinaryOp(n, token.ADD, one), token.EQL, constant.Shift(one, token.SHL, bits)):
			return fmt.Sprintf("(2^%d-1)", bits)
		}
	}
	return value.ExactString()
}

func (p *decoderPrinter) dependsOnFormat(e ast.Expr) bool {
	return slices.ContainsFunc(p.uses(e), func(obj types.Object) bool { return typeName(obj.Type()) == "Format" })
}

func (p *decoderPrinter) markGated(n ast.Node) {
	for _, obj := range p.uses(n) {
		if obj.Pkg() != nil {
			p.gated[p.nameOf(obj)], p.gated[fieldKey(obj.Name())] = true, true
		}
	}
}

// evaluate returns the value of e if it depends only on constants and on the format, and otherwise nil. The format is any field with
// the name format, and the receiver of a method of Format.
func (p *decoderPrinter) evaluate(e ast.Expr) constant.Value {
	if value := p.info.Types[e].Value; value != nil {
		return value
	}
	switch e := ast.Unparen(e).(type) {
	case *ast.SelectorExpr:
		if e.Sel.Name == "format" {
			return constant.MakeInt64(int64(p.format))
		}
	case *ast.Ident:
		if v, ok := p.info.Uses[e].(*types.Var); ok && v.Kind() == types.RecvVar && typeName(v.Type()) == "Format" {
			return constant.MakeInt64(int64(p.format))
		}
	case *ast.UnaryExpr:
		if x := p.evaluate(e.X); x != nil && e.Op == token.NOT {
			return constant.UnaryOp(e.Op, x, 0)
		}
	case *ast.BinaryExpr:
		x, y := p.evaluate(e.X), p.evaluate(e.Y)
		switch {
		case x != nil && (e.Op == token.LAND || e.Op == token.LOR):
			if constant.BoolVal(x) == (e.Op == token.LOR) {
				return x
			}
			return y
		case x != nil && y != nil && e.Op.Precedence() == token.EQL.Precedence():
			return constant.MakeBool(constant.Compare(x, e.Op, y))
		}
	case *ast.CallExpr:
		if p.info.Types[e.Fun].IsType() {
			return p.evaluate(e.Args[0])
		}
		if method, ok := e.Fun.(*ast.SelectorExpr); ok && len(e.Args) == 0 && receiverName(p.info.Uses[method.Sel]) == "Format" {
			body := p.declarations[p.info.Uses[method.Sel]].(*ast.FuncDecl).Body
			p.markGated(body)
			return p.evaluateBody(body.List)
		}
	}
	return nil
}

// evaluateBody is like evaluate for the result of a function that consists of return statements, and of if statements around them.
func (p *decoderPrinter) evaluateBody(body []ast.Stmt) constant.Value {
	switch s := body[0].(type) {
	case *ast.ReturnStmt:
		return p.evaluate(s.Results[0])
	case *ast.IfStmt:
		switch condition := p.evaluate(s.Cond); {
		case condition == nil || s.Else != nil:
		case constant.BoolVal(condition):
			return p.evaluateBody(s.Body.List)
		default:
			return p.evaluateBody(body[1:])
		}
	}
	return nil
}
