package client

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"time"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/pkg/fileutil"
)

const (
	// networksFile is in the run directory. The agent writes it and plugins read it.
	networksFile = "networks.json"
	// networkTimeout is how long an ADD waits for the agent to connect the node to a network.
	networkTimeout  = 5 * time.Second
	networkInterval = 20 * time.Millisecond
)

// NetworkState is what the agent has done for a network on this node.
type NetworkState struct {
	Tenant string `json:"tenant,omitempty"`
	// VNI and UDP port of a network over VXLAN; 0 for other networks, or if they are not known yet.
	VNI  int `json:"vni,omitempty"`
	Port int `json:"port,omitempty"`
	// Ready: the node reaches the other nodes of the network, and they reach its containers.
	Ready bool `json:"ready"`
	// MasqueradeReady: packets that leave the network get an address of this host as their source (SNAT).
	MasqueradeReady bool `json:"masqueradeReady"`
	// AnnouncedPool is the UID of the pool whose blocks the agent announces to routers; "" if it announces none.
	AnnouncedPool string `json:"announcedPool,omitempty"`
	// Reason why Ready or MasqueradeReady is false.
	Reason string `json:"reason,omitempty"`
}

// SetNetworks replaces the states of all networks, by their names.
func (c *Client) SetNetworks(networks map[string]NetworkState) error {
	text, err := json.Marshal(networks)
	if err != nil {
		return err
	}
	path := filepath.Join(c.runDir, networksFile)
	if err := os.MkdirAll(c.runDir, 0o755); err != nil {
		return err
	}
	return fileutil.WriteFile(path, text, 0o600)
}

// Networks returns the states of all networks, by their names; none if no agent has run on this node.
func (c *Client) Networks() (networks map[string]NetworkState, err error) {
	path := filepath.Join(c.runDir, networksFile)
	text, err := os.ReadFile(path)
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	if err == nil {
		err = json.Unmarshal(text, &networks)
	}
	if err != nil {
		return nil, fmt.Errorf("read %q: %w", path, err)
	}
	return networks, nil
}

// WaitNetwork waits until a network is ready on this node and, with masquerade, its masquerading too.
func (c *Client) WaitNetwork(ctx context.Context, name string, masquerade bool) (NetworkState, error) {
	ctx, cancel := context.WithTimeout(ctx, networkTimeout)
	defer cancel()
	for {
		networks, err := c.Networks()
		if err != nil {
			return NetworkState{}, err
		}
		n, known := networks[name]
		if n.Ready && (n.MasqueradeReady || !masquerade) {
			return n, nil
		}
		select {
		case <-time.After(networkInterval):
			continue
		case <-ctx.Done():
		}
		reason := n.Reason
		switch {
		case networks == nil:
			reason = "no agent has run on this node since it started; " + agentHint
		case !known:
			reason = "the agent does not serve it; see: underlayctl network list"
		case reason == "":
			reason = "the agent has not finished"
		}
		return n, &ipam.FieldError{Path: "network", Code: ipam.CodeTryAgainLater, Msg: fmt.Sprintf("%q is not ready on this node: %s", name, reason)}
	}
}
