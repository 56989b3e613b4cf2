package ipam

import (
	"encoding/json"
	"fmt"
	"net/netip"
	"time"
)

// Defaults of a pool; see Config.
const (
	DefaultCooldown   = 30 * time.Second
	DefaultQuarantine = 10 * time.Minute
	DefaultStickyFor  = 24 * time.Hour
)

// LongCooldown is the cooldown of an address whose container is likely to return for it: it has requested the address, or has
// ended with the last boot.
const LongCooldown = 24 * time.Hour

// Config is the `ipam` object of a network configuration, checked.
type Config struct {
	// Pool is the local pool that the network configuration defines; zero if ClusterPool is set.
	Pool Pool
	// ClusterPool is the name of the cluster pool to use instead.
	ClusterPool string
	// PoolAnnotation: a Kubernetes pod may choose another cluster pool by annotation; the agent knows it.
	PoolAnnotation bool
	// DHCP is nil unless a DHCP server is asked instead of a pool.
	DHCP *DHCP
	// Routes is nil if the configuration has no such key.
	Routes []Route
	// ResolvConf is a file from which the DNS settings of the result are read; "" for none.
	ResolvConf string
	// StatusOnExhausted: STATUS fails if no address is left.
	StatusOnExhausted bool
}

type configJSON struct {
	Type              string              `json:"type"`
	Pool              string              `json:"pool"`
	PoolAnnotation    bool                `json:"poolAnnotation"`
	DHCP              json.RawMessage     `json:"dhcp"`
	Ranges            [][]json.RawMessage `json:"ranges"`
	Subnet            string              `json:"subnet"`
	RangeStart        string              `json:"rangeStart"`
	RangeEnd          string              `json:"rangeEnd"`
	Gateway           string              `json:"gateway"`
	Exclude           []string            `json:"exclude"`
	Routes            []json.RawMessage   `json:"routes"`
	ResolvConf        string              `json:"resolvConf"`
	Sticky            bool                `json:"sticky"`
	StickyFor         string              `json:"stickyFor"`
	Cooldown          string              `json:"cooldown"`
	Quarantine        string              `json:"quarantine"`
	StatusOnExhausted bool                `json:"statusOnExhausted"`
}

// Load parses the `ipam` object of a network: the keys of host-local, and those of Config. runtimeRanges are
// the range sets of runtimeConfig.ipRanges, which come before those of the object. Errors are *FieldError with
// a path that begins with "ipam" or "runtimeConfig".
func Load(object json.RawMessage, network string, runtimeRanges [][]json.RawMessage) (Config, error) {
	var j configJSON
	// host-local has a dataDir for each network; the networks of a host share one ledger.
	if err := DecodeStrict(object, "ipam", &j, "dataDir"); err != nil {
		return Config{}, err
	}
	c := Config{ResolvConf: j.ResolvConf, StatusOnExhausted: j.StatusOnExhausted}
	var err error
	if j.DHCP != nil {
		c.DHCP, err = loadDHCP(object, j.DHCP, runtimeRanges)
	} else {
		err = c.loadPool(j, network, runtimeRanges)
	}
	if err != nil {
		return Config{}, err
	}
	if j.Routes != nil {
		c.Routes = make([]Route, 0, len(j.Routes))
	}
	for i, raw := range j.Routes {
		r, err := LoadRoute(raw, fmt.Sprintf("ipam.routes[%d]", i))
		if err != nil {
			return Config{}, err
		}
		c.Routes = append(c.Routes, r)
	}
	return c, nil
}

// PoolName returns the name of the pool from which addresses are allocated.
func (c *Config) PoolName() string {
	if c.ClusterPool != "" {
		return c.ClusterPool
	}
	return c.Pool.Name
}

