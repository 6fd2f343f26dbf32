package repotest

import (
	"go/ast"
	"go/parser"
	"go/token"
	"go/types"
	"io/fs"
	"os"
	"path"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"testing"
)

const module = "github.com/tkcoord/tkcoord"

// repositoryRoot is the path from this package's directory, in which its tests run, to the top directory.
const repositoryRoot = "../../.."

// domain lists the packages that define limits and their arithmetic.
const domain = "clock escrow concurrency policy policy/strategy"

// domainAndAPI adds the packages with the messages of the APIs, and those that convert them.
const domainAndAPI = domain + " api server/httpapi/jsonv1 policy/policyproto fsm/wire"

// callBasics lists the packages that every step of a call may use. Of package decide, they all need the type Request.
const callBasics = "fsm transport internal/security/access server/admission server/catalog server/decide server/internal"

// mayImport maps a directory to the project's packages that its non-test files may import, separated
// by spaces. A key or a package stands for its whole directory tree, apart from separateTrees, and the
// longest matching key applies. A directory may always import the packages under its own key, and
// those in everywhere.
var mayImport = map[string]string{
	// What lies below everything else. The packages of internal that are not listed import nothing of the project.
	"api":                         "",
	"clock":                       "",
	"internal/capacity":           "internal/loglimit",
	"internal/health":             "api/tkcoordv1 internal/capacity",
	"internal/nodeclient":         "api/reason api/tkcoordv1",
	"internal/security/access":    "internal/policyset internal/security/secretfile",
	"internal/security/ca":        "internal/security/access internal/security/pki",
	"internal/security/handshake": "internal/security/pki",
	"internal/security/pki":       "internal/security/secretfile",
	"internal/security/preauth":   "internal/capacity internal/deadline internal/security/handshake",

	// The deterministic core.
	"escrow":          "clock",
	"escrow/forecast": "clock escrow",
	"concurrency":     "clock escrow",
	"policy":          domain + " internal/policyset internal/spelling policy/timezone",
	"policy/strategy": "clock escrow",
	"fsm":             domain + " policy/policyproto internal/deadline internal/policyset",

	// The conversions of the core.
	"policy/policyproto":    domain + " api/tkcoordv1",
	"policy/timezone":       "escrow",
	"fsm/wire":              domain + " api policy/policyproto fsm internal/capacity policy/timezone",
	"server/httpapi/jsonv1": "escrow policy policy/strategy api/throttlekitv1 api/tkcoordv1",

	// The SDK.
	"edge": "clock escrow policy/strategy escrow/forecast concurrency api/reason api/tkcoordv1 " +
		"api/throttlekitv1 edge/internal/middleware internal/deadline edge/internal/hook internal/nodeclient internal/security/pki " +
		"internal/security/secretfile",
	"edge/embedded":            "api/tkcoordv1 clock edge edge/internal/hook",
	"edge/internal":            "clock concurrency api/tkcoordv1 edge edge/embedded server internal/testing/testcluster",
	"edge/internal/hook":       "clock escrow policy/strategy api/tkcoordv1",
	"edge/internal/middleware": "edge",

	// The Raft node, and its link to a parent.
	"transport": "clock escrow policy internal/security/access api/tkcoordv1 fsm transport internal/capacity " +
		"transport/internal/gather internal/security/handshake internal/health internal/loglimit internal/security/pki " +
		"internal/placement",
	"transport/callstream": "api/tkcoordv1 fsm transport internal/fairqueue transport/internal/gather",
	"transport/gossip": "transport/internal internal/security/handshake internal/loglimit " +
		"internal/security/preauth",
	"transport/internal":   "internal/loglimit",
	"transport/membership": "transport/internal transport/gossip transport/stream internal/loglimit internal/placement",
	"transport/store":      "fsm transport/internal",
	"transport/stream": "internal/security/access fsm transport/internal transport/store " +
		"internal/security/handshake internal/security/pki internal/security/preauth",
	"federation": domainAndAPI + " escrow/forecast fsm transport transport/callstream internal/deadline " +
		"internal/fairqueue",

	// The front ends. See also TestRequestPath.
	"server/rpc": domainAndAPI + " " + callBasics + " server/batch server/guard server/service server/route server/monitor " +
		"transport/callstream internal/security/pki server/internal/rpclimit",
	"server/httpapi": domainAndAPI + " edge fsm server/admission server/console server/decide server/guard " +
		"server/batch server/catalog server/service internal/security/preauth",
	"server/console": domainAndAPI + " internal/security/access server/guard server/service server/internal " +
		"server/monitor internal/health internal/capacity",
	"server/envoy": domain + " internal/security/access api/envoyv1 edge fsm server/admission server/decide " +
		"api/reason fsm/wire internal/linger server/internal/rpclimit",

	// The steps that all front ends share.
	"server/batch": domainAndAPI + " " + callBasics + " server/guard server/route",
	"server/guard": domainAndAPI + " " + callBasics + " internal/capacity internal/security/handshake " +
		"internal/deadline internal/loglimit internal/security/pki internal/security/preauth server/internal/rpclimit",
	"server/service": domainAndAPI + " " + callBasics + " server/route server/backup server/journal server/monitor " +
		"internal/capacity internal/health internal/security/pki",
	"server/decide":   domain + " api/reason api/tkcoordv1 fsm transport server/admission internal/linger",
	"server/upstream": domainAndAPI + " " + callBasics + " edge edge/embedded",
	"server/route": domainAndAPI + " " + callBasics + " server/queue transport/callstream internal/capacity " +
		"internal/health internal/security/pki internal/policyset server/internal/rpclimit",

	// The rest of the server.
	"server": domain + " internal/security/access api/envoyv1 api/tkcoordv1 edge fsm/wire federation fsm transport server " +
		"internal/security/handshake internal/health internal/security/pki internal/security/preauth",
	"server/admission": "api/reason fsm/wire transport internal/bound internal/capacity internal/loglimit",
	"server/catalog":   domainAndAPI + " fsm transport server/decide internal/policyset",
	"server/internal": domainAndAPI + " fsm transport server/admission server/decide internal/security/access " +
		"internal/capacity",
	"server/backup":    "clock policy fsm transport",
	"server/journal":   "clock escrow fsm transport server/backup",
	"server/monitor":   "policy policy/strategy",
	"server/nodelease": domain + " api/tkcoordv1 edge edge/embedded",
	"server/queue": domain + " api/tkcoordv1 fsm transport server/decide server/internal/rpcerr " +
		"internal/capacity",

	// The command line, and the programs that only it starts.
	"cmd": domainAndAPI + " internal/security/access edge federation fsm cmd/tkcoord/replay server transport " +
		"internal/security/ca internal/testing/faulthook internal/health internal/capacity internal/nodeclient internal/security/pki " +
		"internal/policyset internal/ports internal/security/secretfile internal/spelling server/envoy/gateway",
	"cmd/tkcoord/replay":   domain + " edge/clientip fsm server/envoy/descriptor",
	"server/envoy/gateway": "api policy policy/policyproto fsm/wire",

	// Test helpers. See also TestProductImportsNoTestHelper.
	"server/servertest":            "edge internal/testing/testcluster",
	"internal/testing":             "",
	"internal/testing/catest":      "internal/security/access internal/security/ca internal/security/pki",
	"internal/testing/fakecluster": domainAndAPI + " fsm",
	"internal/testing/fakecluster/fakenode": domainAndAPI + " fsm transport server/decide " +
		"internal/testing/fakecluster",
	"internal/testing/faulthook":   "clock",
	"internal/testing/testcluster": domainAndAPI + " edge fsm server transport internal/testing/memnet",

	// Programs that use the product from the outside.
	"examples": "edge",
	"interop": "edge jepsen/history jepsen/host internal/testing/debs internal/ports " +
		"internal/testing/testenv",
	"jepsen": domainAndAPI + " internal/security/access edge federation fsm server transport internal " +
		"edge/embedded",
}

