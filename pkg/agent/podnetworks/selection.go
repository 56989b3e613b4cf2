package podnetworks

import (
	"encoding/json"
	"errors"
	"fmt"
	"net/netip"
	"slices"
	"strings"

	nad "github.com/k8snetworkplumbingwg/network-attachment-definition-client/pkg/apis/k8s.cni.cncf.io/v1"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/client"
)

// parseSelections reads the annotation k8s.v1.cni.cncf.io/networks: a JSON list, or "[NAMESPACE/]NAME[@INTERFACE], ...". The default
// namespace is that of the pod.
func parseSelections(text, namespace string) (all []nad.NetworkSelectionElement, err error) {
	text = strings.TrimSpace(text)
	if strings.HasPrefix(text, "[") {
		if err := json.Unmarshal([]byte(text), &all); err != nil {
			return nil, ipam.DecodeError("", err)
		}
	} else if text != "" {
		for part := range strings.SplitSeq(text, ",") {
			var s nad.NetworkSelectionElement
			name, ifName, _ := strings.Cut(strings.TrimSpace(part), "@")
			s.InterfaceRequest = ifName
			if ns, rest, ok := strings.Cut(name, "/"); ok {
				s.Namespace, name = ns, rest
			}
			s.Name = name
			all = append(all, s)
		}
	}
	for i := range all {
		if all[i].Name == "" {
			return nil, fmt.Errorf("element %d has no name", i+1)
		}
		if all[i].Namespace == "" {
			all[i].Namespace = namespace
		}
	}
	return all, nil
}

// interfaceNames returns the interface of each selection: the requested one, else net1, net2 ... by its position, as with Multus.
func interfaceNames(all []nad.NetworkSelectionElement) []string {
	names := make([]string, len(all))
	for i, s := range all {
		names[i] = s.InterfaceRequest
	}
	for i := range names {
		for n := i + 1; names[i] == ""; n++ {
			if name := fmt.Sprint("net", n); !slices.Contains(names, name) {
				names[i] = name
			}
		}
	}
	return names
}

// podNetwork combines a selection with the configuration of its network.
func podNetwork(s nad.NetworkSelectionElement, config string) (n client.PodNetwork, err error) {
	n = client.PodNetwork{Name: s.Namespace + "/" + s.Name, IfName: s.InterfaceRequest, Capabilities: make(map[string]any)}
	if n.Config, err = confList(config, s.Name, s.CNIArgs); err != nil {
		return n, fmt.Errorf("NetworkAttachmentDefinition %s: spec.config: %w", n.Name, err)
	}
	for _, ip := range s.GatewayRequest {
		a, ok := netip.AddrFromSlice(ip)
		if !ok {
			return n, fmt.Errorf("network %s: default-route: %q is not an IP address", n.Name, ip)
		}
		n.Gateways = append(n.Gateways, a.Unmap())
	}
	if len(s.IPRequest) > 0 {
		n.Capabilities["ips"] = s.IPRequest
	}
	if s.MacRequest != "" {
		n.Capabilities["mac"] = s.MacRequest
	}
	if s.InfinibandGUIDRequest != "" {
		n.Capabilities["infinibandGUID"] = s.InfinibandGUIDRequest
	}
	if len(s.PortMappingsRequest) > 0 {
		n.Capabilities["portMappings"] = s.PortMappingsRequest
	}
	if s.BandwidthRequest != nil {
		n.Capabilities["bandwidth"] = s.BandwidthRequest
	}
	return n, nil
}

// confList returns a configuration as a list, with a name, and with args for the plugins.
func confList(config, name string, args *map[string]any) ([]byte, error) {
	if config == "" {
		return nil, errors.New("is empty; only Multus reads configurations from files of the node")
	}
	var list map[string]any
	if err := json.Unmarshal([]byte(config), &list); err != nil {
		return nil, err
	}
	if list == nil {
		return nil, errors.New("is null; write the configuration of a plugin, or a list of them")
	}
	if _, ok := list["plugins"]; !ok { // the configuration of one plugin
		plugin := list
		list = map[string]any{"name": plugin["name"], "plugins": []any{plugin}}
		if version := plugin["cniVersion"]; version != nil { // null is not a version
			list["cniVersion"] = version
		}
	}
	if own, _ := list["name"].(string); own == "" {
		list["name"] = name
	}
	plugins, _ := list["plugins"].([]any)
	for _, p := range plugins {
		if plugin, ok := p.(map[string]any); ok && args != nil {
			of, _ := plugin["args"].(map[string]any)
			if of == nil {
				of = make(map[string]any)
			}
			of["cni"] = *args
			plugin["args"] = of
		}
	}
	return json.Marshal(list)
}
