// Command iptables runs an iptables program of the host from within the container image, which has no other programs: the one by
// whose name it is called, such as iptables-legacy. The agent needs these only for a FORWARD chain of the host's own iptables, to
// find out whether it drops packets of containers. The container needs the host's PID namespace and CAP_SYS_CHROOT.
package main

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"syscall"
)

func main() {
	name := filepath.Base(os.Args[0])
	fmt.Fprintf(os.Stderr, "%s: %v\n", name, run(name))
	os.Exit(1)
}

// run returns only after an error.
func run(name string) error {
	if err := syscall.Chroot("/proc/1/root"); err != nil {
		return fmt.Errorf("enter the files of the host: %w", err)
	}
	if err := os.Chdir("/"); err != nil {
		return err
	}
	// The last folders are those of NixOS, k3d and k3s.
	if err := os.Setenv("PATH", "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin:/run/current-system/sw/bin:/bin/aux:/var/lib/rancher/k3s/data/current/bin/aux"); err != nil {
		return err
	}
	path, err := exec.LookPath(name)
	if err != nil {
		return fmt.Errorf("install the package iptables on this node: %w", err)
	}
	return syscall.Exec(path, os.Args, os.Environ())
}
