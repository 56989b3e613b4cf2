// Command networks is a CNI plugin that attaches a pod to the networks in its annotation k8s.v1.cni.cncf.io/networks. It is
// chained after the plugins of the pod's primary network, and returns their result. conf/docs/reference/networks.md describes its configuration.
//
// The agent of the node reads the annotation and the NetworkAttachmentDefinitions, and writes the annotation
// k8s.v1.cni.cncf.io/network-status.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"net/netip"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/containernetworking/cni/pkg/types"
	current "github.com/containernetworking/cni/pkg/types/100"
	"github.com/containernetworking/cni/pkg/types/create"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/client"
	"github.com/underlay-cni/underlay/pkg/cni"
	"github.com/underlay-cni/underlay/pkg/fileutil"
	"github.com/underlay-cni/underlay/pkg/netns"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

func main() {
	os.Exit(cni.Plugin[*config]{Name: "networks", Load: load, Add: add, Del: del, Check: check, GC: collect, Status: status}.Main())
}

const (
	networksAnnotation = "k8s.v1.cni.cncf.io/networks"
	// undoTimeout limits the DELs after a failed ADD.
	undoTimeout = 20 * time.Second
)

// config is a network configuration of type networks.
type config struct {
	cni.NetConf
	// Disabled: no agent runs any more. ADD attaches nothing, DEL detaches what was attached before.
	Disabled bool `json:"disabled"`
}

// podAttachment is an attachment of a pod. Result is that of the CNI specification; nil until the ADD has ended.
type podAttachment struct {
	client.PodNetwork
	Result json.RawMessage `json:"result,omitempty"`
}

// podRecord is what this plugin keeps of a container for its DEL, in client.PodsDir.
type podRecord struct {
	// Pod is namespace/name.
	Pod         string `json:"pod"`
	ContainerID string `json:"containerID"`
	Netns       string `json:"netns"`
	// Args are CNI_ARGS.
	Args [][2]string `json:"args"`
	// Primary is the attachment to the pod's primary network, which the runtime has made.
	Primary   podAttachment   `json:"primary"`
	Secondary []podAttachment `json:"secondary"`
}

// forLedger returns the record from which the agent writes the annotation network-status.
func (p podRecord) forLedger() ipam.PodRecord {
	out := ipam.PodRecord{ContainerID: p.ContainerID, Pod: p.Pod, UID: uidOf(p.Args)}
	for _, a := range append([]podAttachment{p.Primary}, p.Secondary...) {
		out.Interfaces = append(out.Interfaces, ipam.PodInterface{Network: a.Name, IfName: a.IfName, Result: a.Result})
	}
	return out
}

func load(stdin []byte) (*config, error) {
	c := &config{}
	return c, cni.Decode(stdin, c)
}

// record returns the path of the file with the networks of a container. It is kept over a reboot, as the files of other plugins are.
func (c *config) record(containerID string) string {
	return filepath.Join(client.PodsDir(), containerID+".json")
}

func add(ctx context.Context, req *cni.Request, c *config) (*current.Result, error) {
	first, err := c.PrevResult()
	if err != nil {
		return nil, err
	}
	if first == nil {
		return nil, cni.ConfigErrorf("prevResult: is missing; put networks after the plugins of the pod's primary network")
	}
	if req.Args.Owner == "" { // not a pod
		return first, nil
	}
	if a := c.RuntimeConfig.PodAnnotations; a != nil && a[networksAnnotation] == "" && a[client.DefaultNetworkAnnotation] == "" {
		return first, nil // most pods need neither the agent nor the API server
	}
	// Before other networks, which may replace the default route. If the plugin is disabled, Multus may attach the pod to them.
	if err := routeBySource(ctx, req.Netns, req.IfName, first); err != nil {
		return nil, fmt.Errorf("source-based routing for %s: %w", req.IfName, err)
	}
	if c.Disabled {
		return first, nil
	}
	args := runtimeArgs()
	host := client.Host()
	networks, err := host.PodNetworks(ctx, req.Args.Owner, uidOf(args))
	if err != nil {
		return nil, cni.Errorf(types.ErrTryAgainLater, "networks of pod %s: %w", req.Args.Owner, err)
	}
	if len(networks) == 0 {
		return first, nil
	}
	for _, n := range networks {
		if err := checkInstalled(n, req.Path); err != nil {
			return nil, cni.Errorf(types.ErrInvalidNetworkConfig, "network %s: %w", n.Name, err)
		}
	}
	p := podRecord{Pod: req.Args.Owner, ContainerID: req.ContainerID, Netns: req.Netns, Args: args}
	p.Primary = podAttachment{PodNetwork: client.PodNetwork{Name: c.Name, IfName: req.IfName}}
	if p.Primary.Result, err = json.Marshal(first); err != nil {
		return nil, err
	}
	for _, n := range networks {
		p.Secondary = append(p.Secondary, podAttachment{PodNetwork: n})
	}
	// The record comes first, so that a DEL finds what an interrupted ADD has made.
	if err := c.write(p); err != nil {
		return nil, err
	}
	err = c.attach(ctx, req, &p)
	if err == nil {
		err = host.SetPod(ctx, p.forLedger())
	}
	// A virtual machine moves here without the agent. When its source ends, other nodes know its addresses only from this annotation.
	if err == nil && ipam.IsLauncher(p.Pod) {
		err = host.WaitStatus(ctx, p.Pod, uidOf(args))
	}
	if err != nil {
		undo, cancel := context.WithTimeout(context.WithoutCancel(ctx), undoTimeout)
		defer cancel()
		return nil, errors.Join(err, c.detach(undo, req))
	}
	host.Notify()
	return first, nil
}

