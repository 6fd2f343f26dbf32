package main

import (
	"path/filepath"
	"strings"
	"testing"
	"time"
)

func TestClientVersions(t *testing.T) {
	current := manifestVersion.FindStringSubmatch(readText(t, "../../clients/python/pyproject.toml"))[1]
	for version, ok := range map[string]bool{
		current: true, current + "+dirty": true, current + "-rc.1": false, "99.0.0": false, "99.0.0+dirty": false,
		"0.0.0-20260102030405-0123456789ab": true, "99.0.1-0.20260102030405-0123456789ab+dirty": true,
	} {
		for _, p := range clientPackages {
			if err := p.checkVersion("../..", version); (err == nil) != ok {
				t.Errorf("%s in the release %s: got %v, want success to be %t", p.dir, version, err, ok)
			}
		}
	}
	if extra := `bin = ["tkcoord-bin==` + current + `"]`; !strings.Contains(readText(t, "../../clients/python/pyproject.toml"), extra) {
		t.Errorf("pyproject.toml must have the line %s", extra)
	}
	t.Setenv("PATH", "") // The version must be refused before a tool runs.
	if _, err := buildClients("../..", &binary{version: "99.0.0"}, nil); err == nil || !strings.Contains(err.Error(), "the tag v99.0.0") {
		t.Errorf("got %v, want an error that names the tag", err)
	}
}

// The wheel and the tarball have checksums, and can be installed and imported. TestRelease checks that they are reproducible.
func TestClientPackages(t *testing.T) {
	requireLong(t, "python3", "node", "npm")
	t.Setenv("NODE_ENV", "production")
	t.Setenv("npm_config_ignore_scripts", "true")
	node := &binary{version: "0.0.0-20260102030405-0123456789ab", time: time.Unix(1767323045, 0)}
	clients, err := buildClients("../..", node, []target{sampleTarget("amd64")})
	if err != nil {
		t.Fatal(err)
	}
	files, err := pack(nil, nil, clients, "")
	if err != nil {
		t.Fatal(err)
	}
	dist := t.TempDir()
	if err := writeFiles(dist, files); err != nil {
		t.Fatal(err)
	}
	if err := checkReplaceable(dist); err != nil {
		t.Error(err)
	}
	t.Chdir(dist)
	t.Log(readText(t, "SHA256SUMS"))
	if checked := mustRun(t, "sha256sum", "--check", "--strict", "SHA256SUMS"); strings.Count(checked, ": OK") != 5 {
		t.Errorf("SHA256SUMS must cover two clients and three packages of the program:\n%s", checked)
	}

	t.Chdir(t.TempDir())
	mustRun(t, "python3", "-m", "venv", "venv")
	mustRun(t, "venv/bin/pip", "install", onlyFile(t, filepath.Join(dist, "tkcoord-*.whl")))
	mustRun(t, "venv/bin/python", "-c", "from tkcoord import AsyncClient, Client, testing")
	onlyFile(t, "venv/lib/*/site-packages/tkcoord/py.typed")
	mustRun(t, "npm", "install", "--prefix", ".", "--no-audit", onlyFile(t, filepath.Join(dist, "tkcoord-[0-9]*.tgz")))
	mustRun(t, "node", "--input-type=module", "--eval",
		`import { Client } from "tkcoord"; import "tkcoord/express"; import "tkcoord/fetch"; import "tkcoord/testing";`)
	mustRun(t, "node", "--eval", `require("tkcoord"); require("./node_modules/tkcoord/dist/undici.js");`)
	onlyFile(t, "node_modules/tkcoord/dist/index.d.ts")
}
