package config

import (
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"net/netip"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/pkg/fileutil"
)

const (
	defaultHoldTime        = 9 * time.Second
	defaultGracefulRestart = 2 * time.Minute
	// maxRestartTime is what fits into the 12 bits of RFC 4724.
	maxRestartTime = 4095 * time.Second
	// maxPassword is TCP_MD5SIG_MAXKEYLEN.
	maxPassword = 80
)

// BGP says how the agent announces the blocks of its node; see package bgp.
type BGP struct {
	// AS is the AS number of this node.
	AS uint32
	// Routers to connect to, at least one.
	Routers []BGPRouter
	// Communities (RFC 1997) of all routes.
	Communities []uint32
	HoldTime    time.Duration
	// GracefulRestart is how long routers keep the routes while the agent is away; 0 disables it.
	GracefulRestart time.Duration
	// BFD is the interval of BFD packets; 0 disables BFD.
	BFD time.Duration
	// Announce has prefixes besides the blocks.
	Announce []netip.Prefix
}

// BGPRouter is a router, or several. Without Address and Interface, it is the next hops of the default routes with the lowest metric.
type BGPRouter struct {
	Address netip.Addr
	// Interface that leads to the router, which is known by its link-local address.
	Interface string
	// AS is the AS number of the router; 0 accepts any.
	AS uint32
	// PasswordFile has the password of the session; "" for none.
	PasswordFile string
	// TTLSecurity drops packets that another router has forwarded (RFC 5082).
	TTLSecurity bool
}

// Password reads the password; "" if the session has none.
func (r BGPRouter) Password() (string, error) {
	if r.PasswordFile == "" {
		return "", nil
	}
	text, err := os.ReadFile(r.PasswordFile)
	if err != nil {
		return "", err
	}
	password := strings.TrimRight(string(text), "\r\n")
	if password == "" || len(password) > maxPassword {
		return "", fmt.Errorf("%s: the password has %d bytes; it must have 1 to %d", r.PasswordFile, len(password), maxPassword)
	}
	return password, nil
}

// MayAnnounce reports whether the agent can have routes to announce by BGP. On Kubernetes a BGPConfiguration may be created at any time.
func (c Config) MayAnnounce() bool {
	return c.BGP != nil || c.Datastore != nil && c.Datastore.Kubernetes != nil
}

// ReadBGP returns the settings for BGP: the key "bgp" or, without it, what SetBGP has stored. They are nil if the node announces no routes.
func (c Config) ReadBGP() (*BGP, error) {
	if c.BGP != nil {
		return c.BGP, nil
	}
	text, err := os.ReadFile(c.bgpFile())
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	return loadBGP(text, c.Dir)
}

// SetBGP stores settings that have the form of the key "bgp", so that they also apply while the API server is away; nil removes them. After an
// error the old ones apply.
func (c Config) SetBGP(text json.RawMessage) error {
	if text == nil {
		if err := os.Remove(c.bgpFile()); !errors.Is(err, fs.ErrNotExist) {
			return err
		}
		return nil
	}
	if _, err := loadBGP(text, c.Dir); err != nil {
		return err
	}
	return fileutil.WriteFile(c.bgpFile(), text, 0o600)
}

// bgpFile has the specification of the BGPConfiguration that selects this node of a Kubernetes cluster.
func (c Config) bgpFile() string { return filepath.Join(c.DataDir, "bgp.json") }

// bgpDocument is the key "bgp" and, but for its nodeSelector, the specification of a BGPConfiguration.
type bgpDocument struct {
	AS              uint32            `json:"localASN"`
	Routers         []json.RawMessage `json:"peers"`
	Communities     []string          `json:"communities"`
	HoldTime        string            `json:"holdTime"`
	GracefulRestart string            `json:"gracefulRestart"`
	BFD             string            `json:"bfd"`
	Announce        []string          `json:"announce"`
}

// routerDocument is an element of its key "peers".
type routerDocument struct {
	Address      string `json:"address"`
	Interface    string `json:"interface"`
	Gateway      bool   `json:"gateway"`
	AS           uint32 `json:"peerASN"`
	PasswordFile string `json:"passwordFile"`
	TTLSecurity  bool   `json:"ttlSecurity"`
}