// everywhere lists the leaf packages that every directory may import.
var everywhere = []string{"internal/bound"}

// separateTrees lists the packages that lie in their owner's directory, but that the permission to import the owner does not cover.
var separateTrees = []string{
	"escrow/forecast", "policy/policyproto", "policy/timezone", "fsm/wire", "edge/embedded", "transport/callstream",
	"server/envoy/gateway", "server/httpapi/jsonv1",
}

// layers lists the top-level directories of the product from the lowest to the highest.
var layers = strings.Fields("api clock internal escrow concurrency policy fsm edge transport federation server cmd")

// testHelpers lists the directories of the product's module that serve only tests.
var testHelpers = []string{"internal/testing", "server/servertest", "edge/internal/exampletest", "edge/internal/concurrencytest"}

// corePackages must be deterministic: they use no clock, I/O, randomness or concurrency.
var corePackages = strings.Fields(domain + " escrow/forecast fsm internal/bound internal/deadline")

// floatPackages are the core packages that may use float64. The ThrottleKit contract defines the
// strategies and the adaptive limit in IEEE doubles, with a fixed order of operations. Package policy
// only stores such numbers, and the results of package forecast are not replicated.
var floatPackages = []string{"escrow/forecast", "policy/strategy", "concurrency", "policy"}

