// Package underlayctl has the commands of the program of that name.
//
// Commands about addresses and attachments read and change the ledger of this node. Those about pools, networks, blocks and nodes read
// and change the datastore that underlayd.json names. Neither needs the agent, which only knows how peers are reached and what has
// happened. Results go to stdout, as a table or as JSON; errors and hints go to stderr.
package underlayctl

import (
	"context"
	"errors"
	"io"
	"io/fs"
	"os"
	"os/signal"
	"time"

	"github.com/spf13/cobra"
	"golang.org/x/sys/unix"
	"sigs.k8s.io/yaml"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/agent/api"
	"github.com/underlay-cni/underlay/pkg/agent/config"
)

// Exit statuses of run.
const (
	exitOK    = 0
	exitError = 1
	exitUsage = 2
)

// commandTimeout is how long a command waits for the ledger, the datastore or the agent.
const commandTimeout = 30 * time.Second

// Main runs the command line of the process, and returns its exit status.
func Main() int {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, unix.SIGTERM)
	defer stop()
	return run(ctx, os.Args[1:], os.Stdout, os.Stderr)
}

// run runs one command line, without the name of the program, and returns its exit status: 0 for success, 1 after an error or when a
// check has found something, 2 when the command line is wrong.
func run(ctx context.Context, args []string, stdout, stderr io.Writer) int {
	a := &app{output: asTable}
	root := a.root()
	root.SetArgs(append([]string{}, args...)) // nil would mean os.Args
	root.SetOut(stdout)
	root.SetErr(stderr)
	cmd, err := root.ExecuteContextC(ctx)
	var usage *usageError
	switch {
	case err == nil:
		return exitOK
	case errors.As(err, &usage), !a.began:
		if !hasHint(err) {
			err = withHint(err, "see: %s --help", cmd.CommandPath())
		}
		printError(stderr, err)
		return exitUsage
	case errors.Is(err, fs.ErrPermission) && !hasHint(err) && os.Geteuid() != 0:
		err = withHint(err, "run it as root")
	}
	printError(stderr, err)
	return exitError
}

// app is what the commands share.
type app struct {
	config string
	output outputFormat
	// conf is the configuration of the agent, and confErr says why it could not be read.
	conf    config.Config
	confErr error
	// began is set when a command runs: errors before that are about its arguments.
	began bool
}

func (a *app) root() *cobra.Command {
	root := newGroup("underlayctl", "Manage the addresses and networks of underlay, on this node and in its cluster",
		a.applyCommand(), a.getCommand(), a.describeCommand(), a.deleteCommand(),
		a.addressGroup(), a.attachmentGroup(), a.bgpCommand(), a.blockGroup(), a.datastoreGroup(), a.eventGroup(), a.generateGroup(), a.guardGroup(), a.importGroup(), a.macvlanGroup(),
		a.nodeGroup(), a.peerGroup(), a.poolGroup(), a.segmentGroup(), a.statusCommand(), a.traceCommand(), a.versionCommand())
	root.Version = build().Version
	root.SilenceErrors, root.SilenceUsage = true, true
	root.SetUsageTemplate(usageTemplate)
	flags := root.PersistentFlags()
	flags.StringVar(&a.config, "config", config.DefaultFile, "configuration `file` of the agent, which names the datastore")
	flags.VarP(&a.output, "output", "o", "print a table, a wide one, json or yaml")
	a.markBegin(root)
	return root
}

// markBegin has every command under c set a.began.
func (a *app) markBegin(c *cobra.Command) {
	if run := c.RunE; run != nil {
		c.RunE = func(cmd *cobra.Command, args []string) error {
			a.began = true
			if err := a.readConfig(); err != nil && !cmd.HasSubCommands() && cmd.Name() != "version" {
				return err
			}
			ctx, cancel := context.WithTimeout(cmd.Context(), commandTimeout)
			defer cancel()
			if f := cmd.Flags().Lookup("follow"); f != nil && f.Changed {
				ctx = cmd.Context()
			}
			cmd.SetContext(ctx)
			return run(cmd, args)
		}
	}
	for _, sub := range c.Commands() {
		a.markBegin(sub)
	}
}

// readConfig reads the configuration of the agent. Commands that do not need the datastore work without it: there may be
// no agent, or the user may not be root.
func (a *app) readConfig() error {
	a.conf, a.confErr = config.Read(a.config)
	if errors.Is(a.confErr, fs.ErrNotExist) || errors.Is(a.confErr, fs.ErrPermission) {
		return nil
	}
	return a.confErr
}

// agent returns a client of this node's agent; close it.
func (a *app) agent() *api.Client { return api.NewClient(ipam.RunDir()) }

// errNoDatastore is returned on a host without a datastore.
var errNoDatastore = errors.New("this host has no datastore")

// withDatastore runs f with a client of the datastore.
func (a *app) withDatastore(f func(datastore.Client) error) error {
	if errors.Is(a.confErr, fs.ErrPermission) {
		return withHint(a.confErr, "run this command as root; on Kubernetes, you can use kubectl instead")
	}
	if a.confErr != nil {
		return a.confErr
	}
	if a.conf.Datastore == nil {
		return withHint(errNoDatastore, `networks of this host alone are files in /etc/cni/net.d; to share pools between hosts, set "datastore" in %s`, a.config)
	}
	b, err := a.conf.Datastore.Open()
	if err != nil {
		return err
	}
	err = f(datastore.Client{Backend: b})
	if errors.Is(err, datastore.ErrUnavailable) || errors.Is(err, context.DeadlineExceeded) {
		err = withHint(err, "see whether the servers that %s names run, and whether this host reaches them", a.config)
	}
	return errors.Join(err, b.Close())
}

// print writes v as JSON or YAML, or calls table to write a table.
func (a *app) print(cmd *cobra.Command, v any, table func(*table)) error {
	switch a.output {
	case asJSON:
		return writeJSON(cmd.OutOrStdout(), v)
	case asYAML:
		text, err := yaml.Marshal(v)
		if err == nil {
			_, err = cmd.OutOrStdout().Write(text)
		}
		return err
	}
	t := newTable(cmd.OutOrStdout())
	table(t)
	return t.w.Flush()
}

// readDocument reads the file that an argument names; "-" is stdin.
func readDocument(cmd *cobra.Command, file string) ([]byte, error) {
	if file == "-" {
		return io.ReadAll(cmd.InOrStdin())
	}
	return os.ReadFile(file)
}
