package cni

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"reflect"
	"strings"

	"github.com/containernetworking/cni/pkg/types"
	current "github.com/containernetworking/cni/pkg/types/100"
	"github.com/containernetworking/cni/pkg/version"

	"github.com/underlay-cni/underlay/ipam"
)

// NetConf has the keys of a network configuration that all plugins read. Each
// plugin embeds it in its own type. Unknown keys at the top level are ignored,
// since runtimes add some.
type NetConf struct {
	CNIVersion string `json:"cniVersion"`
	Name       string `json:"name"`
	Type       string `json:"type"`
	// IPAM is the undecoded object; nil if absent.
	IPAM json.RawMessage `json:"ipam"`
	DNS  types.DNS       `json:"dns"`
	// AllowPersistentIPs lets pods name an IPAMClaim as the owner of their addresses.
	AllowPersistentIPs bool `json:"allowPersistentIPs"`
	// RawPrevResult is the result of the previous plugin in the chain or, for CHECK
	// and DEL, that of the ADD; nil if absent.
	RawPrevResult json.RawMessage `json:"prevResult"`
	// RuntimeConfig has the values that the runtime passes for the capabilities in the
	// configuration.
	RuntimeConfig struct {
		MAC      string              `json:"mac"`
		IPs      []string            `json:"ips"`
		IPRanges [][]json.RawMessage `json:"ipRanges"`
		// PortMappings are the published ports.
		PortMappings []struct {
			HostPort      int `json:"hostPort"`
			ContainerPort int `json:"containerPort"`
		} `json:"portMappings"`
		// Bandwidth has rates in bits per second, and bursts in bits; 0 is no limit. Ingress is what the container receives.
		Bandwidth struct {
			IngressRate  uint64 `json:"ingressRate"`
			IngressBurst uint64 `json:"ingressBurst"`
			EgressRate   uint64 `json:"egressRate"`
			EgressBurst  uint64 `json:"egressBurst"`
		} `json:"bandwidth"`
		// PodAnnotations are those of the pod when the kubelet started it. containerd and CRI-O pass them.
		PodAnnotations map[string]string `json:"io.kubernetes.cri.pod-annotations"`
	} `json:"runtimeConfig"`
	Args struct {
		CNI struct {
			IPs []string `json:"ips"`
		} `json:"cni"`
	} `json:"args"`

	// RawValidAttachments is nil if the key is absent, "null" if it is null.
	RawValidAttachments json.RawMessage `json:"cni.dev/valid-attachments"`
}

// Decode reads stdin into conf, a pointer to a struct that embeds NetConf. If a
// value has the wrong type, it returns an error that names the key, and still
// reads the other values. Keys are case-insensitive, as in libcni, which reads the
// same configuration.
//
// It decodes each value separately: for the whole struct, package json first analyses the types of all fields, which
// adds 0.4 ms of CPU time to the 7 ms of an ADD.
func Decode(stdin []byte, conf any) error {
	var raw map[string]json.RawMessage
	if err := json.Unmarshal(stdin, &raw); err != nil {
		return decodeError("", err)
	}
	var first error
	v := reflect.ValueOf(conf).Elem()
	for _, field := range reflect.VisibleFields(v.Type()) {
		key := field.Tag.Get("json")
		value, ok := lookUp(raw, key)
		if _, protects := field.Tag.Lookup("protects"); protects && !ok && first == nil {
			first = misspelt(raw, key)
		}
		if key == "" || !ok {
			continue
		}
		err := json.Unmarshal(value, v.FieldByIndex(field.Index).Addr().Interface())
		if err != nil && first == nil {
			first = decodeError(key, err)
		}
	}
	return first
}

// misspelt returns an error if an object has a key that resembles key. Decode ignores other unknown keys, but not those that may stand
// for a field with the tag protects: the container would be without its protection, and nobody would know.
func misspelt(raw map[string]json.RawMessage, key string) error {
	for k := range raw {
		if ipam.Nearest(k, []string{key}) != "" {
			return ConfigErrorf("%s: unknown key; did you mean %q?", k, key)
		}
	}
	return nil
}

func lookUp(raw map[string]json.RawMessage, key string) (json.RawMessage, bool) {
	if v, ok := raw[key]; ok {
		return v, true
	}
	found := ""
	for k := range raw {
		if strings.EqualFold(k, key) && (found == "" || k < found) { // independent of the order of the map
			found = k
		}
	}
	v, ok := raw[found]
	return v, ok && found != ""
}

// decodeError adds to err the path, from the top of the configuration, of the
// value that could not be decoded. It returns nil if err is nil.
func decodeError(place string, err error) error {
	if err == nil {
		return nil
	}
	if te := (*json.UnmarshalTypeError)(nil); place == "" && (!errors.As(err, &te) || te.Field == "") {
		place = "network configuration"
	}
	return ipam.DecodeError(place, err)
}

// IPAMType returns ipam.type; "" means that no IPAM plugin is configured.
func (c *NetConf) IPAMType() (string, error) {
	if len(c.IPAM) == 0 {
		return "", nil
	}
	var ipam struct {
		Type string `json:"type"`
	}
	if err := json.Unmarshal(c.IPAM, &ipam); err != nil {
		return "", decodeError("ipam", err)
	}
	var keys map[string]json.RawMessage
	if ipam.Type == "" && json.Unmarshal(c.IPAM, &keys) == nil && len(keys) > 0 {
		return "", ConfigErrorf("ipam.type: is missing, but ipam has other keys")
	}
	return ipam.Type, nil
}

// PrevResult parses RawPrevResult; nil if there is none.
func (c *NetConf) PrevResult() (*current.Result, error) {
	if len(c.RawPrevResult) == 0 || bytes.Equal(c.RawPrevResult, []byte("null")) {
		return nil, nil
	}
	prev, err := withVersion(c.RawPrevResult, c.CNIVersion)
	if err != nil {
		return nil, decodeError("prevResult", err)
	}
	raw, err := version.NewResult(c.CNIVersion, prev)
	if err != nil {
		return nil, Errorf(types.ErrDecodingFailure, "prevResult: %w", err)
	}
	res, err := current.NewResultFromResult(raw)
	if err != nil {
		return nil, Errorf(types.ErrDecodingFailure, "prevResult: %w", err)
	}
	return res, nil
}

// Attachments is a set of attachments of one network.
type Attachments map[types.GCAttachment]bool

// Has reports whether an attachment is in the set.
func (a Attachments) Has(containerID, ifName string) bool {
	return a[types.GCAttachment{ContainerID: containerID, IfName: ifName}]
}

// ValidAttachments returns the attachments that GC must keep. It returns an error if the
// key is absent, as with an old runtime: then nothing may be removed. null and [] mean
// that none is valid.
func (c *NetConf) ValidAttachments() (Attachments, error) {
	const key = "cni.dev/valid-attachments"
	if c.RawValidAttachments == nil {
		return nil, Errorf(types.ErrInvalidNetworkConfig, "%s: is missing; without it nothing is removed", key)
	}
	var list []types.GCAttachment
	if err := json.Unmarshal(c.RawValidAttachments, &list); err != nil {
		return nil, Errorf(types.ErrDecodingFailure, "%s: %w", key, err)
	}
	valid := make(Attachments, len(list))
	for i, a := range list {
		if a.ContainerID == "" || a.IfName == "" {
			return nil, Errorf(types.ErrInvalidNetworkConfig, "%s[%d]: containerID and ifname are required", key, i)
		}
		valid[a] = true
	}
	return valid, nil
}

// String is for error messages.
func (c *NetConf) String() string { return fmt.Sprintf("network %q (%s)", c.Name, c.Type) }
