// Package guard connects containers to the network of a parent interface with eBPF programs, in the place of a macvlan or
// ipvlan. The container has one end of a veth pair. At the other end, on the host, a program checks what the container sends:
// its own MAC and addresses, and what network policies allow. The same program delivers the frames, so the container has no
// other way out. The folder bpf has the programs; read guard.c first.
//
// The programs are attached to the host end and to the parent, and remain as long as these links. They share maps, which Guard
// fills. Programs and maps are pinned in a BPF file system. The first caller of Load after a boot loads them; no daemon is
// needed. The first one of another version replaces them for all containers, which keep their entries and flows.
package guard

//go:generate go tool bpf2go -cc clang-14 -target bpfel -type address -type flag -type reason -type port -type host_prefix -type counter -type network -type verdict -type direction -type flow_class -type flow_state -type saved_flow -type passive_state bpf bpf/guard.c -- -Wall -Werror -mcpu=v3 -I/usr/include/x86_64-linux-gnu -I/usr/include/aarch64-linux-gnu
