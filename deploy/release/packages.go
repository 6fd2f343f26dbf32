package main

import (
	"bytes"
	"embed"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path"
	"path/filepath"
	"strings"
)

//go:embed scripts
var scripts embed.FS

// An object is a JSON object.
type object = map[string]any

// A linuxPackage describes one deb or rpm package.
type linuxPackage struct {
	// program gives the package its name, its version, its architecture and its times.
	program     *binary
	description string
	// format is "deb" or "rpm".
	format string
	// settings holds further top-level settings of nfpm.
	settings object
	entries  []entry
}

// An entry is a file or directory that a package installs. Its name is an absolute path.
type entry struct {
	file
	// kind is nfpm's type of the entry, and is empty for an ordinary file.
	kind string
	// group is empty for root.
	group string
}

// findNFPM compiles nfpm in the version that tools/nfpm/go.mod pins, and returns its path.
func findNFPM(root string) (string, error) {
	cmd := exec.Command("go", "tool", "-n", "nfpm")
	cmd.Dir, cmd.Stderr = filepath.Join(root, "tools", "nfpm"), os.Stderr
	cmd.Env = append(os.Environ(), "GOWORK=off", "GOFLAGS=-trimpath", "GOOS=", "GOARCH=")
	out, err := cmd.Output()
	if err != nil {
		return "", fmt.Errorf("build nfpm: %w", err)
	}
	return strings.TrimSpace(string(out)), nil
}

// packageVersion returns the version of b's packages. Both formats reserve "-" for the revision of
// the package, and sort a version with "~" before the same version without it, as a pre-release must.
func (b *binary) packageVersion() string {
	return strings.ReplaceAll(strings.Replace(b.version, "-", "~", 1), "-", ".")
}

// nodePackage returns the package tkcoord, which installs the program b and the files of its archive.
func (b *binary) nodePackage(format string, extras []file) (linuxPackage, error) {
	p := linuxPackage{
		program: b, format: format,
		description: "Coordinator for global rate limits, quotas and concurrency limits\n" +
			"The node, which replicates its state with Raft, the edge, and the command-line client.",
		settings: object{"scripts": object{
			"preinstall": "scripts/preinstall.sh", "postinstall": "scripts/postinstall.sh",
			"preremove": "scripts/preremove.sh", "postremove": "scripts/postremove.sh",
		}},
		entries: []entry{
			{file: file{"/usr/bin/tkcoord", 0o755, b.data}},
			{file: file{"/etc/tkcoord", 0o750, nil}, kind: "dir", group: "tkcoord"},
			{file: file{"/etc/tkcoord-edge", 0o750, nil}, kind: "dir", group: "tkcoord-edge"},
			{file: file{"/usr/share/tkcoord", 0o755, nil}, kind: "dir"},
		},
	}
	if format == "deb" {
		const name = "/etc/needrestart/conf.d/tkcoord.conf"
		text, err := scripts.ReadFile("scripts/needrestart.conf")
		if err != nil {
			return p, err
		}
		p.entries = append(p.entries, entry{file: file{name, 0o644, text}, kind: "config"})
		p.settings["deb"] = object{"predepends": []string{"passwd"}}
	} else {
		p.settings["depends"] = []string{"/usr/sbin/groupadd", "/usr/sbin/useradd"}
	}
	for _, f := range extras {
		if err := p.install(f); err != nil {
			return p, err
		}
	}
	return p, nil
}

// suitePackage returns the package tkjepsen, which installs the program b. It is a package of its own
// because production nodes do not need it, and it requires the same version of tkcoord.
func (b *binary) suitePackage(format string, extras []file) (linuxPackage, error) {
	needs := map[string]string{"deb": "tkcoord (= %s-1)", "rpm": "tkcoord = %s-1"}[format]
	p := linuxPackage{
		program: b, format: format,
		description: "Fault suite for tkcoord\n" +
			"Runs clusters on this machine, injects faults, and checks tkcoord's guarantees.",
		settings: object{"depends": []string{fmt.Sprintf(needs, b.packageVersion())}},
		entries:  []entry{{file: file{"/usr/bin/tkjepsen", 0o755, b.data}}},
	}
	for _, f := range extras {
		if f.name == "LICENSE" {
			return p, p.install(f)
		}
	}
	return p, nil
}

