package underlayctl

import (
	"bytes"
	"cmp"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"strings"

	"github.com/containernetworking/cni/pkg/utils"
	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/pkg/fileutil"
	"github.com/underlay-cni/underlay/pkg/link"
)

// confVersion is the newest CNI version that containerd 1.6 and nerdctl 1 support.
const confVersion = "1.0.0"

// generateGroup writes network configurations, each in the form of its runtime. It returns the errors that a plugin would return.
func (a *app) generateGroup() *cobra.Command {
	return newGroup("generate", "Generate network configurations",
		a.generateFor(runtimeConf{
			name: "nerdctl", file: func(network string) string { return "nerdctl-" + network + ".conflist" },
			print: func(w io.Writer, l netConfList, _ string) ([]string, error) {
				sum := sha256.Sum256([]byte(l.Name))
				l.Plugins[0].Capabilities["portMappings"] = true // the plugin refuses them, and its error says how to reach the container
				l.nerdctlKeys = &nerdctlKeys{ID: fmt.Sprintf("%x", sum), Labels: map[string]string{}}
				return nil, writeJSON(w, l)
			}}),
		a.generateFor(runtimeConf{
			name: "containerd", aliases: []string{"crio", "cri-o"}, file: func(network string) string { return "10-" + network + ".conflist" },
			print: func(w io.Writer, l netConfList, runtime string) ([]string, error) {
				notes := append(otherConf("10-"+l.Name+".conflist"), otherFolder(cniPath(), "/opt/cni/bin", runtime != "containerd")...)
				return notes, writeJSON(w, l)
			}}),
		a.generateFor(runtimeConf{name: "multus", prefix: "underlay-", print: printNetAttachDef}))
}

// runtimeConf is how a runtime reads the configuration of a network.
type runtimeConf struct {
	name    string
	aliases []string
	// prefix is that of our plugins where the containers run, if this machine has none: on nodes of Kubernetes, the chart installs them.
	prefix string
	// file returns the name of the file in netConfDir; nil if the runtime reads no file.
	file func(network string) string
	// print writes the network, and returns what the user has to know. runtime is the name or the alias that the user gave.
	print func(w io.Writer, l netConfList, runtime string) (notes []string, err error)
}

// netConfList is a network configuration list, with the keys in the order of the file.
type netConfList struct {
	CNIVersion string `json:"cniVersion"`
	Name       string `json:"name"`
	// DisableGC is true, because CRI-O's GC detaches the containers of other runtimes: libcni sends a DEL for all in its cache, which they share.
	DisableGC bool `json:"disableGC"`
	*nerdctlKeys
	Plugins []pluginConf `json:"plugins"`
}

// nerdctlKeys make a network one of nerdctl's own, for `nerdctl network`. The
// ID is the sha256 of the name.
type nerdctlKeys struct {
	ID     string            `json:"nerdctlID"`
	Labels map[string]string `json:"nerdctlLabels"`
}

type pluginConf struct {
	Type         string          `json:"type"`
	Master       string          `json:"master"`
	VLAN         int             `json:"vlan,omitempty"`
	Mode         string          `json:"mode"`
	Flag         string          `json:"flag,omitempty"`
	HostAccess   bool            `json:"hostAccess,omitempty"`
	Guard        bool            `json:"guard,omitempty"`
	Capabilities map[string]bool `json:"capabilities"`
	IPAM         ipamConf        `json:"ipam"`
}

type ipamConf struct {
	Type   string        `json:"type"`
	Pool   string        `json:"pool,omitempty"`
	DHCP   *struct{}     `json:"dhcp,omitempty"`
	Ranges [][]rangeConf `json:"ranges,omitempty"`
	Routes []routeConf   `json:"routes,omitzero"` // an empty list: none of the pool's
	Sticky bool          `json:"sticky,omitempty"`
}

type rangeConf struct {
	Subnet     string `json:"subnet"`
	RangeStart string `json:"rangeStart,omitempty"`
	RangeEnd   string `json:"rangeEnd,omitempty"`
	Gateway    string `json:"gateway,omitempty"`
}

type routeConf struct {
	Dst string `json:"dst"`
}

