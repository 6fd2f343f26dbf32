package main

import (
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"io/fs"
	"strings"
	"time"
)

// nonRoot is the user and group ID under which the image runs.
const nonRoot = 65532

// imageEnvironment makes tkcoord serve and tkcoord dev reachable through published ports. The settings
// are variables and not arguments, so that they also apply if a user gives another command. tkcoord dev
// has one node, because the addresses of further nodes would be wrong outside the container.
var imageEnvironment = []string{
	"PATH=/usr/bin", "TKCOORD_DATA=/var/lib/tkcoord",
	"TKCOORD_GRPC=:7700", "TKCOORD_HTTP=:7703", "TKCOORD_API=:7705",
	"TKCOORD_DEV_LISTEN=0.0.0.0", "TKCOORD_DEV_NODES=1",
}

const (
	typeManifest = "application/vnd.oci.image.manifest.v1+json"
	typeConfig   = "application/vnd.oci.image.config.v1+json"
	typeLayer    = "application/vnd.oci.image.layer.v1.tar+gzip"
	typeIndex    = "application/vnd.oci.image.index.v1+json"
)

// A descriptor refers to a blob of an OCI image, as defined by the OCI image specification.
type descriptor struct {
	Type        string            `json:"mediaType"`
	Digest      string            `json:"digest"`
	Size        int               `json:"size"`
	Platform    map[string]string `json:"platform,omitempty"`
	Annotations map[string]string `json:"annotations,omitempty"`
}

func digest(data []byte) string { return fmt.Sprintf("sha256:%x", sha256.Sum256(data)) }

// A layout collects the files of an OCI image layout.
type layout struct{ files []file }

func (l *layout) addBlob(kind string, data []byte) descriptor {
	d := descriptor{Type: kind, Digest: digest(data), Size: len(data)}
	l.files = append(l.files, file{blobPath(d), 0o644, data})
	return d
}

// marshal returns v as JSON. The values of this program always marshal.
func marshal(v any) []byte {
	data, _ := json.Marshal(v)
	return data
}

func index(manifests ...descriptor) []byte {
	return marshal(object{"schemaVersion": 2, "mediaType": typeIndex, "manifests": manifests})
}

// image returns a tar file that is an OCI image layout with one image, which is an index of a
// manifest for each of the programs.
//
// The file also has a manifest.json, for `docker load` with Docker's classic image store. That store
// has no indexes, so there each architecture has a tag of its own, such as 1.2.3-arm64.
func image(programs []*binary) (file, error) {
	first := programs[0]
	tag := strings.ReplaceAll(first.version, "+", "-") // An image tag cannot contain "+".
	l := layout{[]file{{"oci-layout", 0o644, []byte(`{"imageLayoutVersion":"1.0.0"}`)}}}
	var manifests []descriptor
	var docker []object
	for _, b := range programs {
		config, layer, err := l.addProgram(b)
		if err != nil {
			return file{}, err
		}
		manifest := l.addBlob(typeManifest,
			marshal(object{"schemaVersion": 2, "mediaType": typeManifest, "config": config, "layers": []descriptor{layer}}))
		manifest.Platform = map[string]string{"os": b.os, "architecture": b.arch}
		manifests = append(manifests, manifest)
		docker = append(docker, object{
			"Config": blobPath(config), "RepoTags": []string{"tkcoord:" + tag + "-" + b.arch}, "Layers": []string{blobPath(layer)},
		})
	}
	all := l.addBlob(typeIndex, index(manifests...))
	all.Annotations = map[string]string{
		"org.opencontainers.image.ref.name": tag,
		"io.containerd.image.name":          "docker.io/library/tkcoord:" + tag,
	}
	l.files = append(l.files, file{"index.json", 0o644, index(all)}, file{"manifest.json", 0o644, marshal(docker)})
	data, err := makeTar(l.files, first.time, 0)
	return file{"tkcoord-" + first.version + ".image.tar", 0o644, data}, err
}

// addProgram adds the configuration and the only layer for b's platform. The layer contains the
// program, the links that run tkcoord dev and tkcoord envoy-gateway, a data directory and a
// directory for temporary files.
func (l *layout) addProgram(b *binary) (config, layer descriptor, err error) {
	plain, err := makeTar([]file{
		{"usr/bin/tkcoord", 0o755, b.data},
		{"usr/bin/tkcoord-dev", fs.ModeSymlink | 0o777, []byte("tkcoord")},
		{"bin/ratelimit", fs.ModeSymlink | 0o777, []byte("../usr/bin/tkcoord")},
		{"var/lib/tkcoord/", fs.ModeDir | 0o700, nil},
		{"tmp/", fs.ModeDir | 0o700, nil},
	}, b.time, nonRoot)
	if err != nil {
		return config, layer, err
	}
	packed, err := compressGzip(plain)
	if err != nil {
		return config, layer, err
	}
	config = l.addBlob(typeConfig, marshal(object{
		"created": b.time.Format(time.RFC3339), "os": b.os, "architecture": b.arch,
		"rootfs": object{"type": "layers", "diff_ids": []string{digest(plain)}},
		"config": object{
			"User":       fmt.Sprintf("%d:%d", nonRoot, nonRoot),
			"Env":        imageEnvironment,
			"Entrypoint": []string{"/usr/bin/tkcoord"}, "Cmd": []string{"serve", "--standalone"},
			"Volumes":      object{"/var/lib/tkcoord": object{}},
			"ExposedPorts": object{"7700/tcp": object{}, "7703/tcp": object{}, "7705/tcp": object{}},
			// Without a stop signal, Docker takes SIGHUP for one, and does not restart the container afterwards.
			"StopSignal": "SIGTERM",
			// The durations are in nanoseconds. A node with a large state may need minutes to read it.
			"Healthcheck": object{
				"Test":     []string{"CMD", "/usr/bin/tkcoord", "health"},
				"Interval": 5 * time.Second, "Timeout": 10 * time.Second, "Retries": 3,
				"StartPeriod": 10 * time.Minute, "StartInterval": time.Second,
			},
			"Labels": object{
				"org.opencontainers.image.title": "tkcoord", "org.opencontainers.image.version": b.version,
				"org.opencontainers.image.licenses": "Apache-2.0",
			},
		},
	}))
	return config, l.addBlob(typeLayer, packed), nil
}

func blobPath(d descriptor) string { return "blobs/sha256/" + strings.TrimPrefix(d.Digest, "sha256:") }