func loadBGP(text json.RawMessage, dir string) (*BGP, error) {
	if text == nil {
		return nil, nil
	}
	var d bgpDocument
	if err := ipam.DecodeStrict(text, "bgp", &d); err != nil {
		return nil, err
	}
	if d.AS == 0 {
		return nil, ipam.FieldErrorf("bgp.localASN", "is missing; set the AS number of the nodes, such as 65101")
	}
	b := &BGP{AS: d.AS}
	for i, text := range d.Routers {
		r, err := loadBGPRouter(fmt.Sprintf("bgp.peers[%d]", i), text, dir)
		if err != nil {
			return nil, err
		}
		b.Routers = append(b.Routers, r)
	}
	if len(b.Routers) == 0 {
		b.Routers = []BGPRouter{{}}
	}
	for i, c := range d.Communities {
		high, low, _ := strings.Cut(c, ":")
		as, err := strconv.ParseUint(high, 10, 16)
		value, verr := strconv.ParseUint(low, 10, 16)
		if err != nil || verr != nil {
			return nil, ipam.FieldErrorf(fmt.Sprintf("bgp.communities[%d]", i), `%q is not a community of two numbers up to 65535, such as "65001:100"`, c)
		}
		b.Communities = append(b.Communities, uint32(as<<16|value))
	}
	for _, t := range []struct {
		key, text       string
		to              *time.Duration
		unset, min, max time.Duration
		unit            time.Duration
	}{
		{"holdTime", d.HoldTime, &b.HoldTime, defaultHoldTime, 3 * time.Second, 65535 * time.Second, time.Second},
		{"gracefulRestart", d.GracefulRestart, &b.GracefulRestart, defaultGracefulRestart, 0, maxRestartTime, time.Second},
		{"bfd", d.BFD, &b.BFD, 0, 100 * time.Millisecond, time.Minute, time.Millisecond},
	} {
		*t.to = t.unset
		if t.text == "" {
			continue
		}
		v, err := time.ParseDuration(t.text)
		if err != nil || v < t.min || v > t.max || v%t.unit != 0 {
			return nil, ipam.FieldErrorf("bgp."+t.key, "%q is not a duration from %s to %s in whole units of %s", t.text, t.min, t.max, t.unit)
		}
		*t.to = v
	}
	for i, r := range b.Routers {
		if b.BFD > 0 && r.TTLSecurity {
			return nil, ipam.FieldErrorf(fmt.Sprintf("bgp.peers[%d].ttlSecurity", i), `cannot be used with "bfd", for which FRR then uses another protocol; remove one of them`)
		}
	}
	var err error
	b.Announce, err = ipam.ParsePrefixes("bgp.announce", d.Announce)
	return b, err
}

func loadBGPRouter(path string, text json.RawMessage, dir string) (r BGPRouter, err error) {
	var d routerDocument
	if err := ipam.DecodeStrict(text, path, &d); err != nil {
		return r, err
	}
	keys := 0
	for _, given := range []bool{d.Address != "", d.Interface != "", d.Gateway} {
		if given {
			keys++
		}
	}
	if keys != 1 {
		return r, ipam.FieldErrorf(path, `needs exactly one of "address": "192.0.2.1", "gateway": true and "interface": "eth1"`)
	}
	r = BGPRouter{Interface: d.Interface, AS: d.AS, PasswordFile: d.PasswordFile, TTLSecurity: d.TTLSecurity}
	if d.Address != "" {
		if r.Address, err = netip.ParseAddr(d.Address); err != nil || r.Address.Zone() != "" || r.Address.Is6() && r.Address.IsLinkLocalUnicast() {
			return r, ipam.FieldErrorf(path+".address", `%q is not the IP address of a router; one with a link-local address is set by "interface"`, d.Address)
		}
		r.Address = r.Address.Unmap()
	}
	if r.PasswordFile != "" && !filepath.IsAbs(r.PasswordFile) {
		r.PasswordFile = filepath.Join(dir, r.PasswordFile)
	}
	return r, nil
}
