package main

import (
	"encoding/json"
	"fmt"
	"maps"
	"path/filepath"
	"slices"
	"strings"
	"time"
)

// npmPlatforms has the values of process.platform and process.arch in Node.js for each platform.
var npmPlatforms = map[string]struct{ os, cpu string }{
	"linux/amd64":   {"linux", "x64"},
	"linux/arm64":   {"linux", "arm64"},
	"darwin/amd64":  {"darwin", "x64"},
	"darwin/arm64":  {"darwin", "arm64"},
	"windows/amd64": {"win32", "x64"},
	"windows/arm64": {"win32", "arm64"},
}

// packNPMPackages returns a package for each of the programs, followed by tkcoord-bin, which has them
// as optional dependencies. A package manager installs only the one for its platform, and runs no
// scripts. All get the version of the tarball with the name client.
func packNPMPackages(root, client string, programs []*binary) ([]file, error) {
	common, err := readFiles(filepath.Join(root, "LICENSE"), "")
	if err != nil {
		return nil, err
	}
	common = append(common, file{"README.md", 0o644, []byte(programReadme)})
	launcher, err := readFiles(filepath.Join(root, "deploy", "release", "npm", "*.js"), "")
	if err != nil {
		return nil, err
	}
	version := strings.TrimSuffix(strings.TrimPrefix(client, "tkcoord-"), ".tgz")
	var all []file
	dependencies := object{}
	for _, b := range programs {
		p, ok := npmPlatforms[b.platform()]
		if !ok {
			return nil, fmt.Errorf("no npm package is defined for %s, so give --clients=false", b.platform())
		}
		name := "@tkcoord/bin-" + p.os + "-" + p.cpu
		// preferUnplugged makes Yarn unpack the program, which could not run from a zip file.
		fields := object{"os": []string{p.os}, "cpu": []string{p.cpu}, "preferUnplugged": true}
		f, err := packNPMPackage(name, version, fields, append([]file{{b.fileName(), 0o755, b.data}}, common...), b.time)
		if err != nil {
			return nil, err
		}
		all, dependencies[name] = append(all, f), version
	}
	for i := range launcher {
		launcher[i].mode = 0o755
	}
	fields := object{"main": "index.js", "bin": object{"tkcoord": "tkcoord.js"}, "optionalDependencies": dependencies}
	f, err := packNPMPackage("tkcoord-bin", version, fields, slices.Concat(launcher, common), programs[0].time)
	return append(all, f), err
}

// packNPMPackage returns a tarball as npm pack would name it. Its package.json has the fields besides the common ones.
func packNPMPackage(name, version string, fields object, files []file, at time.Time) (file, error) {
	manifest := object{
		"name": name, "version": version, "description": programSummary, "license": "Apache-2.0",
		// npm accepts a package with provenance only if this is the repository that publishes it.
		"repository": object{"type": "git", "url": "git+" + repositoryURL + ".git"},
	}
	maps.Copy(manifest, fields)
	text, err := json.MarshalIndent(manifest, "", "  ")
	if err != nil {
		return file{}, err
	}
	all := []file{{"package/package.json", 0o644, append(text, '\n')}}
	for _, f := range files {
		all = append(all, file{"package/" + f.name, f.mode, f.data})
	}
	data, err := makeTarGzip(all, at)
	return file{strings.NewReplacer("@", "", "/", "-").Replace(name) + "-" + version + ".tgz", 0o644, data}, err
}