// install adds a file of the archive to p, at the path where the distributions expect it. It returns
// an error for a file that it does not know, so that none is left out by accident.
func (p *linuxPackage) install(f file) (err error) {
	e := entry{file: f}
	dir, base := path.Split(f.name)
	deb := p.format == "deb"
	switch {
	case dir == "man/":
		e.name = "/usr/share/man/man1/" + base + ".gz"
		e.data, err = compressGzip(f.data)
	case dir == "watch/":
		e.name = "/usr/share/tkcoord/" + base
	case dir == "systemd/" && path.Ext(base) == ".service":
		e.name = "/usr/lib/systemd/system/" + base
		e.data = bytes.ReplaceAll(f.data, []byte("/usr/local/bin/"), []byte("/usr/bin/"))
	case base == "tkcoord.sysusers":
		e.name = "/usr/lib/sysusers.d/tkcoord.conf"
	case base == "tkcoord.logrotate":
		e.name, e.kind = "/etc/logrotate.d/tkcoord", "config|noreplace"
	case dir == "systemd/" && path.Ext(base) == ".env": // Each service has a directory and a group with its name.
		service := strings.TrimSuffix(base, ".env")
		e.name, e.mode, e.kind, e.group = "/etc/"+service+"/"+base, 0o640, "config|noreplace", service
	case base == "tkcoord.bash":
		e.name = "/usr/share/bash-completion/completions/tkcoord"
	case base == "tkcoord.fish":
		e.name = "/usr/share/fish/vendor_completions.d/" + base
	case base == "_tkcoord" && deb:
		e.name = "/usr/share/zsh/vendor-completions/" + base
	case base == "_tkcoord":
		e.name = "/usr/share/zsh/site-functions/" + base
	case base == "tkcoord.ps1":
		return nil
	case base == "LICENSE" && deb:
		e.name = "/usr/share/doc/" + p.program.name + "/copyright"
	case base == "LICENSE":
		p.entries = append(p.entries, entry{file: file{"/usr/share/licenses/" + p.program.name, 0o755, nil}, kind: "dir"})
		e.name, e.kind = "/usr/share/licenses/"+p.program.name+"/LICENSE", "license"
	default:
		return fmt.Errorf("the packages have no place for %s", f.name)
	}
	p.entries = append(p.entries, e)
	return err
}

// build runs the program nfpm and returns the package, in which nothing depends on this machine.
func (p *linuxPackage) build(nfpm string) (file, error) {
	dir, err := os.MkdirTemp("", "tkcoord-release-")
	if err != nil {
		return file{}, err
	}
	defer os.RemoveAll(dir)
	if err := os.CopyFS(dir, scripts); err != nil {
		return file{}, err
	}
	if err := writeFiles(dir, p.inputs()); err != nil {
		return file{}, err
	}
	name := p.program.releaseName() + "." + p.format
	cmd := exec.Command(nfpm, "package", "--config", "nfpm.json", "--packager", p.format, "--target", name)
	cmd.Dir, cmd.Env = dir, []string{fmt.Sprintf("SOURCE_DATE_EPOCH=%d", p.program.time.Unix())}
	if out, err := cmd.CombinedOutput(); err != nil {
		return file{}, fmt.Errorf("nfpm for %s: %w\n%s", name, err, out)
	}
	data, err := os.ReadFile(filepath.Join(dir, name))
	return file{name, 0o644, data}, err
}

// inputs returns the files that nfpm reads: its configuration, and the content of each entry.
func (p *linuxPackage) inputs() []file {
	b := p.program
	var files []file
	var contents []object
	for i, e := range p.entries {
		c := object{"dst": e.name, "type": e.kind, "file_info": object{"mode": uint32(e.mode), "group": e.group}}
		if e.kind != "dir" {
			c["src"] = fmt.Sprint("entry-", i)
			files = append(files, file{fmt.Sprint("entry-", i), 0o644, e.data})
		}
		contents = append(contents, c)
	}
	config := object{
		"name": b.name, "description": p.description, "arch": b.arch, "platform": b.os,
		"version": b.packageVersion(), "version_schema": "none", "release": "1",
		"maintainer": "The tkcoord maintainers", "license": "Apache-2.0", "section": "net", "priority": "optional",
		"rpm": object{"buildhost": "localhost"}, "contents": contents,
	}
	maps.Copy(config, p.settings)
	return append(files, file{"nfpm.json", 0o644, marshal(config)}) // nfpm reads YAML, which includes JSON.
}