// checkInstalled returns an error if a plugin of a network is not installed. If an ADD found that only when it executes the plugin, each DEL
// would fail, too, and the runtime would never release the addresses of the pod's primary network.
func checkInstalled(n client.PodNetwork, path string) error {
	list, err := cni.ParseList(n.Config)
	if err != nil {
		return err
	}
	return list.CheckInstalled(path)
}

// attach attaches the container to each network, in the order of the annotation, and records each result.
func (c *config) attach(ctx context.Context, req *cni.Request, p *podRecord) error {
	for i := range p.Secondary {
		a := &p.Secondary[i]
		list, err := cni.ParseList(a.Config)
		if err != nil {
			return cni.Errorf(types.ErrInvalidNetworkConfig, "network %s: %w", a.Name, err)
		}
		if a.Result, err = list.Add(ctx, runtimeOf(req, *p, *a)); err != nil {
			return fmt.Errorf("network %s: %w", a.Name, err)
		}
		if err := c.write(*p); err != nil {
			return err
		}
		if err := setDefaultRoutes(p.Netns, a.PodNetwork); err != nil {
			return fmt.Errorf("network %s: default-route: %w", a.Name, err)
		}
		var secondary *current.Result
		result, err := create.CreateFromBytes(a.Result)
		if err == nil {
			secondary, err = current.NewResultFromResult(result)
		}
		if err == nil {
			err = routeBySource(ctx, p.Netns, a.IfName, secondary)
		}
		if err != nil {
			return fmt.Errorf("network %s: source-based routing for %s: %w", a.Name, a.IfName, err)
		}
	}
	return nil
}

// setDefaultRoutes replaces the default routes of the pod, in the address families of the gateways that its annotation names.
func setDefaultRoutes(path string, n client.PodNetwork) error {
	if len(n.Gateways) == 0 {
		return nil
	}
	ns, err := netns.Open(path)
	if err != nil {
		return err
	}
	defer ns.Close()
	h, err := rtnl.OpenAt(ns.Fd())
	if err != nil {
		return err
	}
	defer h.Close()
	l, err := h.LinkByName(n.IfName)
	if err != nil {
		return err
	}
	for _, gateway := range n.Gateways {
		old, err := h.DefaultRoutes(gateway.Is4())
		if err != nil {
			return err
		}
		for _, r := range old {
			if err := h.DeleteRoute(r); err != nil {
				return err
			}
		}
		everywhere := netip.PrefixFrom(netip.IPv6Unspecified(), 0)
		if gateway.Is4() {
			everywhere = netip.PrefixFrom(netip.IPv4Unspecified(), 0)
		}
		if err := h.AddRoute(rtnl.Route{Dst: everywhere, Via: gateway, Index: l.Index}); err != nil {
			return err
		}
	}
	return nil
}

func runtimeOf(req *cni.Request, p podRecord, a podAttachment) cni.Runtime {
	return cni.Runtime{ContainerID: p.ContainerID, Netns: req.Netns, IfName: a.IfName, Path: req.Path, Args: p.Args, Capabilities: a.Capabilities}
}

