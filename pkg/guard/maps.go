package guard

import (
	"encoding/binary"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"reflect"
	"time"
	"unsafe"

	"github.com/cilium/ebpf"
	"golang.org/x/sys/unix"
)

func toAddress(a netip.Addr) bpfAddress { return bpfAddress{Bytes: a.As16()} }

// toIPv4 returns an address in the byte order of the network; 0 if it is none of IPv4.
func toIPv4(a netip.Addr) uint32 {
	if !a.Is4() {
		return 0
	}
	return binary.NativeEndian.Uint32(a.AsSlice())
}

func (a bpfAddress) addr() netip.Addr { return netip.AddrFrom16(a.Bytes).Unmap() }

// mappedBits returns the length of a prefix among the addresses of the maps, where those of IPv4 are mapped to IPv6.
func mappedBits(p netip.Prefix) int { return 128 - p.Addr().BitLen() + p.Bits() }

// scopeBits is the part of a prefix key that is always compared.
const scopeBits = 32

func prefixKey(scope uint32, p netip.Prefix) bpfPrefixKey {
	return bpfPrefixKey{Prefixlen: uint32(scopeBits + mappedBits(p)), Scope: scope, Address: toAddress(p.Masked().Addr())}
}

func (k bpfPrefixKey) prefix() netip.Prefix {
	addr := k.Address.addr()
	return netip.PrefixFrom(addr, int(k.Prefixlen)-scopeBits-128+addr.BitLen())
}

func hostPrefix(a netip.Addr) netip.Prefix { return netip.PrefixFrom(a, a.BitLen()) }

func mac6(mac net.HardwareAddr) (m [6]byte) {
	copy(m[:], mac)
	return m
}

// swap converts between the byte orders of the host and of the network.
func swap(n uint16) uint16 {
	return binary.NativeEndian.Uint16(binary.BigEndian.AppendUint16(nil, n))
}

// monotonic returns the seconds of the clock that the programs read.
func monotonic() uint32 {
	var now unix.Timespec
	_ = unix.ClockGettime(unix.CLOCK_MONOTONIC, &now)
	return uint32(now.Sec)
}

// lookup reads an entry. ok is false if there is none.
func lookup[V, K any](m *ebpf.Map, key K) (value V, ok bool, err error) {
	if err = m.Lookup(&key, &value); errors.Is(err, ebpf.ErrKeyNotExist) {
		return value, false, nil
	}
	return value, err == nil, err
}

// scan calls f for batches of entries, with their keys and their values one after the other. Unlike an iterator, it does not begin
// again if an entry is deleted meanwhile, and it takes a tenth of the time.
func scan(m *ebpf.Map, f func(keys, values []byte) error) error {
	const batchBytes = 1 << 13
	n := max(32, batchBytes/int(m.KeySize()+m.ValueSize()))
	batch := func(size uint32) (slice any, bytes []byte) {
		v := reflect.MakeSlice(reflect.SliceOf(reflect.ArrayOf(int(size), reflect.TypeFor[byte]())), n, n)
		return v.Interface(), unsafe.Slice((*byte)(v.UnsafePointer()), n*int(size))
	}
	keysOut, keys := batch(m.KeySize())
	valuesOut, values := batch(m.ValueSize())
	for cursor := new(ebpf.MapBatchCursor); ; {
		count, err := m.BatchLookup(cursor, keysOut, valuesOut, nil)
		done := errors.Is(err, ebpf.ErrKeyNotExist)
		if err != nil && !done {
			return fmt.Errorf("read %s: %w", m, err)
		}
		if err := f(keys[:count*int(m.KeySize())], values[:count*int(m.ValueSize())]); err != nil || done {
			return err
		}
	}
}

// decode returns the key or value of a map that b begins with.
func decode[T any](b []byte) (v T) {
	copy(unsafe.Slice((*byte)(unsafe.Pointer(&v)), unsafe.Sizeof(v)), b)
	return v
}

// entries returns all entries of a map.
func entries[K comparable, V any](m *ebpf.Map) (map[K]V, error) {
	out := make(map[K]V)
	return out, scan(m, func(keys, values []byte) error {
		for ; len(keys) > 0; keys, values = keys[m.KeySize():], values[m.ValueSize():] {
			out[decode[K](keys)] = decode[V](values)
		}
		return nil
	})
}

// put writes an entry. Since Linux 6.13, an LPM trie returns ENOMEM until the kernel has refilled the memory that it reserves for each
// CPU, so put tries for some milliseconds.
func put(m *ebpf.Map, key, value any, flags ebpf.MapUpdateFlags) (err error) {
	for range 20 {
		if err = m.Update(key, value, flags); !errors.Is(err, unix.ENOMEM) {
			break
		}
		time.Sleep(time.Millisecond)
	}
	if errors.Is(err, unix.E2BIG) || errors.Is(err, unix.ENOSPC) {
		return fmt.Errorf("eBPF map %s is full; it can have %d entries: %w", m, m.MaxEntries(), err)
	}
	if err != nil {
		return fmt.Errorf("eBPF map %s: %w", m, err)
	}
	return nil
}

// writer writes to maps until a step fails.
type writer struct{ err error }

// do is a step that is no write.
func (w *writer) do(step func() error) {
	if w.err == nil {
		w.err = step()
	}
}

func (w *writer) put(m *ebpf.Map, key, value any) {
	w.do(func() error { return put(m, key, value, ebpf.UpdateAny) })
}

// add writes an entry unless it exists.
func (w *writer) add(m *ebpf.Map, key, value any) {
	if w.do(func() error { return put(m, key, value, ebpf.UpdateNoExist) }); errors.Is(w.err, ebpf.ErrKeyExist) {
		w.err = nil
	}
}

// delete deletes an entry if it exists.
func (w *writer) delete(m *ebpf.Map, key any) {
	if w.do(func() error { return m.Delete(key) }); errors.Is(w.err, ebpf.ErrKeyNotExist) {
		w.err = nil
	}
}

// deleteOwn deletes an entry if its value is index.
func (w *writer) deleteOwn(m *ebpf.Map, key any, index uint32) {
	var have uint32
	if m.Lookup(key, &have) == nil && have == index {
		w.delete(m, key)
	}
}

// deleteWhere deletes the entries whose keys match.
func deleteWhere[K any](w *writer, m *ebpf.Map, match func(K) bool) {
	var found []K
	w.do(func() error {
		return scan(m, func(keys, _ []byte) error {
			for ; len(keys) > 0; keys = keys[m.KeySize():] {
				if k := decode[K](keys); match(k) {
					found = append(found, k)
				}
			}
			return nil
		})
	})
	for i := range found {
		w.delete(m, &found[i])
	}
}
