package fsm

import (
	"cmp"
	"errors"
	"flag"
	"fmt"
	"go/ast"
	"go/constant"
	"go/types"
	"io/fs"
	"maps"
	"os"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/tkcoord/tkcoord/api/tkcoordv1"
	"github.com/tkcoord/tkcoord/internal/testing/testenv"
)

var recordsFormat = flag.Bool("record", false, "rewrite the list and the encodings of the newest log format, unless it is released")

// formatAdvice ends the message of each test that finds a changed format.
const formatAdvice = `
A replica of an earlier release would halt at such data, or misread it.

If no release has this format yet, record it again, and review the diff:

	go test ./fsm ./internal/testing/testcluster -run 'TestEncodings|TestRecordRelease' -record

Otherwise the change needs a new format. Increase NewestFormat, and make the decoder accept the new field or value only if
reader.format has it. MinFormat asks the decoder, so the leader then refuses a command with that field until all replicas can read
it. Then record the new format with the command above. See "Changing the log format" in docs/changing-the-code.md, which also says what
to do if you have only renamed or moved code.`

// TestEncodingsOfEachFormat compares what the decoders accept in each format with the format's list in testdata.
func TestEncodingsOfEachFormat(t *testing.T) {
	t.Parallel()
	source := loadProgram(t)
	for f := OldestFormat; f <= NewestFormat; f++ {
		got, gated := source.describeFormat(f)
		if mayRecord(t, f) {
			text := listHeader(f, testenv.UnreleasedVersion(t)) + listLegend + got.String()
			if err := os.WriteFile(listPath(f), []byte(text), 0o644); err != nil {
				t.Fatal(err)
			}
		}
		text, err := os.ReadFile(listPath(f))
		if err != nil {
			t.Fatalf("%v\n%s", err, formatAdvice)
		}
		want := parseFormatList(string(text))
		if f < NewestFormat {
			got.dropLaterAdditions(want, gated)
		}
		if diff := got.diff(want); diff != "" {
			t.Errorf("log format %d differs from %s (- the list, + the code):\n%s%s", f, listPath(f), diff, formatAdvice)
		}
	}
}

func listPath(f Format) string { return fmt.Sprintf("testdata/format%d.list", f) }

func listHeader(f Format, version string) string {
	return fmt.Sprintf("# Log format %d, which tkcoord %s introduces. TestEncodingsOfEachFormat derives this list.\n", f, version)
}

// listLegend follows the header of each list.
const listLegend = `#
# The first sections have the kinds of commands and records, the tags of optional fields, the values of
# enumerations, flags and masks, the fields of a policy, and the limits that a replica checks.
#
# Each section "decoder" has the steps of one function that reads bytes, in their order. The steps are its
# Go statements, with indentation for blocks, "while" and "for each" for loops, and values in place of
# constants. Statements that read nothing, and branches for other formats, are left out.
`

// mayRecord reports whether the test must rewrite the files of a format. That needs -record, and a format that is new in the version
// which the changelog calls unreleased.
func mayRecord(t *testing.T, f Format) bool {
	if !*recordsFormat || f != NewestFormat {
		return false
	}
	version := testenv.UnreleasedVersion(t)
	text, err := os.ReadFile(listPath(f))
	isNew := errors.Is(err, fs.ErrNotExist) || strings.HasPrefix(string(text), strings.TrimSpace(listHeader(f, version)))
	if version == "" || !isNew {
		t.Logf("log format %d is not recorded, because CHANGELOG.md has no unreleased version that introduces it", f)
		return false
	}
	return true
}

// A formatList describes a format. It has the lines of each section by the section's title.
type formatList map[string][]string

// sectionKinds has the first words of the titles, in the order in which the sections are printed.
var sectionKinds = []string{"commands", "records", "tags", "values", "message", "limits", "table", "decoder"}

func firstWord(line string) string {
	word, _, _ := strings.Cut(line, " ")
	return word
}

func (l formatList) addf(title, format string, args ...any) {
	l[title] = append(l[title], fmt.Sprintf(format, args...))
}

func (l formatList) titles() []string {
	rank := func(title string) int { return slices.Index(sectionKinds, firstWord(title)) }
	return slices.SortedFunc(maps.Keys(l), func(a, b string) int { return cmp.Or(rank(a)-rank(b), strings.Compare(a, b)) })
}

func (l formatList) String() string {
	var text strings.Builder
	for _, title := range l.titles() {
		fmt.Fprintf(&text, "\n%s\n\t%s\n", title, strings.Join(l[title], "\n\t"))
	}
	return text.String()
}

