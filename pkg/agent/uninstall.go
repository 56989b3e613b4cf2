package agent

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"slices"
	"time"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/client"
	"github.com/underlay-cni/underlay/ipam/ledger"
	"github.com/underlay-cni/underlay/pkg/agent/bgp"
	"github.com/underlay-cni/underlay/pkg/agent/config"
	"github.com/underlay-cni/underlay/pkg/agent/firewall"
	"github.com/underlay-cni/underlay/pkg/agent/routing"
	"github.com/underlay-cni/underlay/pkg/agent/state"
	"github.com/underlay-cni/underlay/pkg/guard"
	"github.com/underlay-cni/underlay/pkg/vxlan"
)

// Remove removes what agents leave when they end: routes to peers, VXLAN devices and the nftables table, and the routes that routers
// keep to this node. It refuses, and changes nothing, while an agent runs or a container needs them. It may be called again. New
// containers do not wait for network policies any more. The eBPF programs go, too, unless a container has guard.
//
// Sysctls, rules in the chains of others, and the names of interfaces stay.
func Remove(ctx context.Context, c config.Config, log *slog.Logger) error {
	unlock, err := lock(c.RunDir)
	if errors.Is(err, errAlreadyRunning) {
		return fmt.Errorf("%w; stop it first: systemctl disable --now underlayd", err)
	}
	if err != nil {
		return err
	}
	defer unlock()
	return removeLocked(ctx, c, log)
}

// removeLocked is Remove for a caller that has the lock.
func removeLocked(ctx context.Context, c config.Config, log *slog.Logger) error {
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	l := client.New(c.RunDir, c.DataDir)
	if l.Exists() {
		if err := checkUnused(ctx, l); err != nil {
			return err
		}
		// First, so that no plugin relies on what is removed next.
		if err := l.SetNetworks(ctx, nil); err != nil {
			return err
		}
	}
	var errs []error
	if settings, err := c.ReadBGP(); err != nil {
		errs = append(errs, err)
	} else if settings != nil {
		errs = append(errs, bgp.Withdraw(ctx, *settings, c.Node, log), c.SetBGP(nil))
	}
	if err := os.Remove(c.DrainFile()); !errors.Is(err, fs.ErrNotExist) {
		errs = append(errs, err)
	}
	all, err := vxlan.Segments(nil)
	errs = append(errs, routing.Uninstall(ctx), firewall.Uninstall(ctx), guard.OpenAllNetworks(l.DataDir()), guard.Unload(ctx, c.RunDir), err)
	for _, vni := range all { // of containers that ended without a DEL
		errs = append(errs, vxlan.RemoveSegment(nil, vni))
	}
	return errors.Join(errs...)
}

// attachments reads those of the ledger while no agent runs.
func attachments(ctx context.Context, l *client.Client) ([]ipam.AttachmentRecord, error) {
	now, err := state.New(state.Config{Ledger: l.Ledger}).ReadLedger(ctx)
	if err != nil {
		return nil, err
	}
	return slices.Clone(now.Ledger.Attachments), nil
}

// checkUnused returns an error if a container needs what the agent keeps.
func checkUnused(ctx context.Context, l *client.Client) error {
	all, err := attachments(ctx, l)
	if err != nil {
		return err
	}
	users := slices.DeleteFunc(all, func(a ipam.AttachmentRecord) bool {
		return a.Shared.NetworkObject == "" && a.Shared.Segment == (ipam.Segment{})
	})
	gone, _, err := ledger.FindMissing(users)
	if err != nil {
		return err
	}
	users = slices.DeleteFunc(users, func(a ipam.AttachmentRecord) bool { return gone[a.Attachment] })
	if len(users) > 0 {
		return fmt.Errorf("%d attachments need the routes or segments of the agent, such as %s; remove their containers first, see: underlayctl attachment list", len(users), users[0].Attachment)
	}
	return nil
}
