package config

import (
	"bytes"
	"cmp"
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
	"github.com/underlay-cni/underlay/pkg/apis/v1alpha1"
	"github.com/underlay-cni/underlay/pkg/fileutil"
)

// maxPassword is TCP_MD5SIG_MAXKEYLEN.
const maxPassword = 80

// BGP is a v1alpha1.BGPConfigurationSpec with parsed values. It says how the agent announces the blocks of its node.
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

// ReadBGP returns what SetBGP has stored; nil if the node announces no routes.
func (c Config) ReadBGP() (*BGP, error) {
	text, err := os.ReadFile(c.bgpFile())
	if errors.Is(err, fs.ErrNotExist) {
		return nil, nil
	}
	if err != nil {
		return nil, err
	}
	var spec v1alpha1.BGPConfigurationSpec
	if err := json.Unmarshal(text, &spec); err != nil {
		return nil, fmt.Errorf("%s: %w", c.bgpFile(), err)
	}
	return c.parseBGP(spec)
}

// SetBGP stores the settings of this node, so that they also apply while the datastore is away; nil removes them. The error is
// a *ipam.FieldError if this node cannot use them, as without a password. After an error the old ones apply.
func (c Config) SetBGP(spec *v1alpha1.BGPConfigurationSpec) error {
	if spec == nil {
		if err := os.Remove(c.bgpFile()); !errors.Is(err, fs.ErrNotExist) {
			return err
		}
		return nil
	}
	b, err := c.parseBGP(*spec)
	if err != nil {
		return err
	}
	for i, r := range b.Routers {
		if _, err := r.Password(); err != nil {
			return ipam.FieldErrorf(fmt.Sprintf("spec.peers[%d].passwordSecretRef", i), "%v", err)
		}
	}
	text, err := json.Marshal(spec)
	if old, _ := os.ReadFile(c.bgpFile()); err != nil || bytes.Equal(old, text) {
		return err
	}
	if err := os.MkdirAll(c.DataDir, 0o755); err != nil {
		return err
	}
	return fileutil.WriteFile(c.bgpFile(), text, 0o600)
}

// bgpFile has the specification of the BGPConfiguration that selects this node.
func (c Config) bgpFile() string { return filepath.Join(c.DataDir, "bgp.json") }

// parseBGP parses the values of a specification, and sets missing ones to the defaults of the schema. Admission has checked
// their ranges.
func (c Config) parseBGP(s v1alpha1.BGPConfigurationSpec) (_ *BGP, err error) {
	b := &BGP{AS: uint32(s.LocalASN)}
	for i, p := range s.Peers {
		path := fmt.Sprintf("spec.peers[%d]", i)
		r := BGPRouter{Interface: string(p.Interface), AS: uint32(p.PeerASN), TTLSecurity: p.TTLSecurity}
		if r.Address, err = netip.ParseAddr(string(p.Address)); err != nil && p.Address != "" {
			return nil, ipam.FieldErrorf(path+".address", "%v", err)
		}
		r.Address = r.Address.Unmap()
		if ref := p.PasswordSecretRef; ref != nil {
			name := string(ref.Name) + "/" + ref.Key
			if !filepath.IsLocal(name) { // whoever can write to etcd has passed no admission
				return nil, ipam.FieldErrorf(path+".passwordSecretRef", "%q is outside of the folder of secrets", name)
			}
			r.PasswordFile = filepath.Join(c.Dir, "secrets", name)
		}
		b.Routers = append(b.Routers, r)
	}
	if len(b.Routers) == 0 {
		b.Routers = []BGPRouter{{}}
	}
	for i, text := range s.Communities {
		high, low, _ := strings.Cut(text, ":")
		as, err1 := strconv.ParseUint(high, 10, 16)
		value, err2 := strconv.ParseUint(low, 10, 16)
		if err := cmp.Or(err1, err2); err != nil {
			return nil, ipam.FieldErrorf(fmt.Sprintf("spec.communities[%d]", i), "%v", err)
		}
		b.Communities = append(b.Communities, uint32(as<<16|value))
	}
	for _, t := range []struct {
		key  string
		text v1alpha1.Duration
		to   *time.Duration
	}{
		{"holdTime", cmp.Or(s.HoldTime, "9s"), &b.HoldTime},
		{"gracefulRestart", cmp.Or(s.GracefulRestart, "2m"), &b.GracefulRestart},
		{"bfd", cmp.Or(s.BFD, "0s"), &b.BFD},
	} {
		if *t.to, err = time.ParseDuration(string(t.text)); err != nil {
			return nil, ipam.FieldErrorf("spec."+t.key, "%v", err)
		}
	}
	for i, text := range s.Announce {
		p, err := netip.ParsePrefix(string(text))
		if err != nil {
			return nil, ipam.FieldErrorf(fmt.Sprintf("spec.announce[%d]", i), "%v", err)
		}
		b.Announce = append(b.Announce, p.Masked())
	}
	return b, nil
}