// generateFor returns the command for one runtime.
func (a *app) generateFor(r runtimeConf) *cobra.Command {
	var p pluginConf
	var ip4, ip6 rangeConf
	var install, useDHCP bool
	cmd := &cobra.Command{
		Use:     r.name + " NAME --master INTERFACE --subnet PREFIX | --pool POOL | --dhcp",
		Aliases: r.aliases,
		Short:   "Generate a macvlan or ipvlan network for " + strings.Join(append([]string{r.name}, r.aliases...), ", "),
		Long: "Print a macvlan or ipvlan network configuration for " + r.name + ` to stdout,
and notes on its use to stderr. Its cniVersion is the newest that all versions of the
runtime support; with containerd 2, set it to 1.1.0 for STATUS.`,
		Example: "  underlayctl generate " + r.name + " lan --master eth1 --subnet 192.0.2.0/24 \\\n" +
			"    --range-start 192.0.2.100 --range-end 192.0.2.199",
		Args: cobra.ExactArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			if p.Type == "" {
				p.Type = "macvlan"
				if isWiFi(p.Master) {
					p.Type = "ipvlan"
				}
			}
			if p.Type == "macvlan" || p.Type == "ipvlan" {
				installed, err := installedPlugin(p.Type, cniPath())
				if err != nil {
					return err
				}
				p.Type = cmp.Or(installed, r.prefix+p.Type)
			}
			if useDHCP {
				p.IPAM.DHCP = &struct{}{}
			}
			l := netConfList{CNIVersion: confVersion, Name: args[0], DisableGC: true, Plugins: []pluginConf{p}}
			if err := l.complete(ip4, ip6); err != nil {
				return asUsageError(err)
			}
			var text bytes.Buffer
			notes, err := r.print(&text, l, cmd.CalledAs())
			if err != nil {
				return err
			}
			switch {
			case install:
				err = installConf(cmd.OutOrStdout(), r.file(l.Name), text.Bytes())
			default:
				if r.file != nil {
					notes = append([]string{"save this as " + filepath.Join(netConfDir(), r.file(l.Name)) + ", or use --install"}, notes...)
				}
				_, err = cmd.OutOrStdout().Write(text.Bytes())
			}
			if err != nil {
				return err
			}
			for _, n := range append(notes, l.Plugins[0].notes()...) {
				fmt.Fprintln(cmd.ErrOrStderr(), "#", n)
			}
			return nil
		},
	}
	f := cmd.Flags()
	f.SortFlags = false
	f.StringVar(&p.Type, "type", "", "macvlan or ipvlan, or the `name` of the binary (default macvlan; on Wi-Fi, ipvlan)")
	f.StringVar(&p.Master, "master", "", "parent `interface` of the containers (required)")
	f.IntVar(&p.VLAN, "vlan", 0, "VLAN `id` of the containers on that interface (default none)")
	f.StringVar(&p.Mode, "mode", "", "`mode` bridge (default), private, vepa, passthru or source; of ipvlan l2 (default), l3 or l3s")
	f.StringVar(&p.Flag, "flag", "", "`flag` of ipvlan: bridge (default), private or vepa")
	f.BoolVar(&p.HostAccess, "host-access", false, "let this host and its containers reach each other (needs mode or flag bridge)")
	f.BoolVar(&p.Guard, "guard", false, "let containers send only with their own addresses, and apply network policies")
	f.StringVar(&p.IPAM.Pool, "pool", "", "`name` of a cluster pool, instead of a subnet")
	f.BoolVar(&useDHCP, "dhcp", false, "get an IPv4 address from a DHCP server, instead of a subnet")
	ip4.flags(f, "", "", "192.0.2.0/24")
	ip6.flags(f, "ip6-", "IPv6: ", "2001:db8::/64")
	if r.file != nil {
		f.BoolVar(&install, "install", false, "write the file that "+r.name+" reads, instead of stdout")
	}
	return cmd
}

// installConf writes a file in netConfDir, whole or not at all: runtimes refuse all networks if one file is incomplete. It keeps a different
// file of that name as .orig, or .orig1 and so on, which runtimes do not read.
func installConf(w io.Writer, name string, text []byte) error {
	dir := netConfDir()
	if err := os.MkdirAll(dir, 0o755); err != nil {
		return err
	}
	file := filepath.Join(dir, name)
	old, err := os.ReadFile(file)
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		return err
	}
	if err == nil && !bytes.Equal(old, text) {
		saved := file + ".orig"
		for n := 1; ; n++ {
			if _, err := os.Lstat(saved); errors.Is(err, fs.ErrNotExist) {
				break
			}
			saved = fmt.Sprintf("%s.orig%d", file, n)
		}
		if err := fileutil.WriteFile(saved, old, 0o644); err != nil {
			return err
		}
		fmt.Fprintln(w, "saved the old file as", saved)
	}
	if err := fileutil.WriteFile(file, text, 0o644); err != nil {
		return err
	}
	_, err = fmt.Fprintln(w, "wrote", file)
	return err
}

