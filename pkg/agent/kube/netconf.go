package kube

import (
	"encoding/json"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/underlay-cni/underlay/ipam/datastore"
)

// NetworkLabel is on the NetworkAttachmentDefinitions that belong to a network of the datastore.
const NetworkLabel = "underlay-cni.github.io/network"

// NetworkOf returns the name of the network that a NetworkAttachmentDefinition was made for; "" if a user wrote it, such as a copy under another
// name.
func NetworkOf(definition metav1.Object) string {
	if name := definition.GetName(); definition.GetLabels()[NetworkLabel] == name {
		return name
	}
	return ""
}

// NetConf returns the network configuration list of a network, for the plugins as the agent's pod installs them.
func NetConf(n datastore.Network) (string, error) {
	link := LinkConf(n)
	if n.Pool != "" {
		link["ipam"] = Object{"type": "underlay", "pool": n.Pool, "poolAnnotation": true}
	}
	plugins := []Object{link}
	if n.Type == datastore.Segment {
		segment := Object{"type": "underlay-vxlan", "mode": "segment", "vni": n.VNI, "port": n.Port}
		if n.Interface != "" {
			segment["master"] = n.Interface
		}
		plugins = []Object{segment, link}
	}
	text, err := MarshalConf(n.Name, plugins)
	return string(text), err
}

// Object is a JSON object.
type Object map[string]any

// MarshalConf returns a network configuration list. It disables GC, by which CRI-O detaches the containers of other runtimes.
func MarshalConf(name string, plugins []Object) ([]byte, error) {
	return json.MarshalIndent(Object{"cniVersion": "1.0.0", "name": name, "disableGC": true, "plugins": plugins}, "", "  ")
}

// LinkConf returns the configuration of the plugin that creates the pods' links, without ipam.
func LinkConf(n datastore.Network) Object {
	link := Object{"type": "underlay-macvlan", "capabilities": Object{"ips": true, "mac": true, "bandwidth": true}}
	SetGuard(link, n)
	if n.Type == datastore.Segment {
		return link
	}
	if n.Type == datastore.IPVLAN {
		link["type"] = "underlay-ipvlan"
	}
	link["master"] = n.Interface
	if n.VLAN != 0 {
		link["vlan"] = n.VLAN
	}
	if n.Mode != "" {
		link["mode"] = n.Mode
	}
	if len(n.Services) > 0 {
		link["services"] = n.Services
	}
	if n.AcceptRA {
		link["acceptRA"] = true
	}
	return link
}

// SetGuard adds the keys of guard to the configuration of a plugin.
func SetGuard(link Object, n datastore.Network) {
	if n.Guard {
		link["guard"] = true
	}
	if len(n.AllowedAddresses) > 0 {
		link["allowedAddresses"] = n.AllowedAddresses
	}
	if len(n.AllowedMACs) > 0 {
		link["allowedMACs"] = n.AllowedMACs
	}
	if len(n.AllowedEtherTypes) > 0 {
		link["allowedEtherTypes"] = n.AllowedEtherTypes
	}
}
