package client

import (
	"context"
	"encoding/json"
	"net/netip"
	"path/filepath"

	"github.com/underlay-cni/underlay/ipam"
)

// PodsDir returns the directory in which the plugin underlay-networks keeps what its DELs need.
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

// PodNetworks asks the agent for the secondary networks of a pod, namespace/name; uid may be "". It waits for an agent that restarts,
// and leaves most of the time that package cni gives a call to the plugins of the networks.
func (c *Client) PodNetworks(ctx context.Context, pod, uid string) ([]PodNetwork, error) {
	ctx, cancel := context.WithTimeout(ctx, claimTimeout)
	defer cancel()
	r, err := c.request(ctx, Request{PodNetworks: &Pod{Name: pod, UID: uid}})
	return r.Networks, err
}

// WaitStatus waits until the agent has written the annotation network-status of a pod, after SetPod.
func (c *Client) WaitStatus(ctx context.Context, pod, uid string) error {
	ctx, cancel := context.WithTimeout(ctx, claimTimeout)
	defer cancel()
	_, err := c.request(ctx, Request{WaitStatus: &Pod{Name: pod, UID: uid}})
	return err
}
