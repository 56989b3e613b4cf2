package attachment

import (
	"testing"

	"github.com/underlay-cni/underlay/pkg/link"
)

func TestIpvlanModes(t *testing.T) {
	t.Parallel()
	for mode, onLAN := range map[string]bool{"l2": true, "l3": false, "l3s": false} {
		for flag, access := range map[string]bool{"bridge": true, "private": false, "vepa": false} {
			k := Ipvlan{Ipvlan: link.Ipvlan{Mode: mode, Flag: flag}}
			c := &call{Config: &Config{HostAccess: true}, linkType: k, ipamType: BuiltinIPAM}
			if err := k.validate(c); k.isOnLAN() != onLAN || (err == nil) != access {
				t.Errorf("%s, %s: on the LAN %v, host access: %v", mode, flag, k.isOnLAN(), err)
			}
			if got, want := k.sharedResources(c, parent{}).ParentMode, "ipvlan mode "+mode+", flag "+flag; got != want {
				t.Errorf("parent mode %q, want %q", got, want)
			}
		}
	}
}
