package cniconf

import (
	"fmt"
	"path/filepath"
	"slices"

	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/agent/state"
	"github.com/underlay-cni/underlay/pkg/netconf"
)

// writeConf writes the configuration of the pods' primary network with the plugin underlay-networks. If that is a network of underlay, it
// does so as soon as the datastore has it. The kubelet reports the Node as ready from then on.
func (t *Task) writeConf(c state.Cluster) error {
	switch {
	case t.Dir == "":
		return nil
	case t.PrimaryNetwork == "":
		return chainOther(t.Dir)
	case !c.Synced:
		return nil
	}
	networks := c.Networks
	i := slices.IndexFunc(networks, func(n datastore.Network) bool { return n.Name == t.PrimaryNetwork })
	if i < 0 {
		return fmt.Errorf("primaryNetwork: there is no network %q yet; see: kubectl get unet", t.PrimaryNetwork)
	}
	if err := networks[i].CheckPrimary(); err != nil {
		return fmt.Errorf("primaryNetwork: network %q cannot be the primary network of pods: %w", t.PrimaryNetwork, err)
	}
	first, err := parseConflist(netconf.Primary(networks[i]))
	if err != nil {
		return err
	}
	own, _ := readConflist(filepath.Join(t.Dir, ownFile)) // there may be none yet
	return writeOwn(t.Dir, own, first)
}

// checkConf returns an error if the folder Dir has no network configuration: the container runtime may read another folder.
func (t *Task) checkConf() error {
	if t.Dir == "" || t.PrimaryNetwork != "" {
		return nil
	}
	if files, err := confFiles(t.Dir); err != nil || len(files) > 0 {
		return err
	}
	_, err := otherNetwork(t.Dir)
	return err
}
