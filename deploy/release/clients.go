package main

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
)

// hatchling builds the wheel. Its version is pinned because the wheel records it.
const hatchling = "hatchling==1.33.0"

// A clientPackage is a package in clients/.
type clientPackage struct {
	// dir is relative to the repository, and manifest and result are relative to dir.
	dir      string
	manifest string
	// commands run in a copy of dir, and create the file that matches the pattern result.
	commands []string
	result   string
	// packProgram returns the packages tkcoord-bin for the same package manager. The argument client
	// is the name of the client's file, whose version they get.
	packProgram func(root, client string, programs []*binary) ([]file, error)
}

var clientPackages = []clientPackage{
	{
		dir: "clients/python", manifest: "pyproject.toml", result: "dist/*.whl", packProgram: packWheels,
		commands: []string{
			"python3 -m venv .venv",
			".venv/bin/python -m pip install " + hatchling,
			".venv/bin/python -m hatchling build --target wheel",
		},
	},
	{
		dir: "clients/typescript", manifest: "package.json", result: "*.tgz", packProgram: packNPMPackages,
		// The flags override a user's settings that would leave the package without its compiled code.
		commands: []string{"npm ci --include=dev --ignore-scripts --no-audit --no-fund", "npm pack --ignore-scripts=false"},
	},
}

var (
	// pseudoVersion matches the end of the version that Go gives to a commit without a tag.
	pseudoVersion = regexp.MustCompile(`[-.]\d{14}-[0-9a-f]{12}$`)
	// manifestVersion matches the version in pyproject.toml and in package.json.
	manifestVersion = regexp.MustCompile(`(?m)^(?:version =|  "version":) "(.+)"`)
)

// buildClients returns the files for pip and npm that are released with node: the clients, and the
// packages with the program of each of the targets.
func buildClients(root string, node *binary, targets []target) ([]file, error) {
	var programs []*binary
	for _, t := range targets {
		programs = append(programs, t.node)
	}
	var all []file
	for _, p := range clientPackages {
		if err := p.checkVersion(root, node.version); err != nil {
			return nil, err
		}
		files, err := p.build(root, node)
		if err != nil {
			return nil, fmt.Errorf("build %s, which --clients=false leaves out: %w", p.dir, err)
		}
		withProgram, err := p.packProgram(root, files[0].name, programs)
		if err != nil {
			return nil, err
		}
		all = slices.Concat(all, files, withProgram)
	}
	return all, nil
}

// checkVersion returns an error if the release's version comes from a tag, and the package has another one.
func (p clientPackage) checkVersion(root, version string) error {
	version = strings.TrimSuffix(version, "+dirty")
	if pseudoVersion.MatchString(version) {
		return nil
	}
	path := filepath.Join(root, p.dir, p.manifest)
	text, err := os.ReadFile(path)
	if err != nil {
		return err
	}
	if match := manifestVersion.FindSubmatch(text); match == nil || string(match[1]) != version {
		return fmt.Errorf("the commit has the tag v%s, so the version in %s must be %q", version, path, version)
	}
	return nil
}

// build builds the package from a copy of its tracked files, so that nothing from an earlier build is released.
func (p clientPackage) build(root string, node *binary) ([]file, error) {
	dir, err := os.MkdirTemp("", "tkcoord-release-")
	if err != nil {
		return nil, err
	}
	defer os.RemoveAll(dir)
	if err := copyTrackedFiles(filepath.Join(root, p.dir), dir); err != nil {
		return nil, err
	}
	for _, command := range p.commands {
		words := strings.Fields(command)
		cmd := exec.Command(words[0], words[1:]...)
		cmd.Dir, cmd.Env = dir, append(os.Environ(), fmt.Sprintf("SOURCE_DATE_EPOCH=%d", node.time.Unix()))
		if out, err := cmd.CombinedOutput(); err != nil {
			return nil, fmt.Errorf("%s: %w\n%s", command, err, out)
		}
	}
	return readFiles(filepath.Join(dir, p.result), "")
}

func copyTrackedFiles(from, to string) error {
	names, err := exec.Command("git", "-C", from, "ls-files", "-z").Output()
	if err != nil {
		return fmt.Errorf("git ls-files: %w", err)
	}
	for name := range strings.SplitSeq(strings.TrimSuffix(string(names), "\x00"), "\x00") {
		data, err := os.ReadFile(filepath.Join(from, name))
		if err != nil {
			return err
		}
		if err := writeFiles(filepath.Join(to, filepath.Dir(name)), []file{{filepath.Base(name), 0o644, data}}); err != nil {
			return err
		}
	}
	return nil
}