// loadPool loads the local pool, or checks that its keys are not combined with the name of a cluster pool.
func (c *Config) loadPool(j configJSON, network string, runtimeRanges [][]json.RawMessage) error {
	if j.Pool == "" {
		if j.PoolAnnotation {
			return FieldErrorf("ipam.poolAnnotation", "needs ipam.pool, which pods without the annotation use")
		}
		c.Pool.Name = network
		if err := c.Pool.LoadReuse("ipam.", j.Sticky, j.StickyFor, j.Cooldown, j.Quarantine); err != nil {
			return err
		}
		return c.loadRangeSets(j, runtimeRanges)
	}
	if err := ValidateName("ipam.pool", j.Pool); err != nil {
		return err
	}
	c.ClusterPool, c.PoolAnnotation = j.Pool, j.PoolAnnotation
	for _, k := range []struct {
		path  string
		isSet bool
	}{
		{"ipam.ranges", len(j.Ranges) > 0}, {"ipam.subnet", j.Subnet != ""}, {"ipam.rangeStart", j.RangeStart != ""}, {"ipam.rangeEnd", j.RangeEnd != ""},
		{"ipam.gateway", j.Gateway != ""}, {"ipam.exclude", len(j.Exclude) > 0}, {"runtimeConfig.ipRanges", len(runtimeRanges) > 0},
	} {
		if k.isSet {
			return FieldErrorf(k.path, "cannot be combined with ipam.pool: the addresses are those of cluster pool %q", j.Pool)
		}
	}
	for _, k := range []struct {
		key   string
		isSet bool
	}{
		{"cooldown", j.Cooldown != ""}, {"quarantine", j.Quarantine != ""}, {"sticky", j.Sticky}, {"stickyFor", j.StickyFor != ""},
	} {
		if k.isSet {
			return FieldErrorf("ipam."+k.key, "cannot be combined with ipam.pool: it is set in cluster pool %q; see: underlayctl describe ippool %[1]s", j.Pool)
		}
	}
	return nil
}

// LoadReuse sets when released addresses are available to others, from the keys of a configuration; "" means the default. Errors are
// *FieldError with a path that begins with prefix.
func (p *Pool) LoadReuse(prefix string, sticky bool, stickyFor, cooldown, quarantine string) (err error) {
	if p.Cooldown, err = loadDuration(prefix+"cooldown", cooldown, DefaultCooldown); err != nil {
		return err
	}
	if p.Quarantine, err = loadDuration(prefix+"quarantine", quarantine, DefaultQuarantine); err != nil {
		return err
	}
	if p.Sticky = sticky; !sticky {
		if stickyFor != "" {
			return FieldErrorf(prefix+"stickyFor", `is only allowed with "sticky"`)
		}
		return nil
	}
	p.StickyFor, err = loadDuration(prefix+"stickyFor", stickyFor, DefaultStickyFor)
	return err
}

func loadDuration(path, s string, def time.Duration) (time.Duration, error) {
	if s == "" {
		return def, nil
	}
	d, err := time.ParseDuration(s)
	if err != nil || d < 0 {
		return 0, FieldErrorf(path, `%q is not a duration such as "30s" or "24h"`, s)
	}
	return d, nil
}

// loadRangeSets loads the range sets of the configuration, and those of the runtime before them.
func (c *Config) loadRangeSets(j configJSON, runtimeRanges [][]json.RawMessage) error {
	sets, err := loadRangeSets("runtimeConfig.ipRanges", runtimeRanges)
	if err != nil {
		return err
	}
	if j.Subnet != "" {
		r, err := loadRange(rangeJSON{j.Subnet, j.RangeStart, j.RangeEnd, j.Gateway, j.Exclude}, "ipam")
		if err != nil {
			return err
		}
		sets = append(sets, loadedSet{RangeSet{r}, []string{"ipam"}})
	} else if j.RangeStart != "" || j.RangeEnd != "" || j.Gateway != "" || len(j.Exclude) > 0 {
		return FieldErrorf("ipam.subnet", "is missing, and needed by rangeStart, rangeEnd, gateway and exclude")
	}
	listed, err := loadRangeSets("ipam.ranges", j.Ranges)
	if err != nil {
		return err
	}
	if sets = append(sets, listed...); len(sets) == 0 {
		return FieldErrorf("ipam.ranges", "is missing: set ranges, subnet, pool or dhcp")
	}
	c.Pool.RangeSets, err = checkOverlaps(sets)
	return err
}

// ValidateName checks the name of a pool or another object of the datastore, which is part of keys, file
// names and metrics. Errors are *FieldError.
func ValidateName(path, s string) error {
	if s == "" || len(s) > 63 {
		return FieldErrorf(path, "%q is not between 1 and 63 characters long", s)
	}
	for i, c := range []byte(s) {
		switch {
		case c >= 'a' && c <= 'z', c >= 'A' && c <= 'Z', c >= '0' && c <= '9':
		case i > 0 && (c == '-' || c == '_' || c == '.'):
		default:
			return FieldErrorf(path, "%q must consist of letters, digits, dashes, dots and underscores, and begin with a letter or digit", s)
		}
	}
	return nil
}

func loadAddr(path, s string) (netip.Addr, error) {
	a, err := netip.ParseAddr(s)
	if err != nil || a.Zone() != "" {
		return netip.Addr{}, FieldErrorf(path, "%q is not an IP address", s)
	}
	return a.Unmap(), nil
}
