package config

import (
	"bytes"
	"errors"
	"os"
	"path/filepath"
	"strings"

	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/netns"
)

// HostID identifies this host over its boots: by the UUID or the serial number of the hardware, where the firmware has a real
// one, else by the machine ID. Hosts that are copies of one disk image share the machine ID, and those with a read-only image
// get a new one at each boot. A host that is itself a container, such as one of LXC, shares the hardware with others, and has only the machine ID.
func HostID() (datastore.NodeID, error) { return hostID("/", !netns.InInitPIDNamespace()) }

func hostID(root string, isContainer bool) (datastore.NodeID, error) {
	read := func(name string) string {
		b, _ := os.ReadFile(filepath.Join(root, name)) // one that is missing identifies nothing
		return strings.ToLower(string(bytes.Trim(b, "\x00 \n")))
	}
	isReal := func(id string) bool {
		// The last is the default of AMI's firmware, which many mini PCs have.
		return strings.Trim(id, "0-") != "" && strings.Trim(id, "f-") != "" && id != "03000200-0400-0500-0006-000700080009"
	}
	if id := read("sys/class/dmi/id/product_uuid"); len(id) == 36 && isReal(id) && !isContainer {
		return datastore.NodeID(id), nil
	}
	if id := read("sys/firmware/devicetree/base/serial-number"); isReal(id) && !isContainer {
		return datastore.NodeID(id), nil
	}
	if id := read("etc/machine-id"); id != "" {
		return datastore.NodeID(id), nil
	}
	return "", errors.New(`node: this host has neither a hardware UUID nor an /etc/machine-id; set "node" in underlayd.json`)
}
