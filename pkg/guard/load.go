package guard

import (
	"errors"
	"fmt"
	"iter"
	"os"
	"path/filepath"
	"slices"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/btf"
	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/pkg/rtnl"
)

// load loads the programs, attaches them in place of those of another version, and pins them. The maps have the entries of those that are in
// use, also if their pins were deleted. If load fails or is killed, some containers still have the old program. The old and the new one both know all
// containers.
func (g *Guard) load() error {
	if err := errors.Join(checkBTF(), mountFileSystem()); err != nil {
		return err
	}
	h, err := rtnl.Open()
	if err != nil {
		return err
	}
	defer h.Close()
	old, err := usedMaps(h)
	if err != nil {
		return err
	}
	defer old.Close()
	unfinished, oldFlows, err := g.create(old)
	if err != nil {
		return err
	}
	if err := g.openPins(unfinished); err != nil {
		return err
	}
	endpoints, err := entries[uint32, bpfEndpoint](g.maps.Endpoints)
	if err != nil {
		return err
	}
	var w writer
	w.add(g.maps.FlowCounts, uint32(0), bpfFlowCount{})
	for index := range endpoints {
		g.addCounters(&w, index)
	}
	copied, err := g.copyFlows(oldFlows, nil)
	if err := errors.Join(w.err, err); err != nil {
		return err
	}
	if err := g.attachAll(h, endpoints); err != nil {
		return err
	}
	if _, err := g.copyFlows(oldFlows, copied); err != nil { // those that began meanwhile; until now, they may have lost packets
		return err
	}
	return g.publish(unfinished)
}

// create loads the programs, and pins them in the folder unfinished. They use those of the old maps whose layout is the same, and copies of
// the others. oldFlows is the table whose flows have yet to be copied, or nil.
func (g *Guard) create(old mapSet) (unfinished string, oldFlows *oldMap, err error) {
	spec, err := loadBpf()
	if err != nil {
		return "", nil, err
	}
	size := flowTableSize()
	spec.Maps[bpfMapFlows].MaxEntries = size
	if err := spec.Variables[bpfVarMaxFlows].Set(size); err != nil {
		return "", nil, err
	}
	kept, changed := make(mapSet), make(map[string]*oldMap)
	for name, m := range old {
		if spec.Maps[name] == nil || isConstant(name) {
			continue
		}
		if changed[name], err = describe(m, spec.Maps[name]); err != nil {
			return "", nil, err
		}
		if changed[name].fits {
			kept[name] = m
		}
	}
	// The timers of a table read the counts and the endpoints of the programs that started them. Without a pin, the kernel cancels them.
	if kept[bpfMapFlows] == nil || kept[bpfMapFlowCounts] == nil || kept[bpfMapEndpoints] == nil || !g.isPinned(bpfMapFlows, kept[bpfMapFlows]) {
		oldFlows = changed[bpfMapFlows]
		delete(kept, bpfMapFlows)
		delete(kept, bpfMapFlowCounts)
	}
	options := ebpf.CollectionOptions{MapReplacements: kept, Cache: btf.NewCache()}
	all, err := ebpf.NewCollectionWithOptions(withoutHook(spec), options)
	if err != nil {
		return "", nil, explain(kernelRelease(), err)
	}
	defer all.Close()
	for name, from := range changed {
		if kept[name] != nil || name == bpfMapFlows || name == bpfMapFlowCounts {
			continue
		}
		if err := from.each(func(key, value []byte) error { return put(all.Maps[name], key, value, ebpf.UpdateAny) }); err != nil {
			return "", nil, fmt.Errorf("copy the entries of eBPF map %s: %w", name, err)
		}
	}
	hook, err := loadHook(spec, all, options)
	if err != nil {
		return "", nil, err
	}
	defer hook.Close()
	if unfinished, err = g.pin(all); err != nil {
		return "", nil, err
	}
	return unfinished, oldFlows, pinHook(hook, all.Maps[bpfMapCounters], unfinished)
}

// isPinned reports whether some version has the map.
func (g *Guard) isPinned(name string, m *ebpf.Map) bool {
	paths, _ := filepath.Glob(g.Path(filepath.Join(allVersions, "maps", name))) // the pattern is valid
	return slices.ContainsFunc(paths, func(path string) bool {
		pinned, err := ebpf.LoadPinnedMap(path, nil)
		if err != nil {
			return false
		}
		defer pinned.Close()
		return idOf(pinned) == idOf(m)
	})
}

// attachAll attaches the programs to all endpoints and their parents, each in the place of the old one.
func (g *Guard) attachAll(h *rtnl.Handle, endpoints map[uint32]bpfEndpoint) error {
	var errs []error
	add := func(err error) {
		// Sync deletes the entries of links that are gone, and reports foreign filters.
		if !errors.Is(err, unix.ENODEV) && !errors.Is(err, errForeignFilter) {
			errs = append(errs, err)
		}
	}
	parents := make(map[int]bool)
	for index, e := range endpoints {
		add(g.attach(h, int(index), e.Parent == 0))
		parents[int(e.Parent)] = true
	}
	delete(parents, 0)
	for parent := range parents {
		add(g.attachParent(h, parent))
	}
	return errors.Join(errs...)
}

// InUse reports whether one of the links of the host leads to a guarded container.
func InUse(h *rtnl.Handle, links iter.Seq[rtnl.Link]) (bool, error) {
	used, err := usedMapsOf(h, links)
	used.Close()
	return len(used) > 0, err
}

// mapSet has maps by name.
type mapSet map[string]*ebpf.Map

func (s mapSet) Close() {
	for _, m := range s {
		m.Close()
	}
}

// idOf returns the ID of a map; 0 if it cannot be read.
func idOf(m *ebpf.Map) ebpf.MapID {
	info, err := m.Info()
	if err != nil {
		return 0
	}
	id, _ := info.ID()
	return id
}

// mapsOf opens the maps that a program uses. The error wraps os.ErrNotExist if the program is gone.
func mapsOf(id ebpf.ProgramID) (_ mapSet, err error) {
	program, err := ebpf.NewProgramFromID(id)
	if err != nil {
		return nil, err
	}
	defer program.Close()
	info, err := program.Info()
	if err != nil {
		return nil, err
	}
	ids, _ := info.MapIDs()
	out := make(mapSet)
	defer func() {
		if err != nil {
			out.Close()
		}
	}()
	for _, id := range ids {
		m, err := ebpf.NewMapFromID(id)
		if err != nil {
			return nil, err
		}
		info, err := m.Info()
		if err != nil {
			m.Close()
			return nil, err
		}
		out[info.Name].Close() // the maps of another application may have equal names
		out[info.Name] = m
	}
	return out, nil
}

// usedMaps opens the maps of a program that is attached to a host end in a network namespace; nil if there is none.
func usedMaps(h *rtnl.Handle) (mapSet, error) {
	links, err := h.Links()
	if err != nil {
		return nil, err
	}
	return usedMapsOf(h, slices.Values(links))
}

func usedMapsOf(h *rtnl.Handle, links iter.Seq[rtnl.Link]) (mapSet, error) {
	for l := range links {
		if l.Kind != "veth" {
			continue
		}
		program, name, err := h.FilterProgram(l.Index, false)
		if err != nil || name != bpfProgFromContainer {
			continue
		}
		used, err := mapsOf(ebpf.ProgramID(program))
		if errors.Is(err, os.ErrNotExist) { // the container was deleted since
			continue
		}
		if err != nil || used[bpfMapEndpoints] != nil {
			return used, err
		}
		used.Close()
	}
	return nil, nil
}
