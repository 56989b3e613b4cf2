package fault

import (
	"fmt"
	"io"
	"os"
	"strings"

	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/pkg/fileutil"
)

// nodeBootFile returns the file with the boot ID as init sees it. LXC and systemd-nspawn mount a file with a new ID over
// that of the kernel at each start of a container. A pod on such a node has a /proc of its own, without this mount.
func nodeBootFile() string {
	const initRoot, file = "/proc/1/root", "/proc/sys/kernel/random/boot_id"
	if unix.Access(initRoot+file, unix.R_OK) != nil { // some sandboxes hide init's files even from root
		return file
	}
	return initRoot + file
}

// Boot returns the boot ID of this node. It is the same for all processes in the node's PID namespace, whatever their
// mount and time namespaces are.
func Boot() (string, error) {
	f, err := fileutil.Open(bootFile(), os.O_RDONLY, 0)
	if err != nil {
		return "", fmt.Errorf("boot ID: %w", err)
	}
	defer f.Close()
	id, err := io.ReadAll(f)
	if err != nil {
		return "", fmt.Errorf("boot ID: %w", err)
	}
	return strings.TrimSpace(string(id)), nil
}
