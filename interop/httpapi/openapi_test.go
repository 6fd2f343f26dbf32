package httpapi

import (
	"path/filepath"
	"testing"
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
