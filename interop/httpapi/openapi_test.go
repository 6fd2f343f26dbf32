package httpapi

import (
	"bytes"
	"encoding/json"
	"io"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"path/filepath"
	"strings"
	"sync"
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

// generatorVersion is the version of openapi-generator.
const generatorVersion = "7.27.0"

// A Java client is generated with the command of the quickstart, and makes every operation of the document.
func TestGeneratedJavaClient(t *testing.T) {
	needLong(t)
	const options = "-g java --library native"
	if !strings.Contains(read(t, "docs/developers/quickstart.md"), options) {
		t.Errorf("the quickstart does not recommend the options %s", options)
	}
	generator := filepath.Join(cached(t, "openapi-generator", generatorVersion, func(dir string) {
		run(t, dir, "mvn", "-q", "-B", "dependency:copy", "-DoutputDirectory=.",
			"-Dartifact=org.openapitools:openapi-generator-cli:"+generatorVersion)
	}), "openapi-generator-cli-"+generatorVersion+".jar")
	c, dir := startCluster(t, false), t.TempDir()
	document := send(t, loopback, "http://"+c.api[0]+"/openapi.json", "").want(t, http.StatusOK).body
	write(t, dir, "openapi.json", document)
	log := run(t, dir, append([]string{"java", "-jar", generator, "generate", "-i", "openapi.json"}, strings.Fields(options)...)...)
	for line := range strings.Lines(log) {
		if strings.Contains(line, "ERROR") {
			t.Errorf("the generator has logged an error: %s", line)
		}
	}
	run(t, dir, "mvn", "-q", "-B", "compile", "dependency:copy-dependencies", "-DincludeScope=compile")
	write(t, dir, "Calls.java", read(t, "interop/httpapi/testdata/java/Calls.java"))
	for _, unsetFields := range []string{"omit", "null"} {
		t.Run(unsetFields, func(t *testing.T) {
			url := requireAllOperations(t, document, laterVersion(c.api[0]))
			run(t, dir, "java", "-cp", "target/classes:target/dependency/*", "Calls.java", url, operatorToken, unsetFields)
		})
	}
}

// laterVersion returns a proxy for a node whose responses have a field and a reason that the document lacks.
func laterVersion(address string) http.Handler {
	return &httputil.ReverseProxy{
		Rewrite: func(r *httputil.ProxyRequest) {
			r.Out.URL.Scheme, r.Out.URL.Host = "http", address
			r.Out.Header["X-Forwarded-For"] = r.In.Header["X-Forwarded-For"]
		},
		ModifyResponse: func(res *http.Response) error {
			body, err := io.ReadAll(res.Body)
			body = bytes.ReplaceAll(body, []byte(`"reason":"BLOCKED"`), []byte(`"reason":"ADDED_LATER","added_later":1`))
			_ = res.Body.Close()
			res.Body = io.NopCloser(bytes.NewReader(body))
			res.Header.Del("Content-Length")
			return err
		},
	}
}

// requireAllOperations serves handler, and returns its URL. The test fails unless each operation of the OpenAPI document is
// called before the test ends.
func requireAllOperations(t *testing.T, document string, handler http.Handler) (url string) {
	var api struct{ Paths map[string]map[string]any }
	check(t, json.Unmarshal([]byte(document), &api))
	var uncalled sync.Map
	mux := http.NewServeMux()
	for path, operations := range api.Paths {
		for method := range operations {
			pattern := strings.ToUpper(method) + " " + path
			uncalled.Store(pattern, true)
			mux.HandleFunc(pattern, func(w http.ResponseWriter, r *http.Request) {
				uncalled.Delete(pattern)
				handler.ServeHTTP(w, r)
			})
		}
	}
	server := httptest.NewServer(mux)
	t.Cleanup(func() {
		server.Close()
		for pattern := range uncalled.Range {
			t.Errorf("%s was not called", pattern)
		}
	})
	return server.URL
}
