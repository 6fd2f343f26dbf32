package main

import (
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"net/url"
	"runtime/debug"
	"strings"
	"time"
)

// A component is a CycloneDX 1.6 component, with the fields that Go's build information can fill.
type component struct {
	Type    string `json:"type"`
	Ref     string `json:"bom-ref"`
	Name    string `json:"name"`
	Version string `json:"version"`
	PURL    string `json:"purl"`
	Hashes  []hash `json:"hashes,omitempty"`
}

type hash struct {
	Algorithm string `json:"alg"`
	Content   string `json:"content"`
}

func newComponent(kind, module, version string) component {
	purl := "pkg:golang/" + strings.ToLower(module) + "@" + url.QueryEscape(version)
	return component{Type: kind, Ref: purl, Name: module, Version: version, PURL: purl}
}

// sbom returns a CycloneDX software bill of materials. It lists the standard library and the
// modules in the program's build information.
func (b *binary) sbom() ([]byte, error) {
	type metadata struct {
		Time      string    `json:"timestamp"`
		Component component `json:"component"`
	}
	program := newComponent("application", b.info.Main.Path, "v"+b.version)
	program.Hashes = []hash{{"SHA-256", fmt.Sprintf("%x", sha256.Sum256(b.data))}}
	parts := []component{newComponent("library", "std", strings.TrimPrefix(b.info.GoVersion, "go"))}
	for _, d := range b.info.Deps {
		switch {
		case d.Replace != nil && strings.HasPrefix(d.Replace.Path, "."):
			// A module in a directory of this repository has the version of the release.
			d = &debug.Module{Path: d.Path, Version: "v" + b.version}
		case d.Replace != nil:
			d = d.Replace
		}
		parts = append(parts, newComponent("library", d.Path, d.Version))
	}
	return json.MarshalIndent(struct {
		Format     string      `json:"bomFormat"`
		Spec       string      `json:"specVersion"`
		Version    int         `json:"version"`
		Metadata   metadata    `json:"metadata"`
		Components []component `json:"components"`
	}{"CycloneDX", "1.6", 1, metadata{b.time.Format(time.RFC3339), program}, parts}, "", "  ")
}
