package httpapi

import (
	"net/http"
	"path/filepath"
	"strings"
	"testing"

	"github.com/tkcoord/tkcoord/internal/testing/testenv"
)

const loopback = "127.0.0.1"

// python returns the interpreter of an environment with the packages of a requirements file.
func python(t *testing.T, name, requirements string) string {
	text := read(t, requirements)
	return filepath.Join(cached(t, name, text, func(dir string) {
		run(t, dir, "python3", "-m", "venv", ".")
		run(t, dir, "bin/python", "-m", "pip", "install", "--quiet", "-r", write(t, dir, "requirements.txt", text))
	}), "bin/python")
}

// readExample returns a program in the directory examples. The program must name no address beyond this machine.
func readExample(t *testing.T, name string) string {
	text := read(t, "examples/"+name)
	testenv.RequireLocal(t, "examples/"+name, text)
	return text
}

// The tests that run these programs need -long. This test checks their addresses without running them.
func TestProgramsAreLocal(t *testing.T) {
	for _, name := range []string{"fastapi/app.py", "express/store.js", "express/app.js"} {
		readExample(t, name)
	}
}

// exampleEnv returns the settings of an example. Nothing listens at the first URL, so the example must try the next.
func (c *cluster) exampleEnv(t *testing.T) []string {
	return []string{"TKCOORD_URLS=http://" + freeAddress(t) + ",http://" + strings.Join(c.api, ",http://"), "TKCOORD_TOKEN=" + clientToken}
}

// changeKey changes a key through the API, as a support tool would.
func (c *cluster) changeKey(t *testing.T, verb, body string) {
	t.Helper()
	send(t, loopback, "http://"+c.api[0]+"/v1/keys/"+verb, body, "Authorization: Bearer "+operatorToken).want(t, http.StatusOK)
}

// schemathesis draws valid and invalid requests from the OpenAPI document, and checks the responses against it.
func TestSchemathesis(t *testing.T) {
	needLong(t)
	interpreter := python(t, "schemathesis", "interop/httpapi/requirements.txt")
	c, dir := startCluster(t, false), t.TempDir()
	write(t, dir, "schemathesis.toml", read(t, "interop/httpapi/schemathesis.toml"))
	write(t, dir, "hooks.py", read(t, "interop/httpapi/hooks.py"))
	t.Log(run(t, dir, filepath.Join(filepath.Dir(interpreter), "schemathesis"), "run", "http://"+c.api[0]+"/openapi.json",
		"--header=Authorization: Bearer "+operatorToken, "--no-color"))
}
