package guard

import (
	"encoding/binary"
	"errors"
	"fmt"
	"maps"

	"github.com/cilium/ebpf"
	"github.com/cilium/ebpf/btf"
)

// oldMap is a map of the programs that are replaced. Its entries can be read in the layout of this version.
type oldMap struct {
	*ebpf.Map
	keys, values conversion
	// fits: this version can use the map itself.
	fits bool
}

// describe compares a map with its definition in this version.
func describe(m *ebpf.Map, spec *ebpf.MapSpec) (*oldMap, error) {
	handle, err := m.Handle()
	if err != nil {
		return nil, fmt.Errorf("the types of eBPF map %s: %w", spec.Name, err)
	}
	defer handle.Close()
	types, err := handle.Spec(nil)
	if err != nil {
		return nil, fmt.Errorf("the types of eBPF map %s: %w", spec.Name, err)
	}
	keys, err1 := newConversion(types, spec.Key, spec.KeySize)
	values, err2 := newConversion(types, spec.Value, spec.ValueSize)
	if err := errors.Join(err1, err2); err != nil {
		return nil, fmt.Errorf("the types of eBPF map %s: %w", spec.Name, err)
	}
	o := &oldMap{Map: m, keys: keys, values: values}
	o.fits = spec.Compatible(m) == nil && maps.Equal(o.keys.old, o.keys.new) && maps.Equal(o.values.old, o.values.new)
	return o, nil
}

// each calls f for the entries, in the layout of this version.
func (o *oldMap) each(f func(key, value []byte) error) error {
	return scan(o.Map, func(keys, values []byte) error {
		for ; len(keys) > 0; keys, values = keys[o.KeySize():], values[o.ValueSize():] {
			key := o.keys.convert(keys)
			if o.Type() == ebpf.LPMTrie {
				binary.NativeEndian.PutUint32(key, o.keys.convertBits(binary.NativeEndian.Uint32(keys)))
			}
			if err := f(key, o.values.convert(values)); err != nil {
				return err
			}
		}
		return nil
	})
}

// layout has the scalar fields and unions of a type, by their paths.
type layout map[string]field

type field struct{ offset, size uint32 }

func (l layout) add(t btf.Type, offset uint32, path string) {
	size, _ := btf.Sizeof(t)
	switch t := btf.UnderlyingType(t).(type) {
	case *btf.Array:
		for i := range t.Nelems {
			l.add(t.Type, offset+i*uint32(size)/t.Nelems, fmt.Sprint(path, "/", i))
		}
	case *btf.Struct:
		for _, member := range t.Members {
			l.add(member.Type, offset+member.Offset.Bytes(), path+"/"+member.Name)
		}
	default:
		l[path] = field{offset, uint32(size)}
	}
}

// conversion copies the fields that two layouts have in common. size is that of the new one.
type conversion struct {
	old, new layout
	size     uint32
}

// newConversion returns the conversion to a type from the one of the same name in old.
func newConversion(old *btf.Spec, to btf.Type, size uint32) (conversion, error) {
	c := conversion{old: make(layout), new: make(layout), size: size}
	found, err := old.AnyTypesByName(to.TypeName())
	if err != nil {
		return c, err
	}
	c.old.add(found[0], 0, "")
	c.new.add(to, 0, "")
	return c, nil
}

func (c conversion) convert(from []byte) []byte {
	to := make([]byte, c.size)
	for path, f := range c.new {
		if old, ok := c.old[path]; ok {
			copy(to[f.offset:][:f.size], from[old.offset:][:old.size])
		}
	}
	return to
}

// convertBits returns the prefix length of a converted key. The prefix, which begins behind its length, ends in the same field.
func (c conversion) convertBits(bits uint32) uint32 {
	const start = 32
	for path, old := range c.old {
		if end := start + bits; end > old.offset*8 && end <= (old.offset+old.size)*8 {
			return c.new[path].offset*8 + end - old.offset*8 - start
		}
	}
	return bits
}
