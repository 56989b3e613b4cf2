// Command underlay is the IPAM plugin of type underlay. It gives other main plugins
// addresses from the ledger of the node. Those of this project do the same without
// executing it.
package main

import (
	"context"
	"errors"
	"fmt"
	"net/netip"
	"os"
	"slices"

	current "github.com/containernetworking/cni/pkg/types/100"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/client"
	"github.com/underlay-cni/underlay/ipam/ledger"
	"github.com/underlay-cni/underlay/pkg/cni"
	"github.com/underlay-cni/underlay/pkg/dhcp"
)

func main() {
	os.Exit(cni.Plugin[*cni.NetConf]{Name: "underlay", Load: load, Add: add, Del: del, Check: check, GC: gc, Status: status}.Main())
}

func load(stdin []byte) (*cni.NetConf, error) {
	conf := &cni.NetConf{}
	return conf, cni.Decode(stdin, conf)
}

func attachmentOf(req *cni.Request, conf *cni.NetConf) ipam.AttachmentID {
	return ipam.AttachmentID{Network: conf.Name, ContainerID: req.ContainerID, IfName: req.IfName}
}

// loadIPAM reads the ipam object.
func loadIPAM(conf *cni.NetConf) (ipam.Config, error) {
	if t, err := conf.IPAMType(); err != nil || t == "" {
		return ipam.Config{}, cni.ConfigErrorf("ipam.type: is missing")
	}
	return ipam.Load(conf.IPAM, conf.Name, conf.RuntimeConfig.IPRanges)
}

func add(ctx context.Context, req *cni.Request, conf *cni.NetConf) (*current.Result, error) {
	cfg, err := loadIPAM(conf)
	if err != nil {
		return nil, err
	}
	ips, err := req.RequestedIPs(conf)
	if err != nil {
		return nil, err
	}
	dns, err := client.DNS(cfg)
	if err != nil {
		return nil, err
	}
	c := client.Host()
	if cfg.PoolAnnotation && req.Args.Owner != "" {
		choice, err := c.ChoosePool(ctx, req.Args.Owner, req.Args.PodUID, cfg.ClusterPool)
		if err != nil {
			return nil, err
		}
		cfg.ClusterPool = choice.Pool
	}
	r := ipam.AllocateRequest{Attachment: attachmentOf(req, conf), Owner: req.Args.Owner, PodUID: req.Args.PodUID, Runtime: client.Runtime(req.Path), Netns: ledger.NetnsRefAt(req.Netns)}
	r.Name = req.ContainerName()
	r.SetPool(cfg)
	for _, ip := range ips {
		if !r.Leased {
			r.Addresses, r.Paths = append(r.Addresses, ip.Addr), append(r.Paths, ip.Path)
		}
	}
	if cfg.ClusterPool != "" || conf.AllowPersistentIPs {
		if err := setOwner(ctx, c, conf, &r); err != nil {
			return nil, err
		}
	}
	a, err := c.Allocate(ctx, r)
	if err != nil {
		return nil, err
	}
	if cfg.DHCP == nil {
		return client.Result(cfg, a, dns), nil
	}
	q := client.LeaseRequest{Attachment: r.Attachment}
	var lease *ipam.Lease
	if q.Client, err = req.DHCPClient(cfg, req.DHCPIdentity(conf.Name, r.Machine, nil), ips); err == nil {
		lease, err = c.Lease(ctx, q)
	}
	if err != nil {
		_, undoErr := c.Release(ctx, ipam.ReleaseRequest{Attachment: r.Attachment, Expected: a.Record}, releaseLease)
		return nil, errors.Join(err, undoErr)
	}
	return client.LeaseResult(lease, dns), nil
}

// releaseLease only logs an error: a lease ends by itself, and the runtime would repeat the DEL for ever.
func releaseLease(r ipam.AttachmentRecord) error {
	if err := dhcp.Release(r); err != nil {
		fmt.Fprintln(os.Stderr, "underlay:", err)
	}
	return nil
}

// setOwner makes a request one of the virtual machine or IPAMClaim that owns the interface, if there is one.
func setOwner(ctx context.Context, c *client.Client, conf *cni.NetConf, r *ipam.AllocateRequest) error {
	o, err := c.Owner(ctx, client.Interface{Pod: client.Pod{Name: r.Owner, UID: r.PodUID}, Name: r.Attachment.IfName, Network: conf.Name,
		AllowsClaims: conf.AllowPersistentIPs, HasClusterPool: r.ClusterPool != "",
		NoMigration: "with the plugin " + conf.Type + ", both pods would answer for its addresses; use macvlan of underlay with guard"})
	o.Machine = ipam.Machine{} // the link is not ours
	o.Apply(r)
	if len(r.Addresses) == 0 && !r.Leased {
		r.Addresses, r.Paths = o.Addresses, slices.Repeat([]string{o.Path}, len(o.Addresses))
	}
	return err
}

func del(ctx context.Context, req *cni.Request, conf *cni.NetConf) error {
	_, err := client.Host().Release(ctx, ipam.ReleaseRequest{Attachment: attachmentOf(req, conf)}, releaseLease)
	return err
}

func check(ctx context.Context, req *cni.Request, conf *cni.NetConf) error {
	prev, err := conf.PrevResult()
	if err != nil {
		return err
	}
	var want []netip.Addr
	if prev != nil {
		for _, ip := range prev.IPs {
			if a, ok := netip.AddrFromSlice(ip.Address.IP); ok {
				want = append(want, a.Unmap())
			}
		}
	}
	return client.Host().Check(ctx, attachmentOf(req, conf), want)
}

func gc(ctx context.Context, req *cni.Request, conf *cni.NetConf) error {
	valid, err := conf.ValidAttachments()
	if err != nil {
		return err
	}
	c := client.Host()
	return c.Collect(ctx, conf.Name, client.Runtime(req.Path), valid.Has, func(r ipam.ReleaseRequest) error {
		_, err := c.Release(ctx, r, releaseLease)
		return err
	})
}

func status(ctx context.Context, _ *cni.Request, conf *cni.NetConf) error {
	cfg, err := loadIPAM(conf)
	if err != nil {
		return err
	}
	if err := client.Host().Status(ctx, cfg); err != nil {
		return cni.Errorf(cni.CodeNotAvailable, "%w", err)
	}
	return nil
}
