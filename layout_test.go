package tkcoord_test

import (
	"go/ast"
	"go/parser"
	"go/token"
	"io/fs"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"
)

const module = "github.com/tkcoord/tkcoord"

// mayImport says which of our packages each directory may import, by prefix:
// imports point down. What is not listed here may be imported by nobody but
// itself.
var mayImport = map[string][]string{
	"access":     {"internal/secretfile"},
	"api":        {},
	"api/reason": {},
	"api/wire": {"api/reason", "api/tkcoordv1", "api/throttlekitv1", "fsm", "clock", "escrow", "strategy",
		"concurrency", "policy"},
	"internal/secretfile":  {},
	"internal/mutant":      {},
	"internal/memnet":      {},
	"internal/spelling":    {},
	"internal/wan":         {},
	"internal/debs":        {},
	"internal/ports":       {},
	"internal/testenv":     {},
	"internal/pki":         {},
	"internal/ca":          {"access", "internal/pki"},
	"internal/rpclimit":    {},
	"internal/edgehook":    {"api/tkcoordv1", "clock", "escrow"},
	"internal/private":     {"edge", "internal/edgehook"},
	"edge/internal":        {"edge", "api/tkcoordv1", "clock", "concurrency", "internal/private", "server/servertest"},
	"internal/deadline":    {},
	"internal/faulthook":   {"clock"},
	"internal/fakecluster": {"api", "fsm", "clock", "policy", "strategy"},
	"clock":                {"internal/mutant"},
	"escrow":               {"clock", "internal/mutant"},
	"forecast":             {"escrow", "clock"},
	"strategy":             {"escrow", "clock"},
	"concurrency":          {"escrow", "clock"},
	"policy":               {"escrow", "strategy", "concurrency", "clock", "internal/spelling"},
	"server": {"server/envoy", "server/monitor", "server/rpc", "server/tier", "federation", "transport",
		"access", "fsm", "escrow", "policy", "internal/pki"},
	"server/servertest": {"server", "internal/memnet", "edge", "transport", "fsm", "escrow/region", "policy"},
	"server/monitor":    {"strategy"},
	"fsm":               {"clock", "escrow", "strategy", "concurrency", "policy", "internal/mutant", "internal/deadline"},
	"edge": {"edge", "internal/secretfile", "escrow", "forecast", "concurrency", "clock", "api/reason",
		"api/tkcoordv1", "api/throttlekitv1", "internal/mutant", "internal/pki", "internal/edgehook", "internal/deadline"},
	"server/tier": {"edge", "escrow", "clock", "policy", "strategy", "internal/edgehook", "internal/private"},
	"server/envoy": {"server/envoy", "access", "internal/rpclimit", "api/envoyv1", "edge", "server/tier",
		"clock", "escrow", "strategy", "policy", "internal/mutant", "internal/edgehook", "internal/private", "internal/deadline"},
	"transport":            {"transport", "access", "fsm", "clock", "escrow", "policy", "internal/mutant", "internal/pki"},
	"transport/internal":   {},
	"transport/store":      {"transport/internal", "fsm", "internal/mutant"},
	"transport/gossip":     {"transport/internal"},
	"transport/stream":     {"transport/internal", "transport/store", "access", "fsm", "internal/pki"},
	"transport/membership": {"transport/internal", "transport/gossip", "transport/stream", "internal/mutant"},
	"server/rpc": {"api", "access", "internal/rpclimit", "internal/pki", "transport", "server/monitor",
		"fsm", "clock", "escrow", "strategy", "concurrency", "policy", "internal/mutant"},
	"federation": {"api", "transport", "fsm", "forecast", "clock", "escrow", "concurrency", "policy", "internal/mutant",
		"internal/deadline"},
	"cmd": {"cmd", "server", "federation", "internal/wan", "internal/ports", "internal/secretfile",
		"internal/pki", "access", "api", "server/rpc", "server/tier", "transport", "edge", "server/monitor", "fsm",
		"clock", "escrow", "strategy", "concurrency", "policy", "internal/faulthook", "internal/ca", "internal/spelling"},
	"jepsen": {"jepsen", "internal/fakecluster", "internal/ports", "internal/testenv", "federation",
		"access", "cmd", "api", "server/rpc", "transport", "edge", "fsm", "clock", "escrow", "strategy", "concurrency",
		"policy", "internal/mutant", "internal/faulthook", "internal/edgehook", "internal/private", "internal/deadline",
		"internal/ca", "internal/pki"},
	"deploy":   {},
	"examples": {"edge"},
	"interop":  {"edge", "internal/ports", "internal/debs", "internal/testenv", "jepsen/host", "jepsen/history"},
}

