package link

import (
	"errors"
	"fmt"
	"os"

	"github.com/cilium/ebpf"
	bpflink "github.com/cilium/ebpf/link"
	"golang.org/x/sys/unix"
)

// ErrNoTCX is returned by kernels before 6.6.
var ErrNoTCX = errors.New("the kernel has no tcx")

// AttachFirst attaches an eBPF program of type SCHED_CLS to a link by tcx, before other programs and the filters of tc. It atomically
// replaces a program of the same name. The program stays attached as long as the link exists. The link is one of the calling thread's
// network namespace.
func AttachFirst(index int, egress bool, name string, program *ebpf.Program) error {
	options := bpflink.RawAttachProgramOptions{Target: index, Program: program, Attach: tcx(egress), Anchor: bpflink.Head()}
	id, err := AttachedProgram(index, egress, name)
	if err != nil {
		return err
	}
	if id != 0 {
		old, err := ebpf.NewProgramFromID(id)
		if err != nil {
			return err
		}
		defer old.Close()
		options.Anchor = bpflink.ReplaceProgram(old)
	}
	// EEXIST: this very program is attached already.
	if err := bpflink.RawAttachProgram(options); err != nil && !errors.Is(err, unix.EEXIST) {
		return fmt.Errorf("attach program %s to link %d: %w", name, index, err)
	}
	return nil
}

// Detach undoes AttachFirst, if the link has a program with this name.
func Detach(index int, egress bool, name string) error {
	id, err := AttachedProgram(index, egress, name)
	if err != nil || id == 0 {
		return err
	}
	program, err := ebpf.NewProgramFromID(id)
	if err != nil {
		return err
	}
	defer program.Close()
	if err := bpflink.RawDetachProgram(bpflink.RawDetachProgramOptions{Target: index, Program: program, Attach: tcx(egress)}); err != nil {
		return fmt.Errorf("detach program %s from link %d: %w", name, index, err)
	}
	return nil
}

// AttachedProgram returns the ID of the program with this name that is attached to a link by tcx; 0 if there is none.
func AttachedProgram(index int, egress bool, name string) (ebpf.ProgramID, error) {
	found, err := bpflink.QueryPrograms(bpflink.QueryOptions{Target: index, Attach: tcx(egress)})
	switch {
	case errors.Is(err, unix.EINVAL), errors.Is(err, ebpf.ErrNotSupported):
		return 0, ErrNoTCX
	case errors.Is(err, os.ErrNotExist):
		return 0, nil
	case err != nil:
		return 0, fmt.Errorf("read the programs of link %d: %w", index, err)
	}
	for _, attached := range found.Programs {
		program, err := ebpf.NewProgramFromID(attached.ID)
		if err != nil {
			continue // detached since
		}
		info, err := program.Info()
		program.Close()
		if err != nil || info.Name == name {
			return attached.ID, err
		}
	}
	return 0, nil
}

func tcx(egress bool) ebpf.AttachType {
	if egress {
		return ebpf.AttachTCXEgress
	}
	return ebpf.AttachTCXIngress
}
