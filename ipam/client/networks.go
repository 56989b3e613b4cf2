package client

import (
	"context"
	"fmt"
	"time"

	"github.com/underlay-cni/underlay/ipam"
)

// NetworkWait is the network that an ADD waits for.
type NetworkWait struct {
	Name string `json:"name"`
	// Masquerade: it also waits until the packets of the network are masqueraded.
	Masquerade bool `json:"masquerade,omitempty"`
}

// IsOver reports whether the network is ready, by the states of all networks.
func (w NetworkWait) IsOver(networks map[string]ipam.NetworkState) bool {
	n := networks[w.Name]
	return n.Ready && (n.MasqueradeReady || !w.Masquerade)
}

// CheckSelected fails if a network of the datastore has this name, and does not select this node. It needs no agent.
func (c *Client) CheckSelected(ctx context.Context, name string) error {
	networks, err := c.Networks(ctx)
	if networks[name].Excluded {
		return &ipam.FieldError{Code: ipam.CodeTryAgainLater, Msg: ipam.ExcludedReason(name)}
	}
	return err
}

// WaitNetwork waits until a network is ready on this node and, with masquerade, its masquerading too, for at most five seconds. If the
// ledger says so already, it needs no agent.
func (c *Client) WaitNetwork(ctx context.Context, name string, masquerade bool) (ipam.NetworkState, error) {
	waiting, cancel := context.WithTimeout(ctx, readyTimeout)
	defer cancel()
	w := NetworkWait{name, masquerade}
	for asked := false; ; asked = true {
		networks, err := c.Networks(ctx)
		n, known := networks[name]
		if err != nil || w.IsOver(networks) {
			return n, err
		}
		if waiting.Err() == nil {
			if asked { // the agent has ended, or has not noticed yet that the ledger was replaced
				time.Sleep(retryInterval)
			}
			_, _ = c.requestOnce(waiting, Request{WaitNetwork: &w}) // the ledger has the outcome
			continue
		}
		reason := n.Reason
		switch {
		case networks == nil && c.HasAgent():
			reason = "the agent has no datastore, or has not read it yet; see: underlayctl status"
		case networks == nil:
			reason = "no agent has run on this node since it started; " + agentHint
		case !known:
			reason = "the agent does not serve it; see: underlayctl get networks"
		case reason == "":
			reason = "the agent has not finished"
		}
		return n, &ipam.FieldError{Path: "network", Code: ipam.CodeTryAgainLater, Msg: fmt.Sprintf("%q is not ready on this node: %s", name, reason)}
	}
}
