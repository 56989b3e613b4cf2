package cni

import (
	"cmp"
	"fmt"
	"net/netip"
	"slices"
	"strings"

	"github.com/containernetworking/cni/pkg/types"

	"github.com/underlay-cni/underlay/ipam"
)

// Args has the values of CNI_ARGS that these plugins use.
type Args struct {
	// IPs are the requested addresses, from the key IP: a comma-separated list, as
	// Multus sends it.
	IPs []string
	MAC string
	// Owner is "namespace/name" of the pod, or "" if the runtime passes none.
	Owner string
	// PodUID distinguishes the pod from an earlier one of the same name; "" if the runtime passes none.
	PodUID string
	// Name of a container that is no pod: the one that podman passes, or the host name that nerdctl does.
	Name string
}

// ParseArgs parses "K=V;K=V". A value may contain any character except ";". An
// unknown key is an error unless IgnoreUnknown is true. Keys that begin with
// K8S_ are always accepted, since Kubernetes runtimes send them.
func ParseArgs(s string) (Args, error) {
	var a Args
	var unknown []string
	var ignore bool
	var namespace, pod string
	for pair := range strings.SplitSeq(s, ";") {
		if strings.TrimSpace(pair) == "" {
			continue
		}
		key, value, ok := strings.Cut(pair, "=")
		if !ok {
			return Args{}, Errorf(types.ErrInvalidEnvironmentVariables, "CNI_ARGS: %q is not KEY=VALUE", pair)
		}
		switch key {
		case "IgnoreUnknown":
			switch strings.ToLower(value) {
			case "1", "true":
				ignore = true
			case "0", "false", "":
				ignore = false
			default:
				return Args{}, Errorf(types.ErrInvalidEnvironmentVariables, "CNI_ARGS: IgnoreUnknown: %q is neither true nor false", value)
			}
		case "IP":
			for ip := range strings.SplitSeq(value, ",") {
				if ip = strings.TrimSpace(ip); ip != "" {
					a.IPs = append(a.IPs, ip)
				}
			}
		case "MAC":
			a.MAC = value
		case "K8S_POD_NAMESPACE":
			namespace = value
		case "K8S_POD_NAME":
			pod = value
		case "K8S_POD_UID":
			a.PodUID = value
		case "NERDCTL_CNI_DHCP_HOSTNAME":
			a.Name = value
		default:
			if !strings.HasPrefix(key, "K8S_") {
				unknown = append(unknown, pair)
			}
		}
	}
	if len(unknown) > 0 && !ignore {
		return Args{}, Errorf(types.ErrInvalidEnvironmentVariables, "CNI_ARGS: unknown arguments %q; set IgnoreUnknown=1 to have them ignored", unknown)
	}
	if namespace != "" && pod != "" {
		a.Owner = namespace + "/" + pod
	} else if pod != "" {
		a.Name = pod
	}
	return a, nil
}

// ContainerName returns the name under which the container returns: that of its pod, else its own, else its ID, which ctr takes
// from the user. It is "" if that name is a random one.
func (r *Request) ContainerName() string {
	name := cmp.Or(r.Args.Owner, strings.ReplaceAll(r.Args.Name, "/", "_"), r.ContainerID) // only that of a pod has a slash
	if ipam.IsGenerated(name) {
		return ""
	}
	return name
}

// RequestedIP is an address that was explicitly requested.
type RequestedIP struct {
	Addr netip.Addr
	// Path of the field that requests it, for errors.
	Path string
}

// RequestedIPs returns the requested addresses, each once: those of
// runtimeConfig.ips, args.cni.ips and IP in CNI_ARGS, in this order. It ignores
// prefix lengths, since the pool has the subnet.
func (r *Request) RequestedIPs(c *NetConf) ([]RequestedIP, error) {
	var out []RequestedIP
	for _, source := range []struct {
		path string
		list []string
	}{
		{"runtimeConfig.ips", c.RuntimeConfig.IPs},
		{"args.cni.ips", c.Args.CNI.IPs},
		{"CNI_ARGS IP", r.Args.IPs},
	} {
		for i, s := range source.list {
			path := fmt.Sprintf("%s[%d]", source.path, i)
			bare, _, _ := strings.Cut(s, "/")
			a, err := netip.ParseAddr(bare)
			if _, perr := netip.ParsePrefix(s); err != nil || a.Zone() != "" || bare != s && perr != nil {
				return nil, Errorf(types.ErrInvalidNetworkConfig, "%s: %q is not an IP address", path, s)
			}
			a = a.Unmap()
			if !slices.ContainsFunc(out, func(o RequestedIP) bool { return o.Addr == a }) {
				out = append(out, RequestedIP{a, path})
			}
		}
	}
	return out, nil
}
