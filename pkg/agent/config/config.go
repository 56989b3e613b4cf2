// Package config reads underlayd.json, the configuration of the agent. underlayctl reads it, too, to reach the datastore.
package config

import (
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"net/netip"
	"os"
	"path/filepath"
	"regexp"
	"strings"

	"k8s.io/apimachinery/pkg/util/validation"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/datastore"
)

// DefaultFile may be missing: the defaults are for a host without a datastore.
const DefaultFile = "/etc/underlay/underlayd.json"

// Config of the agent.
type Config struct {
	// Node is the ID of this node, and Hostname its label for people.
	Node     datastore.NodeID
	Hostname string
	// Labels of a host outside Kubernetes, for node selectors. They include kubernetes.io/hostname.
	Labels map[string]string
	// RunDir and DataDir are ipam.RunDir and ipam.DataDir; the file has no keys for them.
	RunDir, DataDir string
	// APIGroup may use the API beside root; "" is none. APIListen is an address with a port where it is served over TLS; "" is none.
	APIGroup  string
	APIListen netip.AddrPort
	APITLS    TLS
	// MetricsListen is an address with a port where the metrics, and nothing else, are served without TLS; "" is none.
	MetricsListen netip.AddrPort
	// Datastore is nil for a host on its own.
	Datastore *Datastore
	// Containerd is the path of its socket; "" if it is not asked for containers.
	Containerd string
	// Dir has underlayd.json, and the folders policies and secrets.
	Dir string
	// Interfaces and AcceptForwarded are those of routing.Config.
	Interfaces      map[string]Interface
	AcceptForwarded bool
	// CNIConfDir has the network configurations of Kubernetes pods. If it is set, the agent chains the plugin underlay-networks after the
	// primary network of the pods.
	CNIConfDir string
	// PrimaryNetwork is the name in the datastore of the primary network of Kubernetes pods; "" if that is one of another project.
	PrimaryNetwork string
	// CNIBinDir has the plugins of Kubernetes pods. Only the cleanup of a node needs it.
	CNIBinDir string
}

// document is underlayd.json.
type document struct {
	Node            string                     `json:"node"`
	Labels          map[string]string          `json:"labels"`
	API             json.RawMessage            `json:"api"`
	MetricsListen   string                     `json:"metricsListen"`
	Datastore       json.RawMessage            `json:"datastore"`
	Containerd      string                     `json:"containerd"`
	Interfaces      map[string]json.RawMessage `json:"interfaces"`
	AcceptForwarded bool                       `json:"acceptForwarded"`
	CNIConfDir      string                     `json:"cniConfDir"`
	PrimaryNetwork  string                     `json:"primaryNetwork"`
}

// Read reads a file. The default one may be missing. Errors in it are *ipam.FieldError with the path of the field, such as
// "api.listen".
func Read(path string) (Config, error) {
	text, err := os.ReadFile(path)
	if errors.Is(err, fs.ErrNotExist) && path == DefaultFile {
		text, err = []byte("{}"), nil
	}
	if err != nil {
		return Config{}, err
	}
	c, err := load(text, filepath.Dir(path))
	if err != nil {
		err = fmt.Errorf("%s: %w", path, err)
	}
	return c, err
}

// load reads the text of a file in dir, which relative paths of certificates begin from.
func load(text []byte, dir string) (c Config, err error) {
	var d document
	if err := ipam.DecodeStrict(text, "", &d); err != nil {
		return c, err
	}
	c = Config{Containerd: d.Containerd, AcceptForwarded: d.AcceptForwarded, CNIConfDir: d.CNIConfDir,
		PrimaryNetwork: d.PrimaryNetwork, Dir: dir, RunDir: ipam.RunDir(), DataDir: ipam.DataDir()}
	if c.Hostname, err = os.Hostname(); err != nil {
		return c, err
	}
	if err := c.loadAPI(d.API, dir); err != nil {
		return c, err
	}
	if d.MetricsListen != "" {
		if c.MetricsListen, err = netip.ParseAddrPort(d.MetricsListen); err != nil || c.MetricsListen.Port() == 0 {
			return c, ipam.FieldErrorf("metricsListen", `%q is not an IP address with a port, such as "192.0.2.10:9142"`, d.MetricsListen)
		}
	}
	if c.Datastore, err = loadDatastore(d.Datastore, dir); err != nil {
		return c, err
	}
	if c.AcceptForwarded && c.Datastore == nil {
		return c, ipam.FieldErrorf("acceptForwarded", "needs datastore; without one, put the plugin firewall after hostgw in the network configuration")
	}
	if err := c.setLabels(d.Labels); err != nil {
		return c, err
	}
	if c.Interfaces, err = loadInterfaces(d.Interfaces); err != nil {
		return c, err
	}
	if c.Containerd != "" && !filepath.IsAbs(c.Containerd) {
		return c, ipam.FieldErrorf("containerd", "%q is not an absolute path", c.Containerd)
	}
	err = c.setNode(d.Node)
	return c, err
}