// impureImports are forbidden in the core. The one exception is sync/atomic in package escrow, because
// many goroutines of an edge spend from one lease.
var impureImports = []string{
	"time", "os", "net", "net/http", "math/rand", "math/rand/v2", "crypto/rand", "sync", "sync/atomic",
	"log", "log/slog", "context", "runtime", "unsafe",
}

// A sourceFile is a parsed Go file of the repository.
type sourceFile struct {
	*ast.File
	path string // relative to the repository's root, with slashes
	text string
	fset *token.FileSet
}

func parseSource(t *testing.T, path, text string) sourceFile {
	t.Helper()
	fset := token.NewFileSet()
	file, err := parser.ParseFile(fset, path, text, parser.ParseComments|parser.SkipObjectResolution)
	if err != nil {
		t.Fatal(err)
	}
	return sourceFile{File: file, path: path, text: text, fset: fset}
}

// sourceFiles returns the Go files of all modules in the repository, whatever their build tags.
func sourceFiles(t *testing.T) []sourceFile {
	t.Helper()
	var files []sourceFile
	repository := os.DirFS(repositoryRoot)
	err := fs.WalkDir(repository, ".", func(name string, entry fs.DirEntry, err error) error {
		if err != nil {
			return err
		}
		hidden := name != "." && strings.HasPrefix(entry.Name(), ".")
		if entry.IsDir() && (hidden || entry.Name() == "testdata" || name == "tools") {
			return fs.SkipDir
		}
		if entry.IsDir() || !strings.HasSuffix(name, ".go") {
			return nil
		}
		text, err := fs.ReadFile(repository, name)
		if err != nil {
			return err
		}
		files = append(files, parseSource(t, name, string(text)))
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
	if len(files) < 50 {
		t.Fatalf("found only %d Go files", len(files))
	}
	return files
}

// TestLayout checks the imports of all non-test files against mayImport, and that the core is
// deterministic.
func TestLayout(t *testing.T) {
	for _, file := range sourceFiles(t) {
		if strings.HasSuffix(file.path, "_test.go") {
			continue
		}
		layer := layerOf(path.Dir(file.path))
		isCore := slices.Contains(corePackages, layer)
		for _, spec := range file.Imports {
			name, _ := strconv.Unquote(spec.Path.Value)
			if dir, ours := strings.CutPrefix(name, module+"/"); ours && !importAllowed(layer, dir) {
				t.Errorf("%s imports %s, but mayImport allows %s only %q", file.path, dir, layer, mayImport[layer])
			}
			impure := slices.Contains(impureImports, name) || strings.HasPrefix(name, "google.golang.org/")
			if isCore && impure && !(layer == "escrow" && name == "sync/atomic") {
				t.Errorf("%s imports %q, but the core must be deterministic", file.path, name)
			}
		}
		if isCore {
			checkDeterministic(t, file, slices.Contains(floatPackages, layer))
		}
	}
}

// TestLayers checks that no top-level directory of the product imports a higher one, whatever mayImport allows. In particular,
// internal imports only api and clock, so a package that needs more belongs in the directory of its owner.
func TestLayers(t *testing.T) {
	levelOf := func(name string) int {
		top, _, _ := strings.Cut(name, "/")
		return slices.Index(layers, top)
	}
	for _, file := range sourceFiles(t) {
		if strings.HasSuffix(file.path, "_test.go") || inAnyTree(file.path, testHelpers) {
			continue
		}
		level := levelOf(file.path)
		if level < 0 {
			if !inAnyTree(file.path, []string{"deploy", "examples", "interop", "jepsen"}) {
				t.Errorf("%s is in a top-level directory that layers does not list", file.path)
			}
			continue
		}
		for _, spec := range file.Imports {
			name, _ := strconv.Unquote(spec.Path.Value)
			dir, ours := strings.CutPrefix(name, module+"/")
			if imported := levelOf(dir); ours && (imported < 0 || imported > level) {
				t.Errorf("%s imports %s, but may import only from %v", file.path, dir, layers[:level+1])
			}
		}
	}
}

// requestPath lists the steps of a request in their order. The first step has the front ends.
var requestPath = [][]string{
	{"server/rpc", "server/httpapi", "server/console", "server/envoy"},
	{"server/batch"}, {"server/guard"}, {"server/service"}, {"server/decide"}, {"server/route", "server/upstream"}, {"transport"}, {"fsm"},
}

// stepOf returns the index of the step in requestPath that has dir, and the package of that step. step is -1 if there is none.
func stepOf(dir string) (step int, pkg string) {
	if inAnyTree(dir, separateTrees) {
		return -1, ""
	}
	for i, packages := range requestPath {
		for _, pkg := range packages {
			if inTree(dir, pkg) {
				return i, pkg
			}
		}
	}
	return -1, ""
}

// TestRequestPath checks that a request never returns to a package, whatever mayImport allows. No step imports an earlier
// one, and no front end imports another.
func TestRequestPath(t *testing.T) {
	exceptions := map[[2]string]bool{
		{"server/httpapi", "server/console"}: true, // The console shares the listener of the HTTP API.
		{"server/route", "server/decide"}:    true, // The router implements decide.Cluster, whose methods take the types of decide.
		{"server/upstream", "server/decide"}: true, // So does an edge process's way to its cluster.
	}
	for _, file := range sourceFiles(t) {
		if strings.HasSuffix(file.path, "_test.go") {
			continue
		}
		step, pkg := stepOf(path.Dir(file.path))
		isBelowServer := strings.HasPrefix(path.Dir(file.path), "server/")
		for _, spec := range file.Imports {
			name, _ := strconv.Unquote(spec.Path.Value)
			importedStep, imported := stepOf(strings.TrimPrefix(name, module+"/"))
			if importedStep < 0 || imported == pkg {
				continue
			}
			if step < 0 {
				isSharedStep := imported == "server/guard" || imported == "server/service" || imported == "server/route"
				if isBelowServer && isSharedStep {
					t.Errorf("%s imports %s, so requestPath must list its package", file.path, imported)
				}
				continue
			}
			if importedStep <= step && !exceptions[[2]string{pkg, imported}] {
				t.Errorf("%s imports %s, which does not come later on the path of a request", file.path, imported)
			}
		}
		if pkg != "server/route" {
			continue
		}
		for node := range ast.Preorder(file.File) {
			if selector, ok := node.(*ast.SelectorExpr); ok && types.ExprString(selector) == "decide.Decider" {
				t.Errorf("%s uses a decide.Decider, which comes earlier on the path of a request", file.path)
			}
		}
	}
}

// TestProductImportsNoTestHelper checks that only tests, other helpers and the test tools import the
// packages in internal/testing, whatever mayImport allows.
func TestProductImportsNoTestHelper(t *testing.T) {
	const helpers = "internal/testing"
	for _, file := range sourceFiles(t) {
		isTestTool := inAnyTree(file.path, testHelpers) || inAnyTree(file.path, []string{"jepsen", "interop"})
		isOnlyInFaultBuild := strings.HasPrefix(file.text, "//go:build faults\n")
		if isTestTool || isOnlyInFaultBuild || strings.HasSuffix(file.path, "_test.go") {
			continue
		}
		for _, spec := range file.Imports {
			if name, _ := strconv.Unquote(spec.Path.Value); inTree(name, module+"/"+helpers) {
				t.Errorf("%s is part of the product, but imports the test helper %s", file.path, name)
			}
		}
	}
}

// TestProductKnowsNoMutants checks that no code or comment outside the suites mentions the deliberate
// bugs or the artificial next log format, which jepsen/mutant inserts into a build.
func TestProductKnowsNoMutants(t *testing.T) {
	mention := regexp.MustCompile(`(?i)mutant|deliberate bug|nextformat`)
	for _, file := range sourceFiles(t) {
		if inTree(file.path, "jepsen") || inTree(file.path, "internal/testing/repotest") {
			continue
		}
		if word := mention.FindString(file.text); word != "" {
			t.Errorf("%s contains %q, but such code belongs in jepsen/mutant", file.path, word)
		}
	}
}

// TestOnlyTheServerListens checks that a node opens no listener of which the tests of package server do not know.
// They check that each listener bounds what a peer can take before it has authenticated.
func TestOnlyTheServerListens(t *testing.T) {
	known := []string{"server/network.go", "transport/gossip/transport.go"}
	listens := regexp.MustCompile(`^(net\.Listen(Config|Packet|TCP|UDP|Unix)?|net\.FileListener|tls\.Listen|` +
		`.*\.ListenAndServe\w*|memberlist\.NewNetTransport)$`)
	for _, file := range sourceFiles(t) {
		top, _, _ := strings.Cut(file.path, "/")
		isOfNode := slices.Contains([]string{"server", "transport", "federation"}, top) && !inTree(file.path, "server/envoy/gateway")
		if !isOfNode || strings.HasSuffix(file.path, "_test.go") ||
			slices.Contains(known, file.path) {
			continue
		}
		for node := range ast.Preorder(file.File) {
			if selector, ok := node.(*ast.SelectorExpr); ok && listens.MatchString(types.ExprString(selector)) {
				t.Errorf("%s uses %s: open the listener in server/network.go", file.path, types.ExprString(selector))
			}
		}
	}
}

// TestCommandLineUsesOwnAPI checks that the command line does not call the services of
// throttlekit.v1, which refuse some requests for compatibility.
func TestCommandLineUsesOwnAPI(t *testing.T) {
	for _, file := range sourceFiles(t) {
		if !inTree(file.path, "cmd") || strings.HasSuffix(file.path, "_test.go") {
			continue
		}
		for _, spec := range file.Imports {
			if name, _ := strconv.Unquote(spec.Path.Value); name == module+"/api/throttlekitv1" {
				t.Errorf("%s imports %s, but the command line must use the services of tkcoord.v1", file.path, name)
			}
		}
	}
}

// inTree reports whether dir is the directory root or lies below it.
func inTree(dir, root string) bool { return dir == root || strings.HasPrefix(dir, root+"/") }

// inAnyTree reports whether dir is in the tree of one of the roots.
func inAnyTree(dir string, roots []string) bool {
	return slices.ContainsFunc(roots, func(root string) bool { return inTree(dir, root) })
}

// layerOf returns the longest key of mayImport whose tree contains dir, or dir itself if there is none.
func layerOf(dir string) string {
	for layer := dir; layer != "."; layer = path.Dir(layer) {
		if _, ok := mayImport[layer]; ok {
			return layer
		}
	}
	return dir
}

// importAllowed reports whether the files of a layer may import the package in dir.
func importAllowed(layer, dir string) bool {
	if layerOf(dir) == layer || slices.Contains(everywhere, dir) {
		return true
	}
	permitted := strings.Fields(mayImport[layer])
	if i := slices.IndexFunc(separateTrees, func(root string) bool { return inTree(dir, root) }); i >= 0 {
		return slices.Contains(permitted, separateTrees[i])
	}
	return inAnyTree(dir, permitted)
}

// checkDeterministic reports goroutines, channels and floating point in a file of the core. Replicas
// must agree bit for bit on every architecture.
func checkDeterministic(t *testing.T, file sourceFile, allowFloat64 bool) {
	ast.Inspect(file.File, func(node ast.Node) bool {
		switch node := node.(type) {
		case *ast.GoStmt:
			t.Errorf("%s starts a goroutine", file.path)
		case *ast.ChanType, *ast.SelectStmt:
			t.Errorf("%s uses channels", file.path)
		case *ast.Ident:
			if node.Name == "float64" && !allowFloat64 || node.Name == "float32" {
				t.Errorf("%s uses %s, but its package must compute with integers", file.path, node.Name)
			}
		case *ast.BasicLit:
			if node.Kind == token.FLOAT && !allowFloat64 {
				t.Errorf("%s has the floating-point literal %s", file.path, node.Value)
			}
		}
		return true
	})
}
