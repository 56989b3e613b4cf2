package guard

import (
	"errors"
	"fmt"
	"os"
	"strings"

	"github.com/cilium/ebpf"
	"golang.org/x/sys/unix"
)

// ErrNotSupported is returned if the kernel cannot run the programs.
var ErrNotSupported = errors.New("the kernel cannot run the eBPF programs")

// unsupported returns the error for a kernel that lacks something, with the alternative.
func unsupported(lack string) error {
	return fmt.Errorf("%w: %s; boot another kernel, or remove guard from the configuration, without which containers can use any address and have no network policies",
		ErrNotSupported, lack)
}

// Probe returns the error that Load would get from the kernel, which wraps ErrNotSupported if that cannot run the programs. It
// leaves nothing in the kernel. Unless the programs of this run directory are loaded, it takes as long as Load.
func Probe(runDir string) error {
	if _, err := os.Stat(pinsOf(runDir)); err == nil {
		return nil
	}
	if err := checkBTF(); err != nil {
		return err
	}
	spec, err := loadBpf()
	if err != nil {
		return err
	}
	spec.Maps[bpfMapFlows].MaxEntries = 1
	all, err := ebpf.NewCollection(withoutHook(spec))
	if err != nil {
		return explain(kernelRelease(), err)
	}
	all.Close()
	return nil
}

// checkBTF fails if the kernel does not describe its types. The programs need them to see which offloads a frame asks for.
func checkBTF() error {
	const path = "/sys/kernel/btf/vmlinux"
	if _, err := os.Stat(path); err != nil {
		return unsupported("it was built without CONFIG_DEBUG_INFO_BTF: " + path + " is missing")
	}
	return nil
}

func kernelRelease() string {
	var u unix.Utsname
	_ = unix.Uname(&u)
	return unix.ByteSliceToString(u.Release[:])
}

// explain says why a kernel of this release has refused the programs or maps. The release alone does not decide, since distributions
// add features to older kernels.
func explain(release string, err error) error {
	var major, minor int
	_, _ = fmt.Sscanf(release, "%d.%d", &major, &minor)
	var refused *ebpf.VerifierError
	switch {
	case major < 5 || major == 5 && minor < 15:
		return unsupported("this is Linux " + release + ", and guard needs 5.15 or newer")
	case errors.Is(err, unix.EPERM):
		return fmt.Errorf("%w for this process: it needs CAP_SYS_ADMIN in the first user namespace, which unprivileged containers lack: %w", ErrNotSupported, unix.EPERM)
	case errors.Is(err, unix.ENOMEM):
		return err
	case errors.As(err, &refused) && strings.Contains(refused.Error(), "bpf_probe_read_kernel"):
		return unsupported("Linux " + release + " is in lockdown=confidentiality, or has no CONFIG_BPF_EVENTS; with either, guard needs 6.2 or newer")
	}
	return unsupported(fmt.Sprintf("Linux %s says: %v", release, err))
}

// explainFilter adds to an error of tc which options the kernel may lack.
func explainFilter(err error) error {
	if errors.Is(err, unix.ENOENT) || errors.Is(err, unix.EOPNOTSUPP) {
		return unsupported(fmt.Sprintf("it has no CONFIG_NET_SCH_INGRESS or no CONFIG_NET_CLS_BPF: %v", err))
	}
	return err
}
