package enforcer

import (
	"errors"
	"io/fs"
	"os"
	"slices"
	"strings"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/link"
	"golang.org/x/sys/unix"
)

//go:generate go tool bpf2go -cc clang-14 -target bpfel fence fence.bpf.c -- -Wall -Werror -mcpu=v3 -I/usr/include/x86_64-linux-gnu -I/usr/include/aarch64-linux-gnu

// attachFence keeps containers from changing the links of the host, until path, in a BPF file system, is removed. It replaces the program of
// an earlier version. The caller must be in the host's network namespace.
//
// A container with CAP_NET_ADMIN and no user namespace of its own can do that with any CNI plugin: its network namespace knows the host's by
// a number, as soon as a link leads there, and requests of rtnetlink can name a namespace by that number. An LSM program refuses such requests
// outside the host's namespace. It needs Linux 5.17, for bpf_loop, with bpf among its LSMs, as in Debian.
func attachFence(path string) error {
	var host unix.Stat_t
	if err := unix.Stat("/proc/thread-self/ns/net", &host); err != nil {
		return err
	}
	spec, err := loadFence()
	if err != nil {
		return err
	}
	if err := spec.Variables[fenceVarHostNetns].Set(uint32(host.Ino)); err != nil {
		return err
	}
	var programs fencePrograms
	if err := spec.LoadAndAssign(&programs, nil); err != nil {
		return err
	}
	defer programs.Close()
	l, err := link.AttachLSM(link.LSMOptions{Program: programs.Fence})
	if err != nil {
		return err
	}
	defer l.Close()
	// The old pin remains until the new one replaces it. An agent that was killed may have left next.
	next := path + "-next"
	if err := os.Remove(next); err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	if err := l.Pin(next); err != nil {
		return err
	}
	return os.Rename(next, path)
}

// isRefusal reports whether an error of attachFence remains until the next boot: the kernel cannot run the program, or does not permit it. The
// library also returns a VerifierError if the kernel has no memory for the program.
func isRefusal(err error) bool {
	var refused *ebpf.VerifierError
	return errors.Is(err, unix.EPERM) || errors.Is(err, ebpf.ErrNotSupported) || errors.As(err, &refused) && !errors.Is(err, unix.ENOMEM)
}

// hasLSM reports whether bpf is among the active LSMs. A container has no securityfs of its own, but perhaps the PID namespace of the
// machine.
func hasLSM() bool {
	const path = "/sys/kernel/security/lsm"
	list, err := os.ReadFile(path)
	if err != nil {
		list, err = os.ReadFile("/proc/1/root" + path)
	}
	return err == nil && slices.Contains(strings.Split(strings.TrimSpace(string(list)), ","), "bpf")
}
