//go:build !linux && !windows

package cli

import (
	"os"
	"syscall"
)

// These are the counterparts of lock_tree_linux.go for systems that lack its features.

func adoptOrphans() bool { return false }

func commandAttributes() *syscall.SysProcAttr { return &syscall.SysProcAttr{} }

func ownExecutable() (string, error) { return os.Executable() }

func setProcessName(string) {}
