package fulcrumtest

import (
	"os/exec"
	"syscall"
)

// stopWithParent stops the cluster even if the tests panic or time out.
func stopWithParent(process *exec.Cmd) {
	process.SysProcAttr = &syscall.SysProcAttr{Pdeathsig: syscall.SIGTERM}
}
