// Package netconf turns a Network into the configuration list of the CNI specification that attaches containers to it.
// The plugins have the names with the prefix underlay-, under which the pod of the agent installs them.
package netconf

import (
	"encoding/json"
	"maps"
	"reflect"
	"strings"

	"k8s.io/utils/ptr"

	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/apis/v1alpha1"
)

// keys are those of a plugin. Keys with a zero value are left out of the configuration.
type keys map[string]any

// Secondary returns the configuration of a network for a NetworkAttachmentDefinition.
func Secondary(n datastore.Network) []byte { return list(n.Name, plugins(n)) }

// Primary returns the configuration of a network as the primary network of pods. For hostPort it ends with the plugin
// portmap of containernetworking/plugins.
func Primary(n datastore.Network) []byte {
	return list(n.Name, append(plugins(n), keys{"type": "underlay-portmap", "capabilities": keys{"portMappings": true}}))
}

// list disables GC, by which CRI-O detaches the containers of other runtimes.
func list(name string, plugins []keys) []byte {
	for _, p := range plugins {
		maps.DeleteFunc(p, func(_ string, value any) bool { return reflect.ValueOf(value).IsZero() })
	}
	text, err := json.MarshalIndent(keys{"cniVersion": "1.0.0", "name": name, "disableGC": true, "plugins": plugins}, "", "  ")
	if err != nil {
		panic(err) // the values are those of a JSON object
	}
	return text
}

func plugins(n datastore.Network) []keys {
	s, link := n.Spec, linkKeys(n)
	switch s.Type {
	case v1alpha1.NetworkMacvlan:
		m := ptr.Deref(s.Macvlan, v1alpha1.Macvlan{})
		maps.Copy(link, keys{"mode": strings.ToLower(m.Mode), "sourceMACs": m.SourceMACs, "nopromisc": m.NoPromisc, "bcqueuelen": m.BCQueueLen})
	case v1alpha1.NetworkIPVlan:
		i := ptr.Deref(s.IPVlan, v1alpha1.IPVlan{})
		maps.Copy(link, keys{"type": "underlay-ipvlan", "mode": strings.ToLower(i.Mode), "flag": strings.ToLower(i.Flag)})
	case v1alpha1.NetworkSegment:
		segment := ptr.Deref(s.Segment, v1alpha1.Segment{})
		delete(link, "mtu") // it has that of the segment
		return []keys{{"type": "underlay-vxlan", "mode": "segment", "vni": n.VNI(), "port": n.Port(), "master": segment.Parent, "vlan": segment.VLAN, "mtu": s.MTU}, link}
	case v1alpha1.NetworkHostGW, v1alpha1.NetworkVXLAN:
		r := n.Routing()
		maps.Copy(link, keys{"type": "underlay-hostgw", "ipMasq": ptr.Deref(r.IPMasq, true), "bridge": r.Bridge, "capabilities": keys{"bandwidth": true}})
		if s.Type == v1alpha1.NetworkVXLAN {
			return []keys{link, {"type": "underlay-vxlan", "mode": "routed", "mtu": s.MTU}}
		}
	}
	return []keys{link}
}

// linkKeys returns the keys that all plugins have which create the link of a container, with the type macvlan.
func linkKeys(n datastore.Network) keys {
	s, on, guard := n.Spec, n.OnParent(), ptr.Deref(n.Spec.Guard, v1alpha1.Guard{})
	link := keys{
		"type": "underlay-macvlan", "capabilities": keys{"ips": true, "mac": true, "bandwidth": true},
		"master": on.Parent, "vlan": on.VLAN, "hostAccess": on.HostAccess, "services": on.Services, "acceptRA": on.AcceptRA,
		"mtu": s.MTU, "macPrefix": s.MACPrefix, "dns": s.DNS, "conflictDetection": strings.ToLower(string(s.ConflictDetection)),
		"guard": s.Guard != nil, "allowedAddresses": guard.AllowedAddresses, "allowedMACs": guard.AllowedMACs, "allowedEtherTypes": guard.AllowedEtherTypes,
	}
	if s.ConflictDetection == v1alpha1.ConflictDetectionDisabled {
		link["conflictDetection"] = "off"
	}
	if n.Pool() != "" {
		link["ipam"] = keys{"type": "underlay", "pool": n.Pool(), "poolAnnotation": true}
	}
	return link
}