// netConfDir is where runtimes read networks; cnitool has the same variable.
func netConfDir() string { return cmp.Or(os.Getenv("NETCONFPATH"), "/etc/cni/net.d") }

// otherConf returns a note if the runtime reads another network instead of the one in file, or did so until now.
func otherConf(file string) []string {
	all, _ := os.ReadDir(netConfDir()) // in the order of their names; there may be none yet
	for _, f := range all {
		if kind := filepath.Ext(f.Name()); kind != ".conflist" && kind != ".conf" && kind != ".json" {
			continue
		}
		switch strings.Compare(f.Name(), file) {
		case -1:
			return []string{fmt.Sprintf("the runtime reads only the first file, which is %s: remove that one, or give this one an earlier name", f.Name())}
		case 1:
			return []string{fmt.Sprintf("pods used %s until now; this file comes before it, so new pods are only on this network", f.Name())}
		}
		return nil
	}
	return nil
}

// defaultCNIPath is where runtimes look for plugins, in the order of nerdctl.
const defaultCNIPath = "/opt/cni/bin:/usr/local/libexec/cni:/usr/local/lib/cni:/usr/libexec/cni:/usr/lib/cni"

func cniPath() string { return cmp.Or(os.Getenv("CNI_PATH"), defaultCNIPath) }

// otherFolder returns a note if our plugins are in another folder than that of containerd and CRI-O, as on a host with the full bundle of
// nerdctl. The containerd of Debian and Fedora also looks into the folders of their packages, and CRI-O does not.
func otherFolder(path, folder string, crio bool) []string {
	for _, dir := range filepath.SplitList(path) {
		if _, err := os.Stat(filepath.Join(dir, "underlay")); err != nil {
			continue
		}
		_, noPlugin := os.Stat(filepath.Join(folder, "underlay"))
		_, noFolder := os.Stat(folder)
		command := fmt.Sprintf("mkdir -p %s && ln -s %s %s", filepath.Dir(folder), dir, folder)
		switch {
		case noPlugin == nil, !crio && (noFolder == nil || dir == "/usr/lib/cni" || dir == "/usr/libexec/cni"):
			return nil
		case noFolder == nil:
			command = fmt.Sprintf("ln -s %s/* %s", dir, folder)
		}
		return []string{fmt.Sprintf("the runtime looks for plugins in %s, and they are in %s; run: %s", folder, dir, command)}
	}
	return nil
}

// installedPlugin returns the name of this project's plugin of a kind in the directories of path, or "": packages and `make install`
// may put a prefix before it. A name that a plugin of another project has, too, is not used: that one would call our IPAM without probing
// for conflicts.
func installedPlugin(kind, path string) (string, error) {
	var ours []string
	others := make(map[string]string) // their files, by name
	for _, dir := range filepath.SplitList(path) {
		if _, err := os.Stat(filepath.Join(dir, "underlay")); err != nil {
			continue // plugins there do not find our IPAM
		}
		files, err := filepath.Glob(filepath.Join(dir, "*"+kind))
		if err != nil {
			return "", err
		}
		for _, file := range files {
			program, err := os.ReadFile(file)
			if err != nil {
				return "", err
			}
			name := filepath.Base(file)
			if bytes.Contains(program, []byte("path\tgithub.com/underlay-cni/underlay/plugins/"+kind+"\n")) { // its build info
				ours = append(ours, name)
			} else {
				others[name] = file
			}
		}
	}
	for _, name := range ours {
		if others[name] == "" {
			return name, nil
		}
	}
	if file := others[kind]; file != "" {
		return "", withHint(fmt.Errorf("%s is the plugin of another project", file),
			"make install puts ours beside it; for another host, give the name there: --type underlay-%s", kind)
	}
	return "", nil
}

// flags adds those of one range set.
func (r *rangeConf) flags(f *pflag.FlagSet, prefix, label, subnet string) {
	f.StringVar(&r.Subnet, prefix+"subnet", "", label+"`prefix` of the subnet, such as "+subnet)
	f.StringVar(&r.Gateway, prefix+"gateway", "", label+"`address` of the gateway (default the first of the subnet)")
	f.StringVar(&r.RangeStart, prefix+"range-start", "", label+"first `address` to allocate")
	f.StringVar(&r.RangeEnd, prefix+"range-end", "", label+"last `address` to allocate")
}

