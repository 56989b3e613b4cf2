package documents

// causes create the problems that the sections of conf/docs/operations/troubleshooting.md describe. The
// returned function checks that the commands have solved the problem. It is nil if the
// commands show that themselves.
var causes = map[string]func(*bed) (remedied func()){
	"Where to look first": func(b *bed) func() {
		b.cluster()
		b.lan("")
		return nil
	},
	"A configuration is refused": func(b *bed) func() {
		b.lan("")
		b.h1.do("sed -i s/rangeStart/rangStart/ /etc/cni/net.d/10-lan.conflist")
		return nil
	},
	"A plugin is not found": func(b *bed) func() {
		b.lan("")
		b.h1.do("mkdir -p /usr/local/libexec; mv /opt/cni/bin /usr/local/libexec/cni; rmdir /opt/cni")
		return nil
	},
	"No address is left": func(b *bed) func() {
		b.lan("")
		b.h1.do("ip netns add c2; cnitool add lan /run/netns/c2; ip netns del c2")
		return func() { b.h1.do("cnitool add lan /run/netns/try") }
	},
	"The datastore is unreachable": func(b *bed) func() {
		b.cluster()
		b.h1.do("underlayctl pool create lan --subnet 192.0.2.0/24 --start 192.0.2.100")
		b.h2.do(`underlayctl generate containerd lan --master eth1 --pool lan 2>&1 >/etc/cni/net.d/10-lan.conflist
			ip netns add try; cnitool add lan /run/netns/try; cnitool del lan /run/netns/try
			timeout 20 sh -c 'until grep -q "192.0.2.[0-9]*/32" /var/lib/underlay/node.json; do sleep 0.1; done'
			systemctl stop underlayd; rm -r /run/underlay`) // simulates a reboot, after the agent has saved its blocks
		b.h1.do("systemctl stop underlayd")
		b.h2.do("systemctl start underlayd")
		b.reader = b.h2
		return nil
	},
	"Two hosts have one identity": func(b *bed) func() {
		const clone = "echo 4c1d2e >/etc/machine-id"
		b.h1.do(clone)
		b.h2.do(clone)
		b.cluster()
		b.reader = b.h2
		return nil
	},
	"The parent cannot be used": func(b *bed) func() {
		b.lan("")
		b.h1.do("ip link set eth1 down; ip link set eth1 name enp3s0; ip link set enp3s0 up")
		return nil
	},
	"The host does not reach its containers": func(b *bed) func() {
		b.lan("")
		if out, err := b.h1.run("ping -c 1 -W 1 192.0.2.100"); err == nil {
			b.t.Errorf("the host reaches its container:\n%s", out)
		}
		return func() {
			b.h1.do(`cnitool del lan /run/netns/c1
				sed -i 's/"master": "eth1",/&"hostAccess": true,/' /etc/cni/net.d/10-lan.conflist
				cnitool add lan /run/netns/c1
				ping -c 1 -W 10 192.0.2.100`)
		}
	},
	"A container with several networks uses the wrong gateway": func(b *bed) func() {
		b.lan("")
		b.h1.do(`underlayctl generate containerd wan --master eth1 --subnet 198.51.100.0/24 2>&1 >/etc/cni/net.d/wan.conflist
			CNI_IFNAME=eth1 cnitool add wan /run/netns/c1`)
		return nil
	},
	"Two machines have one address": func(b *bed) func() {
		b.h2.do("ip addr add 192.0.2.100/24 dev eth1")
		b.lan("") // c1 has .101
		return nil
	},
	"Peers are unreachable": func(b *bed) func() {
		b.cluster()
		b.pods("type: HostGW")
		b.separate()
		return nil
	},
	"Packets do not arrive": func(b *bed) func() {
		b.cluster()
		b.pods("type: HostGW")
		return nil
	},
	"Docker or a firewall drops forwarded packets": func(b *bed) func() {
		b.cluster()
		b.pods("type: HostGW")
		b.h1.do("iptables-nft -P FORWARD DROP")
		if b.meet() {
			b.t.Error("packets pass a policy that drops them")
		}
		return nil
	},
	"rp_filter drops packets of VXLAN networks": func(b *bed) func() {
		b.cluster()
		b.pods("type: VXLAN, vxlan: {vni: 1}")
		b.h1.do("sysctl -qw net.ipv4.conf.all.rp_filter=1")
		const ask = "ip netns exec try ping -c 1 192.0.2.11 -w "
		if _, err := b.h2.run(ask + "2"); err == nil {
			b.t.Error("a host with strict rp_filter accepts packets that it would reply to by another interface")
		}
		return func() { b.h2.do(ask + "15") }
	},
	"A segment works on one host only": func(b *bed) func() {
		b.cluster()
		b.segment("try")
		b.within("the segment's containers meet", b.meet)
		b.h1.do("sysctl -qw net.bridge.bridge-nf-call-iptables=1; iptables -P FORWARD DROP")
		if b.meet() {
			b.t.Error("packets pass a policy that drops them")
		}
		return func() { b.within("the segment's containers meet again", b.meet) }
	},
	"Big packets get lost": func(b *bed) func() {
		b.cluster()
		b.pods("type: VXLAN, vxlan: {vni: 1}")
		return nil
	},
}