func parseFormatList(text string) formatList {
	l, title := formatList{}, ""
	for line := range strings.Lines(text) {
		if line, isIndented := strings.CutPrefix(strings.TrimRight(line, "\r\n"), "\t"); isIndented {
			l[title] = append(l[title], line)
		} else {
			title = line
		}
	}
	return l
}

// diff returns the lines of each section that differ from want.
func (l formatList) diff(want formatList) string {
	all := maps.Clone(want)
	maps.Copy(all, l)
	changes := formatList{}
	for title := range all {
		for before, after := want[title], l[title]; len(before)+len(after) > 0; {
			switch {
			case len(before) > 0 && len(after) > 0 && before[0] == after[0]:
				before, after = before[1:], after[1:]
			case len(before) > 0 && !slices.Contains(after, before[0]):
				changes.addf(title, "- %s", before[0])
				before = before[1:]
			default:
				changes.addf(title, "+ %s", after[0])
				after = after[1:]
			}
		}
	}
	return changes.String()
}

// dropLaterAdditions removes from l, which describes an older format, and from that format's list want, the lines that a later
// format may add or change. A name is gated if it occurs in code that depends on the format; see decoderPrinter.gated.
//
//   - A new section is dropped. Data can reach it only through a command or a decoder, and those must be unchanged.
//   - A new tag, record, limit or table entry is dropped for the same reason.
//   - A new value of an existing type, or a new field of a policy, is dropped only if it is gated. An unchanged decoder would accept it.
//   - A gated value or limit is dropped on both sides, because it may differ between formats.
func (l formatList) dropLaterAdditions(want formatList, gated map[string]bool) {
	for title := range l {
		switch kind := firstWord(title); {
		case want[title] == nil:
			delete(l, title)
		case kind != "commands" && kind != "decoder":
			needsGate := kind == "values" || kind == "message"
			want[title] = slices.DeleteFunc(want[title], func(line string) bool {
				return (kind == "values" || kind == "limits") && gated[firstWord(line)]
			})
			l[title] = slices.DeleteFunc(l[title], func(line string) bool {
				isGated := gated[firstWord(line)] || kind == "message" && gated[fieldKey(firstWord(line))]
				return !slices.Contains(want[title], line) && (isGated || !needsGate)
			})
		}
	}
}

// fieldKey returns the same string for the name of a field in Go and in protobuf, such as BlockFor and block_for_ms.
func fieldKey(name string) string {
	return "." + strings.ToLower(strings.ReplaceAll(strings.TrimSuffix(name, "_ms"), "_", ""))
}

// describeFormat returns the description of a format, and the set of the names that occur in code which depends on the format.
func (p *program) describeFormat(f Format) (formatList, map[string]bool) {
	l, printer := formatList{}, decoderPrinter{program: p, format: f, gated: map[string]bool{}}
	for obj := range p.declarations {
		if lines := printer.printDeclaration(obj); len(lines) > 0 {
			l["decoder "+p.nameOf(obj)] = lines
		}
	}
	l.addCommands(p, f)
	for _, t := range tables {
		l.addf("records", "%d: %s", t.kind(), t.recordName())
	}
	l.addMessage(new(tkcoordv1.Policy).ProtoReflect().Descriptor())
	l.addDeclarations(p)
	return l, printer.gated
}

func (l formatList) addCommands(p *program, f Format) {
	names := map[string]string{}
	for obj := range p.declarations {
		if c, ok := obj.(*types.Const); ok && c.Type() == p.fsm.Scope().Lookup("Kind").Type() {
			names[c.Val().String()] = c.Name()
		}
	}
	for kind, c := range commands {
		if c.run == nil || c.since > f {
			continue
		}
		line := fmt.Sprintf("%d: %s", kind, names[fmt.Sprint(kind)])
		for i, isAllowed := range []bool{c.allowsIdempotent, c.allowsAudited, c.usesCallerRoom} {
			if isAllowed {
				line += ", in " + []string{"Idempotent", "Audited", "OnBehalf"}[i]
			}
		}
		l.addf("commands", "%s", line)
	}
}

// addMessage adds a protobuf message, and the messages and enumerations within it.
func (l formatList) addMessage(m protoreflect.MessageDescriptor) {
	title := "message " + string(m.FullName())
	if l[title] != nil {
		return
	}
	for i := range m.Fields().Len() {
		field := m.Fields().Get(i)
		kind := field.Kind().String()
		if field.Message() != nil {
			kind = string(field.Message().Name())
		}
		if field.HasOptionalKeyword() || field.Cardinality() == protoreflect.Repeated {
			kind = field.Cardinality().String() + " " + kind
		}
		l.addf(title, "%s = %d: %s", field.Name(), field.Number(), kind)
		if field.Message() != nil {
			l.addMessage(field.Message())
		}
		for j := 0; field.Enum() != nil && j < field.Enum().Values().Len(); j++ {
			l.addf(title, "%s = %d", field.Enum().Values().Get(j).Name(), field.Enum().Values().Get(j).Number())
		}
	}
	slices.Sort(l[title])
}

