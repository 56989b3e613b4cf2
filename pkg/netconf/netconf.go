// Package netconf turns a Network into the configuration list of the CNI specification that attaches containers to it.
// The plugins have the names with the prefix underlay-, under which the pod of the agent installs them.
package netconf

import (
	"crypto/sha256"
	"encoding/json"
	"fmt"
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
func Secondary(n datastore.Network) []byte { return list(n, plugins(n)) }

// Primary returns the configuration of a network as the primary network of pods. For hostPort it ends with the plugin
// portmap of containernetworking/plugins.
func Primary(n datastore.Network) []byte {
	return list(n, append(plugins(n.AsPrimary()), keys{"type": "underlay-portmap", "capabilities": keys{"portMappings": true}}))
}

// Revision returns a hash of the settings of a network that cannot change in a running container. A container is outdated if
// the configuration that attached it had another one. A new field of the specification counts unless it is cleared here.
func Revision(n datastore.Network) string {
	s := n.Spec.DeepCopy()
	s.NamespaceSelector, s.NodeSelector, s.ConflictDetection, s.AllowPersistentIPs = nil, nil, "", false // they matter only to ADD
	if m := s.Macvlan; m != nil {
		m.HostAccess, m.Services = m.HostAccess || m.Services != nil, nil
	}
	if i := s.IPVlan; i != nil {
		i.HostAccess, i.Services = i.HostAccess || i.Services != nil, nil
	}
	if s.Type == v1alpha1.NetworkSegment {
		s.Segment = new(ptr.Deref(s.Segment, v1alpha1.Segment{}))
		s.Segment.VNI, s.Segment.Port = v1alpha1.VNI(n.VNI()), v1alpha1.Port(n.Port())
	}
	s.HostGW, s.VXLAN = nil, nil // the agent changes routes and tunnels
	text, err := json.Marshal([]any{s, n.Routing().Bridge, ptr.Deref(n.Routing().IPMasq, true)})
	if err != nil {
		panic(err) // the values are those of a JSON object
	}
	return fmt.Sprintf("%.6x", sha256.Sum256(text))
}

// list disables GC, by which CRI-O detaches the containers of other runtimes.
// allowPersistentIPs is a key of the list, too: ipam-extensions of KubeVirt looks only there.
func list(n datastore.Network, plugins []keys) []byte {
	for _, p := range plugins {
		maps.DeleteFunc(p, func(_ string, value any) bool { return reflect.ValueOf(value).IsZero() })
	}
	all := keys{"cniVersion": "1.0.0", "name": n.Name, "disableGC": true, "plugins": plugins}
	if n.Spec.AllowPersistentIPs {
		all["allowPersistentIPs"] = true
	}
	text, err := json.MarshalIndent(all, "", "  ")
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
		"type": "underlay-macvlan", "networkRevision": Revision(n), "capabilities": keys{"ips": true, "mac": true, "bandwidth": true},
		"master": on.Parent, "vlan": on.VLAN, "hostAccess": on.HostAccess, "services": n.HasServices(), "acceptRA": on.AcceptRA,
		"allowPersistentIPs": s.AllowPersistentIPs,
		"mtu":                s.MTU, "macPrefix": s.MACPrefix, "dns": s.DNS, "conflictDetection": strings.ToLower(string(s.ConflictDetection)),
		"guard": s.Guard != nil, "allowedAddresses": guard.AllowedAddresses, "allowedMACs": guard.AllowedMACs, "allowedEtherTypes": guard.AllowedEtherTypes,
	}
	if s.ConflictDetection == v1alpha1.ConflictDetectionDisabled {
		link["conflictDetection"] = "off"
	}
	if n.HasDHCP() {
		link["ipam"] = keys{"type": "underlay", "dhcp": s.IPAM.DHCP}
	} else if n.Pool() != "" {
		link["ipam"] = keys{"type": "underlay", "pool": n.Pool(), "poolAnnotation": true}
	}
	return link
}
