// Command underlayd is the node agent: see `underlayd -h` and conf/docs/reference/underlayd.jsonc.
//
// On a single host it releases what containers leave behind, finds address conflicts, and serves metrics.
// On many hosts it claims blocks of the cluster's pools for its node, and routes to those of others.
//
// Containers do not depend on it: it may be stopped, restarted and upgraded at any time, and what it has written to the kernel stays. Only
// the routes that it announces by BGP expire: routers drop them when it is away for longer than gracefulRestart.
package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"os/signal"
	"runtime/debug"
	"time"

	"github.com/spf13/cobra"
	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/pkg/agent"
	"github.com/underlay-cni/underlay/pkg/agent/api"
	"github.com/underlay-cni/underlay/pkg/agent/config"
)

// readyTimeout is how long `underlayd ready` waits for the agent.
const readyTimeout = 10 * time.Second

func main() {
	// The agent keeps most of its heap. GOGC=50 halves the garbage, at little CPU time.
	if os.Getenv("GOGC") == "" {
		debug.SetGCPercent(50)
	}
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, unix.SIGTERM)
	status := run(ctx, os.Args[1:], os.Stdout, os.Stderr)
	stop()
	os.Exit(status)
}

// run runs underlayd until ctx ends. It returns the exit status: 0 after a signal to stop, 1 when it failed, 2 when the command line
// or the configuration is wrong. stderr takes the log.
func run(ctx context.Context, args []string, stdout, stderr io.Writer) int {
	a := &app{}
	root := a.rootCommand()
	root.SetArgs(args)
	root.SetOut(stdout)
	root.SetErr(stderr)
	err := root.ExecuteContext(ctx)
	if err == nil {
		return 0
	}
	fmt.Fprintf(stderr, "underlayd: %v\n", err)
	if a.log == nil {
		return 2
	}
	return 1
}

// app has the flags that all commands share.
type app struct {
	file  string
	level slog.Level
	// log is set once the command line and the configuration have been accepted.
	log *slog.Logger
}

// with returns the function of a command that needs the configuration.
func (a *app) with(f func(context.Context, config.Config) error) func(*cobra.Command, []string) error {
	return func(cmd *cobra.Command, _ []string) error {
		c, err := config.Read(a.file)
		if err != nil {
			return err
		}
		a.log = slog.New(slog.NewTextHandler(cmd.ErrOrStderr(), &slog.HandlerOptions{Level: a.level}))
		return f(cmd.Context(), c)
	}
}

func (a *app) rootCommand() *cobra.Command {
	var install string
	root := &cobra.Command{
		Use:   "underlayd",
		Short: "Run the agent of this node",
		Args:  cobra.NoArgs, SilenceErrors: true, SilenceUsage: true,
		CompletionOptions: cobra.CompletionOptions{DisableDefaultCmd: true},
		RunE: a.with(func(ctx context.Context, c config.Config) error {
			if install != "" {
				if err := agent.Install(install); err != nil {
					return fmt.Errorf("install: %w", err)
				}
			}
			return agent.Run(ctx, c, install, a.log)
		}),
	}
	root.PersistentFlags().StringVar(&a.file, "config", config.DefaultFile, "`file` to read; the default one may be missing")
	root.PersistentFlags().TextVar(&a.level, "log-level", slog.LevelInfo, "lowest `level` that is logged: debug, info, warn or error")
	root.Flags().StringVar(&install, "install", "",
		"first copy the plugins of the container image to a `folder`; the agent ends when they are deleted, so that it is started again")
	root.AddCommand(a.checkCommand(), a.cleanCommand(), a.readyCommand(), &cobra.Command{
		Use:   "remove",
		Short: "Remove the routes, VXLAN devices and nftables table of the agent from the host, and withdraw its BGP routes",
		Args:  cobra.NoArgs,
		RunE:  a.with(func(ctx context.Context, c config.Config) error { return agent.Remove(ctx, c, a.log) }),
	}, &cobra.Command{
		Use:   "version",
		Short: "Print the version",
		Args:  cobra.NoArgs,
		Run:   func(cmd *cobra.Command, _ []string) { fmt.Fprintln(cmd.OutOrStdout(), "underlayd", agent.Version()) },
	})
	return root
}

func (a *app) checkCommand() *cobra.Command {
	return &cobra.Command{
		Use:   "check",
		Short: "Check the configuration, and the certificates that it names",
		Args:  cobra.NoArgs,
		RunE: func(*cobra.Command, []string) error {
			c, err := config.Read(a.file)
			if err != nil {
				return err
			}
			if err := c.CheckFiles(); err != nil {
				return fmt.Errorf("%s: %w", a.file, err)
			}
			return nil
		},
	}
}

func (a *app) readyCommand() *cobra.Command {
	return &cobra.Command{
		Use:   "ready",
		Short: "Say by the exit status whether the running agent can serve plugins",
		Long: `Say by the exit status whether the running agent can serve plugins. It cannot while it
starts, without its ledger or its datastore, or if the node has no CNI configuration.
Pools, networks, policies and containers do not count: see "underlayctl status" for those.`,
		Args: cobra.NoArgs,
		RunE: a.with(func(ctx context.Context, c config.Config) error {
			ctx, cancel := context.WithTimeout(ctx, readyTimeout)
			defer cancel()
			client := api.NewClient(c.RunDir)
			defer client.Close()
			return client.Ready(ctx)
		}),
	}
}

func (a *app) cleanCommand() *cobra.Command {
	folders := func(c config.Config) config.Config {
		c.CNIConfDir, c.CNIBinDir = cmp.Or(c.CNIConfDir, "/etc/cni/net.d"), "/opt/cni/bin"
		return c
	}
	clean := &cobra.Command{
		Use:   "clean",
		Short: "Remove underlay from a node of Kubernetes when no pod is attached any more, and wait for a signal",
		Args:  cobra.NoArgs,
		RunE: a.with(func(ctx context.Context, c config.Config) error {
			err := agent.Clean(ctx, folders(c), a.log)
			if err == nil {
				<-ctx.Done()
			}
			return err
		}),
	}
	clean.AddCommand(&cobra.Command{
		Use:   "status",
		Short: "Say by the exit status whether underlay is removed from this node",
		Args:  cobra.NoArgs,
		RunE: a.with(func(_ context.Context, c config.Config) error {
			if !agent.IsClean(folders(c)) {
				return errors.New("the node still has underlay")
			}
			return nil
		}),
	})
	return clean
}
