package guard

import (
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/link"
	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"
)

// In the folder of a version, hookProgram is the program after_nat of bpf/hook.h, and hookLinks the folder of its links.
const hookProgram, hookLinks = "hook", "links"

// HasHook reports whether the programs are loaded, and decide egress on the destination that the host has translated.
func HasHook(runDir string) bool {
	_, err := os.Stat(filepath.Join(pinsOf(runDir), hookProgram))
	return err == nil
}

// LacksHook reports whether the programs are loaded, and the kernel cannot run the hook. Before they are, that is not known.
func LacksHook(runDir string) bool {
	_, err := os.Stat(pinsOf(runDir))
	return err == nil && !HasHook(runDir)
}

func withoutHook(spec *ebpf.CollectionSpec) *ebpf.CollectionSpec {
	others := *spec
	others.Programs = maps.Clone(spec.Programs)
	delete(others.Programs, bpfProgAfterNat)
	return &others
}

// loadHook loads after_nat over the maps of the other programs. It returns nil if the kernel cannot run it.
func loadHook(spec *ebpf.CollectionSpec, others *ebpf.Collection, options ebpf.CollectionOptions) (*ebpf.Program, error) {
	options.MapReplacements = maps.Clone(others.Maps)
	maps.DeleteFunc(options.MapReplacements, func(name string, _ *ebpf.Map) bool { return isConstant(name) })
	var loaded struct {
		Program *ebpf.Program `ebpf:"after_nat"`
	}
	if err := spec.LoadAndAssign(&loaded, &options); errors.Is(err, unix.ENOMEM) {
		return nil, err
	}
	return loaded.Program, nil
}

// pinHook pins the result of loadHook in the folder of a version, and attaches it.
func pinHook(program *ebpf.Program, counters *ebpf.Map, pins string) error {
	var id ebpf.ProgramID
	if program != nil {
		info, err := program.Info()
		if err != nil {
			return err
		}
		id, _ = info.ID()
		if err := errors.Join(program.Pin(filepath.Join(pins, hookProgram)), attachHook(program, pins)); err != nil {
			return err
		}
	}
	return put(counters, bpfCounterHOOK, uint32(id), ebpf.UpdateAny)
}

// attachHook attaches after_nat in the network namespace of the thread, in the place of the links that a version has.
func attachHook(program *ebpf.Program, pins string) error {
	dir := filepath.Join(pins, hookLinks)
	errs := []error{os.RemoveAll(dir), os.Mkdir(dir, 0o700)}
	for _, family := range []link.NetfilterProtocolFamily{link.NetfilterProtoIPv4, link.NetfilterProtoIPv6} {
		// IPVS and SNAT have the priorities 98 to 100 at INPUT. The first takes packets to cluster IPs, and sends them on.
		for hook, priorities := range map[link.NetfilterInetHook][2]int32{link.NetfilterInetLocalIn: {101, 120}, link.NetfilterInetPostRouting: {80, 99}} {
			options := link.NetfilterOptions{Program: program, ProtocolFamily: family, Hook: hook, Priority: priorities[0]}
			l, err := link.AttachNetfilter(options)
			for errors.Is(err, unix.EBUSY) && options.Priority < priorities[1] { // such as by the version before
				options.Priority++
				l, err = link.AttachNetfilter(options)
			}
			if err != nil {
				return fmt.Errorf("attach %s to netfilter: %w", bpfProgAfterNat, err)
			}
			errs = append(errs, l.Pin(filepath.Join(dir, fmt.Sprint(family, "-", hook))), l.Close())
		}
	}
	return errors.Join(errs...)
}

// ensureHook attaches after_nat again if it has lost a link.
func (g *Guard) ensureHook() error {
	const ethernetHeader = 14
	if id, _, err := lookup[uint32](g.maps.Counters, bpfCounterHOOK); id == 0 {
		return err
	}
	verdict, err := g.programs.ProbeHook.Run(&ebpf.RunOptions{Data: make([]byte, ethernetHeader)})
	if err != nil || verdict == uint32(netlink.TC_ACT_OK) {
		return err
	}
	program, err := ebpf.LoadPinnedProgram(filepath.Join(g.pins, hookProgram), nil)
	if err != nil {
		return err
	}
	defer program.Close()
	return attachHook(program, g.pins)
}