// notes returns what the user has to know about the configuration.
func (p *pluginConf) notes() (notes []string) {
	for _, set := range p.IPAM.Ranges {
		switch r := set[0]; {
		case p.layer3():
			notes = append(notes, fmt.Sprintf("the network has to route the addresses of %s to this host: in mode %s there is no ARP for them", r.Subnet, p.Mode))
		case r.RangeStart == "" && r.RangeEnd == "":
			notes = append(notes, fmt.Sprintf("it allocates all addresses of %s: if a DHCP server or another host allocates some of them, use --range-start and --range-end", r.Subnet))
		}
	}
	if p.IPAM.DHCP != nil {
		notes = append(notes, "the agent gets and renews the leases, so underlayd has to run")
	}
	device := p.Master
	if p.VLAN != 0 {
		device = fmt.Sprintf("VLAN %d of %s", p.VLAN, p.Master)
	}
	if isWiFi(p.Master) && !p.isIpvlan() {
		notes = append(notes, fmt.Sprintf("%s is a Wi-Fi interface, and access points accept only its own MAC address: use --type ipvlan", p.Master))
	}
	bridge := p.Mode == link.ModeBridge || p.Flag == link.FlagBridge
	switch {
	case p.Mode == link.ModeSource:
		notes = append(notes, `no packets are received until "sourceMACs" lists MAC addresses`)
	case bridge && !p.HostAccess && !p.Guard:
		notes = append(notes, "this host and its containers do not reach each other without --host-access")
	}
	if p.isIpvlan() && p.VLAN != 0 && p.HostAccess && !p.Guard {
		notes = append(notes, fmt.Sprintf("create %s.%d first, with an address of this host, or use --guard", p.Master, p.VLAN))
	}
	if p.isIpvlan() && !p.Guard {
		notes = append(notes, fmt.Sprintf("all links on %s have to be ipvlan in mode %s with flag %s", device, p.Mode, p.Flag))
	}
	return notes
}

func isWiFi(device string) bool {
	_, err := os.Stat(filepath.Join("/sys/class/net", device, "phy80211"))
	return err == nil
}

// complete checks a list as the plugin does, and adds the mode, the gateways, and a default route to each of them.
func (l *netConfList) complete(sets ...rangeConf) error {
	p := &l.Plugins[0]
	p.IPAM.Type = "underlay"
	for _, r := range sets {
		if r != (rangeConf{}) {
			p.IPAM.Ranges = append(p.IPAM.Ranges, []rangeConf{r})
		}
	}
	if err := l.check(); err != nil {
		return err
	}
	if err := p.completeKind(); err != nil {
		return err
	}
	object, err := json.Marshal(p.IPAM)
	if err != nil {
		return err
	}
	loaded, err := ipam.Load(object, l.Name, nil)
	if err != nil {
		return err
	}
	for i, set := range loaded.Pool.RangeSets {
		gw := set[0].Gateway
		if !gw.IsValid() || p.layer3() {
			continue
		}
		p.IPAM.Ranges[i][0].Gateway = gw.String()
		dst := "0.0.0.0/0"
		if gw.Is6() {
			dst = "::/0"
		}
		p.IPAM.Routes = append(p.IPAM.Routes, routeConf{dst})
	}
	return nil
}

// check checks the keys that all kinds of links have.
func (l *netConfList) check() error {
	p := l.Plugins[0]
	if err := utils.ValidateNetworkName(l.Name); err != nil {
		return fmt.Errorf("network name %q: only letters, digits, dot, dash and underscore are allowed", l.Name)
	}
	if p.Master == "" {
		return fmt.Errorf("--master is missing")
	}
	if strings.ContainsAny(p.Master, "/: \t\n") { // an alternative name may be longer than others
		return fmt.Errorf("--master: %q is not an interface name", p.Master)
	}
	switch {
	case p.IPAM.DHCP != nil && (len(p.IPAM.Ranges) > 0 || p.IPAM.Pool != ""):
		return fmt.Errorf("--dhcp: cannot be combined with a subnet or --pool: the server chooses the address")
	case p.IPAM.DHCP == nil && len(p.IPAM.Ranges) == 0 && p.IPAM.Pool == "":
		return fmt.Errorf("--subnet, --pool or --dhcp is required")
	case len(p.IPAM.Ranges) > 0 && p.IPAM.Pool != "":
		return fmt.Errorf("--subnet: cannot be combined with --pool: the ranges of pool %q are in the datastore", p.IPAM.Pool)
	case p.VLAN < 0 || p.VLAN > 4094:
		return fmt.Errorf("--vlan: %d is not a VLAN id from 1 to 4094", p.VLAN)
	}
	return nil
}