// findChecks returns the declarations that decide which data a replica accepts: the decoders, the functions that validate commands and
// records, and everything that those use.
func (p *program) findChecks() map[types.Object]bool {
	found := map[types.Object]bool{}
	var visit func(obj types.Object)
	visit = func(obj types.Object) {
		if n := p.declarations[obj]; n != nil && !found[obj] {
			found[obj] = true
			if obj.Name() != "commands" && obj.Name() != "tables" { // Those lead to the whole state machine.
				for _, used := range p.uses(n) {
					visit(used)
				}
			}
		}
	}
	for obj, n := range p.declarations {
		if p.isDecoder(obj) || obj.Pkg() == p.fsm && obj.Name() == "Validate" {
			visit(obj)
		}
		for n := range ast.Preorder(n) {
			pair, ok := n.(*ast.KeyValueExpr)
			if ok && slices.Contains([]string{"read", "validate", "shards"}, types.ExprString(pair.Key)) {
				for _, used := range p.uses(pair.Value) {
					visit(used)
				}
			}
		}
	}
	return found
}

// addDeclarations adds all tags, the limits and tables that findChecks finds, and all values of the types that those checks use.
func (l formatList) addDeclarations(p *program) {
	checks, isChecked := p.findChecks(), map[types.Type]bool{}
	for obj := range checks {
		for _, used := range p.uses(p.declarations[obj]) {
			isChecked[used.Type()] = true
		}
	}
	byName := func(a, b types.Object) int { return strings.Compare(p.nameOf(a), p.nameOf(b)) }
	for _, obj := range slices.SortedFunc(maps.Keys(p.declarations), byName) {
		spec, _ := p.declarations[obj].(*ast.ValueSpec)
		c, isConstant := obj.(*types.Const)
		if !isConstant {
			if spec != nil && checks[obj] {
				l.addTable(p, obj, spec)
			}
			continue
		}
		named, _ := types.Unalias(c.Type()).(*types.Named)
		switch name := typeName(c.Type()); {
		case name == "Format", name == "Kind" && c.Pkg() == p.fsm:
			// Formats do not occur in commands, and addCommands lists the kinds.
		case name == "fieldTag":
			l.addf("tags", "%s = %s", c.Name(), c.Val())
		case named != nil && isChecked[named] && !slices.Contains(quantities, name):
			value := formatConstant(c.Val())
			isOtherValue := func(x types.Object) bool { return x != named.Obj() && x.Type() == c.Type() }
			if slices.ContainsFunc(p.uses(spec), isOtherValue) {
				value = types.ExprString(spec.Values[0]) // A mask stays the same line if a later format adds a flag.
			}
			l.addf("values of "+p.nameOf(named.Obj()), "%s = %s", p.nameOf(c), value)
		case checks[c] && !isMessage(c.Val()):
			l.addf("limits and other constants", "%s = %s", p.nameOf(c), formatConstant(c.Val()))
		}
	}
}

// quantities are the types whose constants are amounts. The constants of any other type are taken to be its possible values.
var quantities = []string{"Millis", "Credits", "Weight", "PPM", "Duration"}

// isMessage reports whether a constant is a text for people.
func isMessage(value constant.Value) bool {
	return value.Kind() == constant.String && strings.Contains(constant.StringVal(value), " ")
}

// addTable adds a variable if it is a list or a map of names, such as replyCodecs.
func (l formatList) addTable(p *program, obj types.Object, spec *ast.ValueSpec) {
	if len(spec.Values) != 1 {
		return
	}
	literal, ok := spec.Values[0].(*ast.CompositeLit)
	if _, isStruct := obj.Type().Underlying().(*types.Struct); !ok || isStruct {
		return
	}
	for i, value := range literal.Elts {
		key := fmt.Sprint(i)
		if pair, ok := value.(*ast.KeyValueExpr); ok {
			key, value = types.ExprString(pair.Key), pair.Value
		}
		switch value.(type) {
		case *ast.BasicLit, *ast.Ident, *ast.SelectorExpr:
			l.addf("table "+p.nameOf(obj), "%s: %s", key, types.ExprString(value))
		}
	}
}
