//go:build !linux

package fulcrumtest

import "os/exec"

// stopWithParent has no effect, because only Linux signals the death of a parent.
func stopWithParent(*exec.Cmd) {}