// completeKind checks and completes the keys of the kind of link, which is the end of the binary's name.
func (p *pluginConf) completeKind() error {
	p.Capabilities = map[string]bool{"ips": true}
	switch {
	case p.isIpvlan():
		return p.completeIpvlan()
	case strings.HasSuffix(p.Type, "macvlan"):
		return p.completeMacvlan()
	}
	return fmt.Errorf("--type: %q ends neither in macvlan nor in ipvlan", p.Type)
}

func (p *pluginConf) completeMacvlan() error {
	if p.Mode == "" {
		p.Mode = link.ModeBridge
	}
	p.Capabilities["mac"] = true
	switch {
	case !link.IsMacvlanMode(p.Mode):
		return fmt.Errorf("--mode: %q is none of bridge, private, vepa, passthru, source", p.Mode)
	case p.Flag != "":
		return fmt.Errorf("--flag: needs --type ipvlan")
	case p.Guard && (p.Mode == link.ModePassthru || p.Mode == link.ModeSource):
		return fmt.Errorf("--guard: not supported with mode %s; use bridge, private or vepa", p.Mode)
	case p.HostAccess && p.Mode != link.ModeBridge:
		return fmt.Errorf("--host-access: needs mode bridge; in mode %s containers and the host do not reach each other", p.Mode)
	}
	return nil
}

func (p *pluginConf) completeIpvlan() error {
	if p.Mode == "" {
		p.Mode = link.ModeL2
	}
	if p.Flag == "" {
		p.Flag = link.FlagBridge
	}
	switch {
	case !link.IsIpvlanMode(p.Mode):
		return fmt.Errorf("--mode: %q is none of l2, l3, l3s", p.Mode)
	case !link.IsIpvlanFlag(p.Flag):
		return fmt.Errorf("--flag: %q is none of bridge, private, vepa", p.Flag)
	case p.IPAM.DHCP != nil && p.layer3():
		return fmt.Errorf("--dhcp: in mode %s, no DHCP server hears the containers; use l2", p.Mode)
	case p.Guard && p.Mode != link.ModeL2:
		return fmt.Errorf("--guard: not supported with mode %s; use l2", p.Mode)
	case p.HostAccess && p.Flag != link.FlagBridge:
		return fmt.Errorf("--host-access: needs flag bridge; with flag %s containers and the host do not reach each other", p.Flag)
	}
	for _, set := range p.IPAM.Ranges {
		if p.layer3() && set[0].Gateway != "" {
			return fmt.Errorf("--gateway: %s cannot be used in mode %s: the host routes the packets of containers", set[0].Gateway, p.Mode)
		}
	}
	return nil
}

func (p *pluginConf) isIpvlan() bool { return strings.HasSuffix(p.Type, "ipvlan") }

// layer3 reports whether the host routes the packets of containers.
func (p *pluginConf) layer3() bool { return p.isIpvlan() && p.Mode != link.ModeL2 }

// netAttachDef is the object that Multus reads a network from. It has the name and the configuration list, indented.
const netAttachDef = `apiVersion: k8s.cni.cncf.io/v1
kind: NetworkAttachmentDefinition
metadata:
  name: %q
spec:
  config: |
    %s
`

// kubernetesName matches the name of an object.
var kubernetesName = regexp.MustCompile(`^[a-z0-9]([-a-z0-9]*[a-z0-9])?(\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*$`)

// printNetAttachDef writes a secondary network for Multus: the default route of the pod stays that of its first interface, and a pod that is
// created again gets the same address.
func printNetAttachDef(w io.Writer, l netConfList, _ string) (notes []string, err error) {
	if !kubernetesName.MatchString(l.Name) {
		return nil, asUsageError(fmt.Errorf("network name %q: Kubernetes allows lower-case letters, digits, dash and dot", l.Name))
	}
	notes = []string{"apply it with kubectl, and add this annotation to the manifest of a pod: k8s.v1.cni.cncf.io/networks: " + l.Name}
	p := l.Plugins[0] // a copy
	p.IPAM.Routes = nil
	if p.IPAM.Pool != "" {
		p.IPAM.Routes = []routeConf{}
	} else if p.IPAM.DHCP == nil {
		p.IPAM.Sticky = true
		notes = append(notes, "every node allocates the same addresses: if several nodes run such pods, use a cluster pool (--pool)")
	}
	l.Plugins = []pluginConf{p}
	var config bytes.Buffer
	if err := writeJSON(&config, l); err != nil {
		return nil, err
	}
	_, err = fmt.Fprintf(w, netAttachDef, l.Name, strings.ReplaceAll(strings.TrimSpace(config.String()), "\n", "\n    "))
	return notes, err
}
