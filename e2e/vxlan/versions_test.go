package vxlan_test

import (
	"encoding/json"
	"strings"
	"testing"

	"github.com/underlay-cni/underlay/e2e/e2etest"
)

// TestSegmentVersions: a container joins and leaves its segment with every CNI version
// whose results have interfaces, with our IPAM plugin and a foreign one. Before 0.4.0,
// DEL gets no prevResult.
func TestSegmentVersions(t *testing.T) {
	t.Parallel()
	h := e2etest.OneHost(t)
	before := e2etest.HostLinks(t, h)
	foreign := func() json.RawMessage {
		return json.RawMessage(`{"type": "host-local", "dataDir": "` + t.TempDir() + `", "ranges": [[{"subnet": "10.8.0.0/24"}], [{"subnet": "fd08::/64"}]]}`)
	}
	for _, version := range []string{"0.3.0", "0.3.1", "0.4.0", "1.0.0", "1.1.0"} {
		for _, ipam := range []json.RawMessage{e2etest.TenantRanges, foreign()} {
			conf := strings.Replace(e2etest.TenantConf(t, "red", 5001, e2etest.Keys{"ipam": ipam}), `"cniVersion":"1.1.0"`, `"cniVersion":"`+version+`"`, 1)
			name := strings.ReplaceAll(version, ".", "")
			if strings.Contains(string(ipam), "host-local") {
				name += "f"
			}
			var both []*e2etest.Attachment
			for _, letter := range []string{"a", "b"} {
				a := &e2etest.Attachment{T: t, CNI: h.CNI(e2etest.Ours, e2etest.Reference), Conf: conf}
				a.Namespace, a.Runtime = e2etest.NewContainer(t, h, letter+name)
				a.Add()
				both = append(both, a)
			}
			e2etest.PingBoth(t, both[0].Station, both[1].Station)
			for _, r := range e2etest.ReadRecords(t, h).Attachments {
				if r.Shared.Segment.VNI != 5001 {
					t.Errorf("%s: ledger record %+v", name, r.Shared)
				}
			}
			for _, a := range both {
				if version >= "0.4.0" {
					e2etest.WantOK(t, "CHECK "+a.ID, a.CNI.Check(t.Context(), a.Conf, a.Runtime))
				}
				a.Del()
			}
			e2etest.WantNothing(t, h, before)
		}
	}
}

// TestVxlanInput: invalid input gets an error with the right code and field path.
func TestVxlanInput(t *testing.T) {
	t.Parallel()
	h := e2etest.OneHost(t)
	_, rt := e2etest.NewContainer(t, h, "c1")
	for _, test := range []struct {
		name, verb string
		more       e2etest.Keys
		code       uint
		text       string
	}{
		{"mode is missing", "ADD", e2etest.Keys{"mode": ""}, e2etest.CodeConfig, "mode: is missing"},
		{"vni is text", "ADD", e2etest.Keys{"vni": "5001"}, e2etest.CodeDecode, "vni"},
		{"prevResult is a number", "ADD", e2etest.Keys{"prevResult": 1}, e2etest.CodeDecode, "prevResult"},
		{"CHECK without prevResult", "CHECK", nil, e2etest.CodeConfig, "prevResult"},
		{"CHECK of an unknown attachment", "CHECK", e2etest.Keys{"prevResult": e2etest.Keys{"cniVersion": "1.1.0"}}, e2etest.CodeCheck, "no record"},
		{"GC without valid attachments", "GC", nil, e2etest.CodeConfig, "cni.dev/valid-attachments"},
		{"STATUS of an invalid configuration", "STATUS", e2etest.Keys{"vni": 1 << 24}, e2etest.CodeConfig, "vni: 16777216"},
		{"routed, no netns", "ADD", e2etest.Keys{"mode": "routed", "master": nil, "vni": 0, "prevResult": e2etest.Keys{"cniVersion": "1.1.0",
			"interfaces": []e2etest.Keys{{"name": "eth0", "sandbox": "/nowhere"}}}}, e2etest.CodeLink, "prevResult"},
	} {
		conf, err := json.Marshal(e2etest.Merged(e2etest.SegmentKeys(5001, e2etest.Keys{"cniVersion": "1.1.0", "name": "red"}), test.more))
		if err != nil {
			t.Fatal(err)
		}
		_, err = e2etest.Call{Verb: test.verb, Plugin: "vxlan", Runtime: rt}.Run(t, h, string(conf))
		t.Run(test.name, func(t *testing.T) { e2etest.WantError(t, err, test.code, test.text) })
	}
	if n := len(e2etest.ReadRecords(t, h).Attachments); n > 0 {
		t.Errorf("%d ledger records", n)
	}
}
