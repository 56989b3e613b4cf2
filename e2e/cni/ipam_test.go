package cni_test

import (
	"encoding/json"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/containernetworking/cni/pkg/types"

	"github.com/underlay-cni/underlay/e2e/binaries"
	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
)

// TestForeignIPAM runs our macvlan with the reference IPAM plugins.
func TestForeignIPAM(t *testing.T) {
	t.Parallel()
	static := t.TempDir()
	if err := binaries.Reference(t.Context(), static, "./plugins/ipam/static"); err != nil {
		t.Fatal(err)
	}
	tests := []struct {
		name string
		// ipam is the configuration of the nth container, whose addresses end in 10+n.
		ipam  func(n int) e2etest.Keys
		files int // number of files that the plugin keeps for the IPv4 addresses of two attachments
	}{
		{name: "host-local", files: 2, ipam: func(int) e2etest.Keys {
			return e2etest.Keys{"type": "host-local", "ranges": json.RawMessage(`[
				[{"subnet": "192.0.2.0/24", "rangeStart": "192.0.2.10", "rangeEnd": "192.0.2.19"}],
				[{"subnet": "2001:db8::/64", "rangeStart": "2001:db8::10", "rangeEnd": "2001:db8::19"}]]`)}
		}},
		{name: "static", ipam: func(n int) e2etest.Keys {
			return e2etest.Keys{"type": "static", "addresses": []e2etest.Keys{
				{"address": fmt.Sprintf("192.0.2.1%d/24", n)}, {"address": fmt.Sprintf("2001:db8::1%d/64", n)}}}
		}},
	}
	for _, test := range tests {
		t.Run(test.name, func(t *testing.T) {
			t.Parallel()
			b := e2etest.NewLAN(t)
			var as []*e2etest.Attachment
			for i, name := range []string{"c0", "c1"} {
				a := &e2etest.Attachment{T: t, CNI: b.H1.CNI(e2etest.Ours, e2etest.Reference, static), Conf: e2etest.Conf(t, b.H1, e2etest.Keys{"ipam": test.ipam(i)})}
				a.Namespace, a.Runtime = e2etest.NewContainer(t, b.H1, name)
				a.Add()
				as = append(as, a)
				e2etest.WantOK(t, "CHECK", a.CNI.Check(t.Context(), a.Conf, a.Runtime))
			}
			e2etest.PingBoth(t, as[0].Station, as[1].Station)
			e2etest.PingBoth(t, as[0].Station, e2etest.HostStation(t, b.H2))

			// Some IPAM plugins refuse an attachment that they know. A second ADD then
			// fails, but the running container must keep its link and its address.
			_, err := as[0].CNI.Add(t.Context(), as[0].Conf, as[0].Runtime)
			e2etest.WantError(t, err, e2etest.CodeLink, "eth0")
			e2etest.WantOK(t, "CHECK after a second ADD", as[0].CNI.Check(t.Context(), as[0].Conf, as[0].Runtime))
			e2etest.Reaches(t, as[1].Station, as[0].Station)
			wantFiles(t, b.H1, test.files)

			e2etest.Exec(t, as[0].Namespace, "ip", "addr", "flush", "dev", "eth0")
			e2etest.WantError(t, as[0].CNI.Check(t.Context(), as[0].Conf, as[0].Runtime), e2etest.CodeCheck, "192.0.2.10/24")

			wantFiles(t, b.H1, test.files)
			for range 2 {
				for _, a := range as {
					e2etest.WantOK(t, "DEL", a.CNI.Del(t.Context(), a.Conf, a.Runtime))
					e2etest.WantNoLink(t, a.Namespace)
				}
			}
			wantFiles(t, b.H1, 0)
			e2etest.WantNothingHeld(t, b.H1)
		})
	}
}

// wantFiles counts host-local's files of IPv4 addresses.
func wantFiles(t *testing.T, h *lab.Host, want int) {
	t.Helper()
	files, err := filepath.Glob(filepath.Join(h.DataDir, "lan", "*.*.*.*"))
	if err != nil || len(files) != want {
		t.Errorf("host-local has %v, error %v; want %d", files, err, want)
	}
}

// spy returns a directory with an IPAM plugin of type spy, which logs its calls and then
// runs the shell script.
func spy(t *testing.T, script string) (folder string, calls func() []string) {
	t.Helper()
	folder = t.TempDir()
	log := filepath.Join(folder, "log")
	text := "#!/bin/sh\ncat >/dev/null\necho \"$CNI_COMMAND $CNI_CONTAINERID\" >>" + log + "\n" + script + "\n"
	if err := os.WriteFile(filepath.Join(folder, "spy"), []byte(text), 0o755); err != nil {
		t.Fatal(err)
	}
	return folder, func() []string {
		b, err := os.ReadFile(log)
		if err != nil && !os.IsNotExist(err) {
			t.Fatal(err)
		}
		var lines []string
		for line := range strings.Lines(string(b)) {
			lines = append(lines, strings.TrimSpace(line))
		}
		return lines
	}
}