// pure are the packages that are values in, values out.
var pure = []string{"clock", "escrow", "forecast", "strategy", "concurrency", "policy", "fsm", "internal/deadline"}

// doubles are those of them that compute in IEEE doubles, as the ThrottleKit
// contract does, in an order that is the same on every architecture. policy
// only holds such numbers, and what forecast computes is nobody's replicated state.
var doubles = []string{"forecast", "strategy", "concurrency", "policy"}

// impure is what they must not know. escrow's leases use sync/atomic: they are
// spent by many goroutines of an edge.
var impure = []string{
	"time", "os", "net", "net/http", "math/rand", "math/rand/v2", "crypto/rand", "sync", "sync/atomic",
	"log", "log/slog", "context", "runtime", "unsafe",
}

// place returns the entry of mayImport that a directory belongs to, the longest
// one that fits.
func place(dir string) string {
	best := ""
	for p := range mayImport {
		if (dir == p || strings.HasPrefix(dir, p+"/")) && len(p) > len(best) {
			best = p
		}
	}
	return best
}

// TestLayout reads the imports of every file and holds them against the rules.
func TestLayout(t *testing.T) {
	files := 0
	err := filepath.WalkDir(".", func(path string, d fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		if d.IsDir() && (strings.HasPrefix(d.Name(), ".") && path != "." || d.Name() == "testdata" || path == "tools") {
			return fs.SkipDir
		}
		if d.IsDir() || !strings.HasSuffix(path, ".go") || strings.HasSuffix(path, "_test.go") {
			return nil
		}
		files++
		checkFile(t, filepath.ToSlash(path))
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
	if files < 50 {
		t.Fatalf("only %d files were read", files)
	}
}

func checkFile(t *testing.T, path string) {
	src, err := os.ReadFile(path)
	if err != nil {
		t.Fatal(err)
	}
	f, err := parser.ParseFile(token.NewFileSet(), path, src, 0)
	if err != nil {
		t.Fatal(err)
	}
	dir := filepath.ToSlash(filepath.Dir(path))
	p := place(dir)
	if p == "" {
		t.Errorf("%s lies in no place of the layout: say in mayImport what it may know", path)
		return
	}
	core := slices.Contains(pure, p)
	for _, spec := range f.Imports {
		name, _ := strconv.Unquote(spec.Path.Value)
		if ours, ok := strings.CutPrefix(name, module+"/"); ok && !allowed(p, dir, ours) {
			t.Errorf("%s imports %s: %s may import %v", path, ours, p, mayImport[p])
		}
		if core && (slices.Contains(impure, name) || strings.HasPrefix(name, "google.golang.org/")) &&
			!(p == "escrow" && name == "sync/atomic") {
			t.Errorf("%s imports %q: the core is values in, values out", path, name)
		}
	}
	if core {
		checkCore(t, path, f, slices.Contains(doubles, p))
	}
}

func allowed(p, dir, ours string) bool {
	if ours == dir || place(ours) == p {
		return true
	}
	for _, m := range mayImport[p] {
		if ours == m || strings.HasPrefix(ours, m+"/") {
			return true
		}
	}
	return false
}

// checkCore refuses goroutines and channels in the core, and floating point
// unless it is allowed there: replicas must agree bit for bit, on every
// architecture.
func checkCore(t *testing.T, path string, f *ast.File, doubles bool) {
	ast.Inspect(f, func(n ast.Node) bool {
		switch n := n.(type) {
		case *ast.GoStmt:
			t.Errorf("%s starts a goroutine", path)
		case *ast.ChanType, *ast.SelectStmt:
			t.Errorf("%s uses channels", path)
		case *ast.Ident:
			if n.Name == "float64" && !doubles || n.Name == "float32" {
				t.Errorf("%s uses %s: the ledger's arithmetic is integral", path, n.Name)
			}
		case *ast.BasicLit:
			if n.Kind == token.FLOAT && !doubles {
				t.Errorf("%s has the floating-point number %s", path, n.Value)
			}
		}
		return true
	})
}
