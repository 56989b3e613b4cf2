package lab

import (
	"context"
	"net/netip"
	"os"

	"github.com/underlay-cni/underlay/ipam"
)

// Host is a namespace with eth1 on the lab's switch.
type Host struct {
	*Namespace
	// Name is the host's name within the lab, and the name of its switch port.
	Name string
	// DataDir and RunDir are the host's directories in the place of the default ones; see DirEnv.
	// The plugins create them, and they are removed with the lab.
	DataDir, RunDir string

	cache string // libcni's cache directory
	lab   *Lab
	addrs []netip.Prefix // of eth1
}

// Lab returns the host's lab.
func (h *Host) Lab() *Lab { return h.lab }

// DirEnv returns the environment variables that make a program use the host's directories.
// Exec, CNI and Process add them; a program that is started through Do needs them, too.
func (h *Host) DirEnv() []string {
	return []string{ipam.RunDirEnv + "=" + h.RunDir, ipam.DataDirEnv + "=" + h.DataDir}
}

// Plug creates eth1 on the lab's first switch, with the addresses that AddHost got.
func (h *Host) Plug(ctx context.Context) error {
	err := h.lab.Switch.IP(ctx,
		"link add name "+h.Name+" type veth peer name "+Parent+" netns "+h.ID,
		"link set dev "+h.Name+" master "+bridge+" up")
	if err != nil {
		return err
	}
	return h.Address(ctx)
}

// Address sets eth1 up and adds the addresses that AddHost got, as a host's network
// configuration does.
func (h *Host) Address(ctx context.Context) error {
	lines := []string{"link set " + Parent + " up"}
	for _, addr := range h.addrs {
		line := "addr replace " + addr.String() + " dev " + Parent
		if addr.Addr().Is6() {
			line += " nodad" // duplicate address detection would take a second
		}
		lines = append(lines, line)
	}
	return h.IP(ctx, lines...)
}

// Unplug removes eth1, and with it all links on it.
func (h *Host) Unplug(ctx context.Context) error {
	return h.lab.Switch.IP(ctx, "link del dev "+h.Name)
}

// Reboot kills all processes of the host, removes its containers, links and RunDir, and
// creates eth1 again. DataDir stays.
func (h *Host) Reboot(ctx context.Context) error {
	containers, err := namespaces(h.ID)
	if err != nil {
		return err
	}
	if err := kill(append(containers, h.ID)...); err != nil {
		return err
	}
	// The kernel deletes a namespace and its links asynchronously, so eth1 is removed
	// first.
	if err := h.Unplug(ctx); err != nil {
		return err
	}
	for _, ns := range append(containers, h.ID) {
		if err := deleteNamespace(ns); err != nil {
			return err
		}
	}
	if err := os.RemoveAll(h.RunDir); err != nil {
		return err
	}
	if _, err := addNamespace(ctx, h.ID); err != nil {
		return err
	}
	return h.Plug(ctx)
}

// Hairpin sets whether the host's switch port sends frames back to where they came from,
// as a VEPA-capable ("reflective relay") switch does. This is off by default.
func (h *Host) Hairpin(ctx context.Context, on bool) error {
	state := "off"
	if on {
		state = "on"
	}
	return h.lab.Switch.IP(ctx, "link set dev "+h.Name+" type bridge_slave hairpin "+state)
}

// AddContainer creates a namespace with only lo, which is up. The name has 1 to 15 of
// a-z, 0-9 and is unique on the host.
func (h *Host) AddContainer(ctx context.Context, name string) (*Container, error) {
	if err := checkName(name); err != nil {
		return nil, err
	}
	ns, err := addNamespace(ctx, h.ID+"-"+name)
	if err != nil {
		return nil, err
	}
	return &Container{Namespace: ns, Name: name}, nil
}

// Container is a namespace for CNI plugins. Its ID is also the container ID.
type Container struct {
	*Namespace
	// Name is the container's name within its host.
	Name string
}

// Remove deletes the container's namespace without a DEL, as after a crash of the
// runtime.
func (c *Container) Remove() error {
	if err := kill(c.ID); err != nil {
		return err
	}
	return deleteNamespace(c.ID)
}