// TestForeignIPAMVerbs: all verbs are passed on to a foreign IPAM plugin, and its errors
// are returned. At ADD, the link is up and ignores router advertisements, as dhcp needs it.
func TestForeignIPAMVerbs(t *testing.T) {
	t.Parallel()
	h := e2etest.OneHost(t)
	folder, calls := spy(t, `
case $CNI_COMMAND in
ADD)
	link=$(nsenter --net="$CNI_NETNS" sh -c 'ip -br link show up dev eth0; cat /proc/sys/net/ipv6/conf/eth0/accept_ra')
	case $link in eth0*0) ;; *) echo "eth0 is not ready: $link" >&2; exit 1 ;; esac
	echo '{"cniVersion": "1.1.0", "ips": [{"address": "192.0.2.77/24"}], "dns": {"nameservers": ["192.0.2.53"]}}' ;;
STATUS) echo '{"cniVersion": "1.1.0", "code": 51, "msg": "spare"}'; exit 1 ;;
esac`)
	cni, conf := h.CNI(e2etest.Ours, folder), e2etest.Conf(t, h, e2etest.Keys{"ipam": e2etest.Keys{"type": "spy"}})
	n, rt := e2etest.NewContainer(t, h, "c1")

	result, err := cni.Add(t.Context(), conf, rt)
	if err != nil {
		t.Fatal(err)
	}
	if len(result.DNS.Nameservers) != 1 || len(result.IPs) != 1 || result.IPs[0].Address.IP.String() != "192.0.2.77" {
		t.Errorf("result is %+v", result)
	}
	e2etest.WantOK(t, "CHECK", cni.Check(t.Context(), conf, rt))
	e2etest.WantOK(t, "GC", cni.GC(t.Context(), conf, types.GCAttachment{ContainerID: rt.ContainerID, IfName: rt.IfName}))
	e2etest.WantError(t, cni.Status(t.Context(), conf), 51, "spare")
	e2etest.WantOK(t, "DEL", cni.Del(t.Context(), conf, rt))
	e2etest.WantNoLink(t, n)
	id := rt.ContainerID
	if got, want := strings.Join(calls(), ", "), "ADD "+id+", CHECK "+id+", GC, STATUS, DEL "+id; got != want {
		t.Errorf("the IPAM plugin was called %q, want %q", got, want)
	}
}

// TestIPAMForOthers: the reference main plugins work with our IPAM plugin. Its addresses
// are reachable, and DEL, GC and CHECK reach it.
func TestIPAMForOthers(t *testing.T) {
	t.Parallel()
	const addresses = `{"type": "underlay", "ranges": [[{"subnet": "198.51.100.0/24"}], [{"subnet": "2001:db8:1::/64"}]],
		"routes": [{"dst": "0.0.0.0/0"}, {"dst": "::/0"}]}`
	for name, main := range map[string]string{
		"bridge": `"type": "bridge", "bridge": "cni0", "isGateway": true`,
		"ptp":    `"type": "ptp"`,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			h := e2etest.OneHost(t)
			conf := `{"cniVersion": "1.1.0", "name": "lan", ` + main + `, "ipam": ` + addresses + `}`
			var as []*e2etest.Attachment
			for _, name := range []string{"c1", "c2"} {
				a := &e2etest.Attachment{T: t, CNI: h.CNI(e2etest.Reference, e2etest.Ours), Conf: conf}
				a.Namespace, a.Runtime = e2etest.NewContainer(t, h, name)
				a.Add()
				as = append(as, a)
			}
			for _, a := range as {
				settled(t, a.Namespace)
				e2etest.WantOK(t, "CHECK", a.CNI.Check(t.Context(), conf, a.Runtime))
			}
			e2etest.PingBoth(t, as[0].Station, as[1].Station)

			e2etest.Steal(t, h, as[1], "thief")
			e2etest.WantError(t, as[1].CNI.Check(t.Context(), conf, as[1].Runtime), e2etest.CodeCheck, "ledger", as[1].Addrs[0].String())
			e2etest.WantOK(t, "DEL", as[1].CNI.Del(t.Context(), conf, as[1].Runtime))
			if held := e2etest.ReadRecords(t, h).Held(); len(held) != 2 || len(held[as[0].ID]) != 2 {
				t.Errorf("allocated after DEL of %s: %v, want those of the thief and of %s", as[1].ID, held, as[0].ID)
			}

			// These plugins do not pass GC on to IPAM, so the test sends it directly.
			collect := strings.Replace(conf, `"ipam"`, `"cni.dev/valid-attachments": [], "ipam"`, 1)
			_, err := e2etest.Call{Verb: "GC", Plugin: "underlay"}.Run(t, h, collect)
			e2etest.WantOK(t, "GC", err)
			if held := e2etest.ReadRecords(t, h).Held()[as[0].ID]; len(held) != 0 {
				t.Errorf("allocated after GC: %v", held)
			}
			e2etest.WantOK(t, "DEL", as[0].CNI.Del(t.Context(), conf, as[0].Runtime))
		})
	}
}

// settled waits until duplicate address detection has finished for all addresses.
func settled(t *testing.T, n *lab.Namespace) {
	t.Helper()
	e2etest.Eventually(t, "addresses of "+n.ID+" are usable", func() bool {
		return !strings.Contains(e2etest.Exec(t, n, "ip", "addr", "show"), "tentative")
	})
}
