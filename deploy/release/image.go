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
	Annotations map[string]string `json:"annotations,omitempty"`
}

func digest(data []byte) string { return fmt.Sprintf("sha256:%x", sha256.Sum256(data)) }

// image returns a tar file that is an OCI image layout. It also has a manifest.json, so that
// `docker load` can read it. The image contains only the program, a data directory and a directory
// for temporary files.
func (b *binary) image() ([]byte, error) {
	layer, err := makeTar([]file{
		{"usr/bin/tkcoord", 0o755, b.data},
		{"var/lib/tkcoord/", fs.ModeDir | 0o700, nil},
		{"tmp/", fs.ModeDir | 0o700, nil},
	}, b.time, nonRoot)
	if err != nil {
		return nil, err
	}
	packed, err := compressGzip(layer)
	if err != nil {
		return nil, err
	}
	all := []file{{"oci-layout", 0o644, []byte(`{"imageLayoutVersion":"1.0.0"}`)}}
	blob := func(kind string, data []byte) descriptor {
		d := descriptor{Type: kind, Digest: digest(data), Size: len(data)}
		all = append(all, file{blobPath(d), 0o644, data})
		return d
	}
	add := func(kind string, v any) descriptor {
		data, _ := json.Marshal(v) // The values passed here always marshal.
		return blob(kind, data)
	}
	type object = map[string]any
	layers := []descriptor{blob(typeLayer, packed)}
	config := add(typeConfig, object{
		"created": b.time.Format(time.RFC3339), "os": b.os, "architecture": b.arch,
		"rootfs": object{"type": "layers", "diff_ids": []string{digest(layer)}},
		"config": object{
			"User":       fmt.Sprintf("%d:%d", nonRoot, nonRoot),
			"Env":        []string{"PATH=/usr/bin", "TKCOORD_DATA=/var/lib/tkcoord"},
			"Entrypoint": []string{"/usr/bin/tkcoord"}, "Cmd": []string{"serve"},
			"Volumes": object{"/var/lib/tkcoord": object{}},
			"Labels":  object{"org.opencontainers.image.title": "tkcoord", "org.opencontainers.image.version": b.version},
		},
	})
	manifest := add(typeManifest, object{"schemaVersion": 2, "mediaType": typeManifest, "config": config, "layers": layers})
	tag := strings.ReplaceAll(b.version, "+", "-") // An image tag cannot contain "+".
	manifest.Annotations = map[string]string{
		"org.opencontainers.image.ref.name": tag,
		"io.containerd.image.name":          "docker.io/library/tkcoord:" + tag,
	}
	index, _ := json.Marshal(object{"schemaVersion": 2, "mediaType": typeIndex, "manifests": []descriptor{manifest}})
	docker, _ := json.Marshal([]object{
		{"Config": blobPath(config), "RepoTags": []string{"tkcoord:" + tag}, "Layers": []string{blobPath(layers[0])}},
	})
	return makeTar(append(all, file{"index.json", 0o644, index}, file{"manifest.json", 0o644, docker}), b.time, 0)
}

func blobPath(d descriptor) string { return "blobs/sha256/" + strings.TrimPrefix(d.Digest, "sha256:") }
