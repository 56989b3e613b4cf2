package underlayctl

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/underlay-cni/underlay/ipam/client"
	"github.com/underlay-cni/underlay/pkg/agent/api"
)

const (
	// drainTimeout is how long a drain waits for routers without a session.
	drainTimeout = 15 * time.Second
	// drainInterval is how often a drain reads the state of the sessions.
	drainInterval = 50 * time.Millisecond
)

func (a *app) bgpCommand() *cobra.Command {
	return &cobra.Command{
		Use:   "bgp",
		Short: "Show the BGP sessions in which this node announces its blocks",
		Long: `Show the BGP sessions in which the agent of this node announces its blocks to routers,
and why one is not established.`,
		Example: "  underlayctl bgp",
		Args:    cobra.ExactArgs(0),
		RunE: func(cmd *cobra.Command, _ []string) error {
			client := a.agent()
			defer client.Close()
			b, err := client.BGP(cmd.Context())
			if err != nil {
				return err
			}
			return a.print(cmd, b, func(t *table) {
				t.Field("AS", b.AS)
				if b.Drained {
					t.Field("Announced", "nothing, the node is drained; to end this: underlayctl node drain --undo")
				} else {
					t.Field("Announced", join(b.Prefixes, ", "))
				}
				t.Line("")
				t.Row("ROUTER", "INTERFACE", "AS", "STATE", "SINCE", "PREFIXES", "REASON")
				for _, r := range b.Routers {
					t.Row(r.Address, r.Interface, unlessZero(int(r.AS)), string(r.State), r.Since, r.Announced, r.Reason)
				}
			})
		},
	}
}

func (a *app) nodeDrain() *cobra.Command {
	var undo bool
	c := &cobra.Command{
		Use:   "drain",
		Short: "Withdraw the BGP routes to this node, until --undo",
		Long: `Withdraw all routes that the agent of this node announces to routers by BGP, for example
before maintenance. Its containers keep running, but hosts on other subnets cannot
reach them. The command fails if a router may still have such routes.

The node stays drained until --undo, even after a restart of the agent or the host.`,
		Example: "  underlayctl node drain\n  underlayctl node drain --undo",
		Args:    cobra.ExactArgs(0),
		RunE: func(cmd *cobra.Command, _ []string) error {
			if a.confErr != nil {
				return a.confErr
			}
			settings, err := a.conf.ReadBGP()
			if err != nil {
				return err
			}
			if settings == nil {
				return withHint(errors.New("this node announces no routes by BGP"), "create a BGPConfiguration that selects it")
			}
			if undo {
				if err = os.Remove(a.conf.DrainFile()); errors.Is(err, fs.ErrNotExist) {
					err = nil
				}
			} else if err = os.MkdirAll(filepath.Dir(a.conf.DrainFile()), 0o755); err == nil {
				err = os.WriteFile(a.conf.DrainFile(), nil, 0o600)
			}
			if err != nil {
				return err
			}
			client.Host().Notify()
			client := a.agent()
			defer client.Close()
			keep := settings.GracefulRestart
			b, left, err := awaitDrained(cmd.Context(), client, !undo)
			if errors.Is(err, api.ErrNoAgent) {
				err = fmt.Errorf("%w; routers keep the routes of an agent that has ended for up to %s", err, keep)
			}
			if err != nil {
				return err
			}
			if len(left) > 0 {
				err := fmt.Errorf("this node announces nothing, but has no BGP session to these routers, which may keep routes to it for up to %s: %s", keep, strings.Join(left, ", "))
				return withHint(err, "the reason is in: underlayctl bgp")
			}
			return a.print(cmd, b, func(t *table) {
				if undo {
					t.Line("this node announces %s again", plural(len(b.Prefixes), "prefix", "prefixes"))
				} else {
					t.Line("this node announces nothing until: underlayctl node drain --undo")
				}
			})
		},
	}
	c.Flags().BoolVar(&undo, "undo", false, "announce the routes again")
	return c
}

// awaitDrained waits until no router has routes to this node or, if drained is false, until the agent announces them again. left are the
// routers that may still have some.
func awaitDrained(ctx context.Context, client *api.Client, drained bool) (b api.BGP, left []string, err error) {
	timeout := time.After(drainTimeout)
	for {
		if b, err = client.BGP(ctx); err != nil {
			return b, nil, err
		}
		left = nil
		for _, r := range b.Routers {
			if drained && (r.Stale || r.Announced > 0) {
				left = append(left, r.Name())
			}
		}
		if b.Drained == drained && len(left) == 0 {
			return b, nil, nil
		}
		select {
		case <-timeout:
			if b.Drained != drained {
				err = errors.New("the agent has not done it yet; see: underlayctl bgp")
			}
			return b, left, err
		case <-ctx.Done():
			return b, nil, ctx.Err()
		case <-time.After(drainInterval):
		}
	}
}
