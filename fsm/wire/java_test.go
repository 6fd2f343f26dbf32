package wire

import (
	"strings"
	"testing"

	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/descriptorpb"
)

func TestProtosHaveJavaPackage(t *testing.T) {
	files := 0
	protoregistry.GlobalFiles.RangeFiles(func(file protoreflect.FileDescriptor) bool {
		if name := string(file.Package()); strings.HasPrefix(name, "tkcoord.") {
			files++
			if o := file.Options().(*descriptorpb.FileOptions); o.GetJavaPackage() != "io.github."+name || !o.GetJavaMultipleFiles() {
				t.Errorf("%s has the options %v, want java_multiple_files and the java_package io.github.%s", file.Path(), o, name)
			}
		}
		return true
	})
	if files == 0 {
		t.Error("no file is registered")
	}
}
