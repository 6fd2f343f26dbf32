package mutant

import (
	"cmp"
	"errors"
	"fmt"
	"go/ast"
	"go/parser"
	"go/scanner"
	"go/token"
	"os"
	"path/filepath"
	"slices"
)

// A sourceTree parses the packages of a checkout as they are needed.
type sourceTree struct {
	root     string
	fset     *token.FileSet
	packages map[string][]*sourceFile // by directory
}

type sourceFile struct {
	*token.File
	syntax *ast.File
	text   []byte
}

// A span is a part of a source file.
type span struct {
	file       *sourceFile
	start, end token.Pos
}

// locate returns the span that the code of an edit replaces, which is empty for an insertion.
func (t *sourceTree) locate(e Edit) (span, error) {
	text := cmp.Or(e.Replace, e.Before, e.After)
	if text != e.Replace+e.Before+e.After {
		return span{}, errors.New("an edit has at most one of replace, before and after")
	}
	declarations, err := t.findDeclarations(e.Package, e.Declaration)
	if err != nil {
		return span{}, err
	}
	found := declarations
	if text != "" {
		found = nil
		for _, d := range declarations {
			found = append(found, d.findText(text)...)
		}
	}
	switch {
	case len(declarations) == 0:
		return span{}, errors.New("there is no such declaration")
	case len(found) != 1:
		return span{}, fmt.Errorf("%q occurs %d times, but must occur once", cmp.Or(text, e.Declaration), len(found))
	}
	at := found[0]
	if e.Before != "" {
		at.end = at.start
	} else if e.Replace == "" {
		at.start = at.end
	}
	return at, nil
}

// findDeclarations returns the declarations of a name in a directory. Files with different build tags
// may each have one.
func (t *sourceTree) findDeclarations(dir, name string) (found []span, err error) {
	files, err := t.parsePackage(dir)
	for _, f := range files {
		for _, d := range f.syntax.Decls {
			if slices.Contains(declaredNames(d), name) {
				found = append(found, span{f, d.Pos(), d.End()})
			}
		}
	}
	return found, err
}

// parsePackage returns the Go files in a directory, including its tests, whatever their build tags.
func (t *sourceTree) parsePackage(dir string) ([]*sourceFile, error) {
	if files, ok := t.packages[dir]; ok {
		return files, nil
	}
	entries, err := os.ReadDir(filepath.Join(t.root, dir))
	if err != nil {
		return nil, err
	}
	var files []*sourceFile
	for _, entry := range entries {
		path := filepath.Join(t.root, dir, entry.Name())
		if filepath.Ext(path) != ".go" {
			continue
		}
		text, err := os.ReadFile(path)
		if err != nil {
			return nil, err
		}
		syntax, err := parser.ParseFile(t.fset, path, text, parser.SkipObjectResolution)
		if err != nil {
			return nil, err
		}
		files = append(files, &sourceFile{t.fset.File(syntax.FileStart), syntax, text})
	}
	t.packages[dir] = files
	return files, nil
}

// declaredNames returns the names by which an edit can refer to d. A group in parentheses has several.
func declaredNames(d ast.Decl) (names []string) {
	switch d := d.(type) {
	case *ast.FuncDecl:
		if d.Recv == nil {
			return []string{d.Name.Name}
		}
		for node := range ast.Preorder(d.Recv.List[0].Type) {
			if receiver, ok := node.(*ast.Ident); ok {
				return []string{receiver.Name + "." + d.Name.Name}
			}
		}
	case *ast.GenDecl:
		for _, spec := range d.Specs {
			switch spec := spec.(type) {
			case *ast.TypeSpec:
				names = append(names, spec.Name.Name)
			case *ast.ValueSpec:
				for _, name := range spec.Names {
					names = append(names, name.Name)
				}
			}
		}
	}
	return names
}

// findText returns the parts of s that consist of the same tokens as text.
func (s span) findText(text string) (found []span) {
	want, _ := scanTokens([]byte(text))
	tokens, offsets := scanTokens(s.file.text[s.file.Offset(s.start):s.file.Offset(s.end)])
	for i := 0; len(want) > 0 && i+len(want) <= len(tokens); i++ {
		if last := i + len(want) - 1; slices.Equal(tokens[i:last+1], want) {
			found = append(found, span{s.file, s.start + token.Pos(offsets[i]), s.start + token.Pos(offsets[last]+len(tokens[last]))})
		}
	}
	return found
}

// scanTokens returns the tokens of Go source and their offsets, without comments and implicit semicolons.
func scanTokens(text []byte) (tokens []string, offsets []int) {
	var s scanner.Scanner
	file := token.NewFileSet().AddFile("", -1, len(text))
	s.Init(file, text, nil, 0)
	for {
		pos, kind, literal := s.Scan()
		if kind == token.EOF {
			return tokens, offsets
		}
		if literal != "\n" {
			tokens, offsets = append(tokens, cmp.Or(literal, kind.String())), append(offsets, file.Offset(pos))
		}
	}
}
