package api

import (
	"encoding/json"
	"net/netip"
	"path/filepath"

	"github.com/underlay-cni/underlay/ipam"
)

// PodsDir returns the directory with the records of the plugin underlay-networks.
func PodsDir() string { return filepath.Join(ipam.DataDir(), "pods") }

// DefaultNetworkAnnotation chooses the primary network of a pod. Only Multus supports it.
const DefaultNetworkAnnotation = "v1.multus-cni.io/default-network"

// PrimaryInterface is the interface of a pod's primary network.
const PrimaryInterface = "eth0"

// PodNetwork is a secondary network, which a pod asks for by annotation.
type PodNetwork struct {
	// Name is namespace/name of the NetworkAttachmentDefinition.
	Name   string `json:"name"`
	IfName string `json:"ifName"`
	// Config is a network configuration list.
	Config json.RawMessage `json:"config,omitempty"`
	// Capabilities are for runtimeConfig: ips, mac and others.
	Capabilities map[string]any `json:"capabilities,omitempty"`
	// Gateways of the pod's default routes, if they lead through this network.
	Gateways []netip.Addr `json:"gateways,omitempty"`
}

// PodAttachment is an attachment of a pod. Result is that of the CNI specification; nil until the ADD has ended.
type PodAttachment struct {
	PodNetwork
	Result json.RawMessage `json:"result,omitempty"`
}

// PodAttachments is what the plugin underlay-networks records of a container, in PodsDir.
type PodAttachments struct {
	// Pod is namespace/name.
	Pod         string `json:"pod"`
	ContainerID string `json:"containerID"`
	Netns       string `json:"netns"`
	// Args are CNI_ARGS.
	Args [][2]string `json:"args"`
	// Primary is the attachment to the pod's primary network, which the runtime has made.
	Primary   PodAttachment   `json:"primary"`
	Secondary []PodAttachment `json:"secondary"`
}
