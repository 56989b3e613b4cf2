package kubevirt

import (
	"encoding/json"
	"fmt"
	"maps"
	"net/netip"
	"slices"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/types"
)

// AddressesAnnotation of an Instance requests addresses by the name of the network: {"lan": ["192.0.2.7", "2001:db8::7"]}.
const AddressesAnnotation = "network.kubevirt.io/addresses"

// Instance is a VirtualMachineInstance: one run of a machine, with the name of its VirtualMachine if it has one.
type Instance struct {
	metav1.ObjectMeta `json:"metadata"`
	Spec              struct {
		Domain struct {
			Devices struct {
				Interfaces []Interface `json:"interfaces"`
			} `json:"devices"`
		} `json:"domain"`
		Networks []Network `json:"networks"`
	} `json:"spec"`
	Status InstanceStatus `json:"status"`
}

// Interface is a network card of the guest, in the Network of the same name.
type Interface struct {
	Name         string    `json:"name"`
	MACAddress   string    `json:"macAddress"`
	Masquerade   *struct{} `json:"masquerade"`
	PasstBinding *struct{} `json:"passtBinding"`
	// Binding is a binding plugin.
	Binding struct {
		Name string `json:"name"`
	} `json:"binding"`
}

// Network is the primary network of the pod, unless it has Multus without Default.
type Network struct {
	Name   string `json:"name"`
	Multus *struct {
		Default bool `json:"default"`
	} `json:"multus"`
}

// InstanceStatus says where the guest runs.
type InstanceStatus struct {
	Phase string `json:"phase"`
	// NodeName is "" until the first launcher is ready.
	NodeName string `json:"nodeName"`
	// MigrationState is that of the last migration whose target pod has become ready.
	MigrationState MigrationState `json:"migrationState"`
}

// MigrationState is the progress of a migration.
type MigrationState struct {
	MigrationUID types.UID `json:"migrationUid"`
	TargetNode   string    `json:"targetNode"`
	TargetPod    string    `json:"targetPod"`
	// TargetNodeDomainReadyTimestamp is set once the guest runs on the target.
	TargetNodeDomainReadyTimestamp string `json:"targetNodeDomainReadyTimestamp"`
	Completed                      bool   `json:"completed"`
	Failed                         bool   `json:"failed"`
}

// HasArrived reports whether the guest has reached the target.
func (s MigrationState) HasArrived() bool {
	return !s.Failed && (s.Completed || s.TargetNodeDomainReadyTimestamp != "")
}

// Node returns the node on which the guest runs, as far as KubeVirt knows; "" before it starts.
func (s InstanceStatus) Node() string {
	if m := s.MigrationState; m.HasArrived() && m.TargetNode != "" {
		return m.TargetNode
	}
	return s.NodeName
}

// HasEnded reports whether the guest has stopped for good.
func (s InstanceStatus) HasEnded() bool { return s.Phase == "Succeeded" || s.Phase == "Failed" }

// InterfaceAt returns the card of the guest that is connected to an interface of the launcher.
func (i *Instance) InterfaceAt(podInterface string) (Interface, bool) {
	secondary := 0
	for _, n := range i.Spec.Networks {
		matches := podInterface == "eth0"
		if n.Multus != nil && !n.Multus.Default {
			secondary++ // a guest that was started before KubeVirt 1.0 keeps the names net1, net2 ...
			matches = podInterface == PodInterface(n.Name) || podInterface == fmt.Sprint("net", secondary)
		}
		cards := i.Spec.Domain.Devices.Interfaces
		if at := slices.IndexFunc(cards, func(c Interface) bool { return c.Name == n.Name }); matches && at >= 0 {
			return cards[at], true
		}
	}
	return Interface{}, false
}

// IsTranslated reports whether the pod keeps its addresses and MAC, and translates those of the guest.
func (c Interface) IsTranslated() bool {
	return c.Masquerade != nil || c.PasstBinding != nil || c.Binding.Name == "passt"
}

// Addresses returns what AddressesAnnotation requests for a card.
func (i *Instance) Addresses(c Interface) ([]netip.Addr, error) {
	text, ok := i.Annotations[AddressesAnnotation]
	if !ok {
		return nil, nil
	}
	var all map[string][]netip.Addr
	err := json.Unmarshal([]byte(text), &all)
	if err == nil && slices.ContainsFunc(all[c.Name], func(a netip.Addr) bool { return !a.IsValid() || a.Zone() != "" || a.Is4In6() }) {
		err = fmt.Errorf("%q are not all plain IP addresses", all[c.Name])
	}
	if err != nil {
		return nil, fmt.Errorf(`annotation %s: %w; write it as {%q: ["192.0.2.7"]}`, AddressesAnnotation, err, c.Name)
	}
	if len(all[c.Name]) > 0 {
		return all[c.Name], nil
	}
	// Else a misspelt key would give an imported machine other addresses, and reserve them.
	for _, key := range slices.Sorted(maps.Keys(all)) {
		if !slices.ContainsFunc(i.Spec.Networks, func(n Network) bool { return n.Name == key }) {
			return nil, fmt.Errorf("annotation %s: %q is not a name in spec.networks of the machine, such as %q; correct or remove it", AddressesAnnotation, key, c.Name)
		}
	}
	return nil, nil
}
