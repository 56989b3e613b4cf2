package attachment

import (
	"context"
	"errors"
	"fmt"
	"os"

	"github.com/containernetworking/cni/pkg/types"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/client"
	"github.com/underlay-cni/underlay/pkg/cni"
	"github.com/underlay-cni/underlay/pkg/netns"
	"github.com/underlay-cni/underlay/pkg/rtnl"
)

// GC releases attachments of this network that were added before the call and that the runtime does not
// list as valid, if this runtime added them or their namespace is gone. It deletes their links first.
func GC(ctx context.Context, req *cni.Request, conf *Config) error {
	t := conf.chooseLinkType(conf.Guard)
	valid, err := conf.ValidAttachments()
	if err != nil {
		return err
	}
	ipamType, err := conf.IPAMType()
	if err != nil { // as with DEL
		fmt.Fprintln(os.Stderr, "underlay:", err)
	}
	c := client.Host()
	errs := []error{c.Collect(ctx, conf.Name, client.Runtime(req.Path), valid.Has, func(r ipam.ReleaseRequest) error {
		_, err := release(ctx, c, conf, r, netns.ID{})
		return err
	})}
	// An ADD that finds its pool full releases the records of deleted containers, but not the
	// links that these shared.
	errs = append(errs, t.tearDown(ctx, ipam.AttachmentID{Network: conf.Name}), t.deleteUnused(ctx, c, conf), t.pruneGuard(ctx, c.RunDir()))
	if ipamType != "" && ipamType != BuiltinIPAM {
		errs = append(errs, cni.DelegatedPlugin{Type: ipamType, Conf: req.Stdin}.GC(ctx))
	}
	return errors.Join(errs...)
}

// Status reports why an ADD would fail: with code 50, unless the configuration is invalid or another
// IPAM plugin returns a code of its own. It accepts a master that is down, because an ADD brings it up.
func Status(ctx context.Context, req *cni.Request, conf *Config) error {
	c, err := newCall(req, conf)
	if err != nil {
		return err
	}
	if c.usesOtherIPAM() {
		err := c.otherIPAM().Status(ctx)
		var reported *types.Error // by the plugin itself, with its own code
		if err != nil && !errors.As(err, &reported) {
			err = cni.Errorf(cni.CodeNotAvailable, "%w", err)
		}
		if err != nil {
			return err
		}
	}
	if !conf.LinkInContainer { // STATUS has no container whose interfaces could be checked
		h, err := rtnl.Open()
		if err != nil {
			return err
		}
		defer h.Close()
		// Without master and prevResult, an earlier plugin of the chain may create the parent during the ADD. So it is not an error if no
		// parent is found now.
		mayBeChained := conf.Master == "" && len(conf.RawPrevResult) == 0
		if _, err := c.linkType.findParent(c, h, c.masterName()); err != nil && !(mayBeChained && errors.Is(err, rtnl.ErrNotFound)) {
			return cni.Errorf(cni.CodeNotAvailable, "%w", err)
		}
	}
	if err := c.client.Status(ctx, c.ipam); err != nil {
		return cni.Errorf(cni.CodeNotAvailable, "%w", err)
	}
	return nil
}