// setLabels sets the configured labels, and the hostname in lower case, as the kubelet does.
func (c *Config) setLabels(configured map[string]string) error {
	if c.Datastore == nil || c.Datastore.Kubernetes != nil {
		if len(configured) > 0 {
			return ipam.FieldErrorf("labels", "needs etcd as datastore; on Kubernetes, label the Node")
		}
		return nil
	}
	c.Labels = map[string]string{"kubernetes.io/hostname": strings.ToLower(c.Hostname)}
	for key, value := range configured {
		if faults := append(validation.IsQualifiedName(key), validation.IsValidLabelValue(value)...); len(faults) > 0 {
			return ipam.FieldErrorf("labels."+key, "%s", faults[0])
		}
		c.Labels[key] = value
	}
	return nil
}

// setNode sets the ID: the configured one; else the hostname without a datastore, the name of the Node on Kubernetes, or the ID of the
// hardware.
func (c *Config) setNode(configured string) (err error) {
	switch {
	case configured != "":
		c.Node = datastore.NodeID(configured)
		return ipam.ValidateName("node", configured)
	case c.Datastore == nil:
		c.Node = datastore.NodeID(c.Hostname)
	case c.Datastore.Kubernetes != nil:
		// The agent's pod has the name of its Node in the environment. Otherwise it is the hostname, as the kubelet writes it.
		c.Node = datastore.NodeID(cmp.Or(os.Getenv("NODE_NAME"), strings.ToLower(c.Hostname)))
	default:
		c.Node, err = HostID()
	}
	return err
}

// DrainFile exists while the node is drained: then it announces no routes.
func (c Config) DrainFile() string { return filepath.Join(c.DataDir, "drained") }

// PolicyDir has network policies, for a host without Kubernetes.
func (c Config) PolicyDir() string { return filepath.Join(c.Dir, "policies") }

// StateFile is the path of node.json; see package blocks.
func (c Config) StateFile() string { return filepath.Join(c.DataDir, "node.json") }

func (c *Config) loadAPI(text json.RawMessage, dir string) error {
	if text == nil {
		return nil
	}
	var d struct {
		Group  string          `json:"group"`
		Listen string          `json:"listen"`
		TLS    json.RawMessage `json:"tls"`
	}
	if err := ipam.DecodeStrict(text, "api", &d); err != nil {
		return err
	}
	if c.APIGroup = d.Group; d.Listen == "" && d.TLS == nil {
		return nil
	}
	var err error
	if c.APIListen, err = netip.ParseAddrPort(d.Listen); err != nil || c.APIListen.Port() == 0 {
		return ipam.FieldErrorf("api.listen", `%q is not an IP address with a port, such as "192.0.2.10:9141"`, d.Listen)
	}
	if d.TLS == nil {
		return ipam.FieldErrorf("api.listen", `needs "tls" beside it: only clients with a certificate are served`)
	}
	c.APITLS, err = loadTLS("api.tls", d.TLS, dir)
	return err
}

// Interface says which interfaces are meant: exactly one of the fields is set.
type Interface struct {
	// Name of the interface.
	Name string
	// Match matches whole names.
	Match *regexp.Regexp
	// Reaches is an address: the interface of the route to it is meant.
	Reaches netip.Addr
}

func loadInterfaces(all map[string]json.RawMessage) (map[string]Interface, error) {
	out := make(map[string]Interface)
	for name, text := range all {
		path := "interfaces." + name
		if err := ipam.ValidateName(path, name); err != nil {
			return nil, err
		}
		var d struct {
			Name    string `json:"name"`
			Match   string `json:"match"`
			Reaches string `json:"reaches"`
		}
		if err := ipam.DecodeStrict(text, path, &d); err != nil {
			return nil, err
		}
		keys := 0
		for _, value := range []string{d.Name, d.Match, d.Reaches} {
			if value != "" {
				keys++
			}
		}
		if keys != 1 {
			return nil, ipam.FieldErrorf(path, `has to be one of {"name": "eth1"}, {"match": "eth[12]"} and {"reaches": "192.0.2.1"}`)
		}
		i := Interface{Name: d.Name}
		if d.Match != "" {
			var err error
			if i.Match, err = regexp.Compile("^(?:" + d.Match + ")$"); err != nil {
				return nil, ipam.FieldErrorf(path+".match", "%q is not a regular expression: %v", d.Match, err)
			}
		}
		if d.Reaches != "" {
			a, err := netip.ParseAddr(d.Reaches)
			if err != nil || a.Zone() != "" {
				return nil, ipam.FieldErrorf(path+".reaches", "%q is not an IP address", d.Reaches)
			}
			i.Reaches = a.Unmap()
		}
		out[name] = i
	}
	return out, nil
}