// runtimeArgs are the CNI_ARGS of this plugin, for those that it executes.
func runtimeArgs() (args [][2]string) {
	for pair := range strings.SplitSeq(os.Getenv("CNI_ARGS"), ";") {
		if key, value, ok := strings.Cut(pair, "="); ok {
			args = append(args, [2]string{key, value})
		}
	}
	return args
}

// uidOf returns the UID of the pod; "" if the runtime passes none.
func uidOf(args [][2]string) string {
	for _, a := range args {
		if a[0] == "K8S_POD_UID" {
			return a[1]
		}
	}
	return ""
}

func (c *config) write(p podRecord) error {
	text, err := json.Marshal(p)
	if err != nil {
		return err
	}
	if err := os.MkdirAll(client.PodsDir(), 0o700); err != nil {
		return err
	}
	return errors.Join(fileutil.WriteFile(c.record(p.ContainerID), text, 0o600), fileutil.WriteFile(c.record(p.ContainerID)+copySuffix, text, 0o600))
}

// copySuffix ends the name of the second copy of a record. Without a record, no DEL would release the addresses of other plugins.
const copySuffix = ".copy"

// read returns the record of a container; found is false if there is none. If it is damaged, as after a disk error, its copy has what
// a DEL needs.
func (c *config) read(containerID string) (p podRecord, found bool, err error) {
	for _, path := range []string{c.record(containerID), c.record(containerID) + copySuffix} {
		text, err := os.ReadFile(path)
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			return p, false, err
		}
		var read podRecord
		if found = found || err == nil; json.Unmarshal(text, &read) == nil {
			return read, true, nil
		}
	}
	return podRecord{ContainerID: containerID}, found, nil
}

func del(ctx context.Context, req *cni.Request, c *config) error { return c.detach(ctx, req) }

// detach deletes the attachments of a container, the last one first, and then the record. It goes on after an error.
func (c *config) detach(ctx context.Context, req *cni.Request) error {
	p, found, err := c.read(req.ContainerID)
	if err != nil || !found {
		return err
	}
	var errs []error
	for _, a := range slices.Backward(p.Secondary) {
		list, err := cni.ParseList(a.Config)
		if err != nil {
			continue // it was never attached
		}
		if req.Netns == "" { // it is gone
			// sbr has nothing outside of the namespace, and fails without one. The plugins before it would keep their addresses.
			list = list.Without("sbr")
		}
		if err := list.Del(ctx, runtimeOf(req, p, a), a.Result); err != nil {
			errs = append(errs, fmt.Errorf("network %s: %w", a.Name, err))
		}
	}
	if len(errs) > 0 {
		return errors.Join(errs...)
	}
	if host := client.Host(); host.Exists() {
		if err := host.DeletePod(ctx, req.ContainerID); err != nil { // as for addresses, a DEL does not fail for that
			fmt.Fprintf(os.Stderr, "underlay: pod %s stays in the ledger: %v\n", p.Pod, err)
		}
	}
	for _, path := range []string{c.record(req.ContainerID) + copySuffix, c.record(req.ContainerID)} {
		if err := os.Remove(path); err != nil && !errors.Is(err, fs.ErrNotExist) { // DEL and GC may run at the same time
			return err
		}
	}
	return nil
}

// check does not check the secondary networks: their plugins may not implement CHECK, which CRI-O sends after each ADD.
func check(context.Context, *cni.Request, *config) error { return nil }

// minAge protects the records of ADDs in progress from GC, whose list of valid attachments may be older.
const minAge = time.Minute

// collect deletes the attachments of containers whose attachment to this network is not valid any more. The runtime does not list those
// to other networks, such as the pods' primary network before it was renamed.
func collect(ctx context.Context, req *cni.Request, c *config) error {
	valid, err := c.ValidAttachments()
	if err != nil {
		return err
	}
	files, err := filepath.Glob(c.record("*"))
	if err != nil {
		return err
	}
	var errs []error
	for _, f := range files {
		info, err := os.Stat(f)
		if err != nil || time.Since(info.ModTime()) < minAge {
			continue
		}
		id := strings.TrimSuffix(filepath.Base(f), ".json")
		p, found, err := c.read(id)
		if err == nil && found && p.Primary.Name == c.Name && !valid.Has(id, p.Primary.IfName) {
			err = c.detach(ctx, &cni.Request{ContainerID: id, Path: req.Path})
		}
		errs = append(errs, err)
	}
	return errors.Join(errs...)
}

// status does not check the agent: most pods do not need it, and an ADD waits for it.
func status(context.Context, *cni.Request, *config) error { return nil }
