// Command underlayd is the node agent: see `underlayd -h` and conf/docs/reference/underlayd.jsonc.
//
// On a single host it releases what containers leave behind, finds address conflicts, and serves metrics.
// On many hosts it claims blocks of the cluster's pools for its node, and routes to those of others.
//
// Containers do not depend on it: it may be stopped, restarted and upgraded at any time, and what it has written to the kernel stays. Only
// the routes that it announces by BGP expire: routers drop them when it is away for longer than bgp.gracefulRestart.
package main

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"log/slog"
	"os"
	"os/signal"
	"runtime/debug"

	"golang.org/x/sys/unix"

	"github.com/underlay-cni/underlay/pkg/agent/config"
)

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
	flags := flag.NewFlagSet("underlayd", flag.ContinueOnError)
	flags.SetOutput(stderr)
	file := flags.String("config", config.DefaultFile, "`file` to read; the default one may be missing")
	check := flags.Bool("check", false, "check the configuration and exit")
	remove := flags.Bool("remove", false, "remove the routes, VXLAN devices and nftables table of the agent from the host and withdraw its BGP routes, and exit")
	clean := flags.Bool("clean", false, "remove underlay from a node of a Kubernetes cluster when no pod is attached any more, and wait for a signal; with -check, say by the exit status whether it is removed")
	controller := flags.Bool("controller", false, "run the controller of a Kubernetes cluster instead of the agent of a node")
	install := flags.String("install", "", "first copy the plugins of the container image to a `folder`; the agent ends when they are deleted, so that it is started again")
	printVersion := flags.Bool("version", false, "print the version and exit")
	switch err := flags.Parse(args); {
	case errors.Is(err, flag.ErrHelp):
		return 0
	case err != nil:
		return 2
	case flags.NArg() > 0:
		fmt.Fprintf(stderr, "underlayd: unknown argument %q\n", flags.Arg(0))
		return 2
	case *printVersion:
		fmt.Fprintln(stdout, "underlayd", version())
		return 0
	case *install != "":
		if err := installPlugins(imagePlugins, *install); err != nil {
			fmt.Fprintf(stderr, "underlayd: install: %v\n", err)
			return 1
		}
	}
	c, err := config.Read(*file)
	if err == nil && *check {
		if err = c.CheckFiles(); err != nil {
			err = fmt.Errorf("%s: %w", *file, err)
		}
	}
	if err != nil {
		fmt.Fprintf(stderr, "underlayd: %v\n", err)
		return 2
	}
	if *clean {
		c.CNIConfDir, c.CNIBinDir = cmp.Or(c.CNIConfDir, "/etc/cni/net.d"), "/opt/cni/bin"
	}
	if *check {
		if *clean && !isClean(c) {
			fmt.Fprintln(stderr, "underlayd: the node still has underlay")
			return 1
		}
		return 0
	}
	log := slog.New(slog.NewTextHandler(stderr, nil))
	if *remove {
		if err := uninstall(ctx, c, log); err != nil {
			fmt.Fprintf(stderr, "underlayd: remove: %v\n", err)
			return 1
		}
		return 0
	}
	if *clean {
		if err = cleanNode(ctx, c, log); err == nil {
			<-ctx.Done()
		}
	} else if *controller {
		err = runController(ctx, c, log)
	} else {
		var a *agent
		if a, err = newAgent(c, log); err == nil {
			if *install != "" {
				a.tasks = append(a.tasks, installation{from: imagePlugins, to: *install, mounted: []string{c.CNIConfDir, c.DataDir}})
			}
			err = a.run(ctx)
		}
	}
	if err != nil {
		log.Error("exiting", "err", err)
		return 1
	}
	return 0
}

// version is that of the module, as the Go command has recorded it.
func version() string {
	if info, ok := debug.ReadBuildInfo(); ok {
		return info.Main.Version
	}
	return "unknown"
}
