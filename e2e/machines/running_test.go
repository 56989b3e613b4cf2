package machines_test

import (
	"io"
	"net"
	"net/netip"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/underlay-cni/underlay/e2e/e2etest"
)

// wantOutput checks that a command of underlayctl prints a text.
func wantOutput(t *testing.T, m *e2etest.Node, command, text string) {
	t.Helper()
	if out := m.Ctl(strings.Fields(command)...); !strings.Contains(out, text) {
		t.Errorf("%s: %s lacks %q:\n%s", m.Name, command, text, out)
	}
}

// TestRunning: both hosts reach a machine wherever it runs, underlayctl says where that is, and both nodes may lose their ledgers
// in the middle of the migration. The first policy keeps a connection of the guest, whose sockets the agent cannot see.
func TestRunning(t *testing.T) {
	t.Parallel()
	c := newCluster(t)
	conf := e2etest.WithKeys(t, c.conf, keys{"hostAccess": true})
	peer := e2etest.Attach(t, c.h2.Host, "peer", conf).Station
	vm := c.NewInstance("db", nil)
	source := vm.Start(c.h1, conf, nil)
	guest := e2etest.Rewire(c.h1.Host, source.Attachment)
	guest.Start()
	migration := vm.NewMigration()
	target := migration.Target(c.h2, conf, nil).Attach()
	moved := e2etest.Rewire(c.h2.Host, target.Attachment)
	c.waitHolder(source, "h1", "h2")

	for _, p := range []*e2etest.Pod{source, target} {
		e2etest.DeleteLedger(t, p.Node.Host)
		p.Node.StopAgent(syscall.SIGKILL)
		c.StartAgents()
		e2etest.Within(t, func() error { return p.CNI.Check(t.Context(), p.Conf, p.Runtime) })
		e2etest.Reaches(t, e2etest.HostStation(t, p.Node.Host), guest.Station)
		wantOutput(t, p.Node, "attachment show ns/"+p.Name, guest.MAC)
	}
	c.waitHolder(source, "h1", "h2")
	address, peerAddress := guest.Addrs[0].String(), peer.Addrs[0].String()
	wantOutput(t, c.h2, "attachment list", target.Name+" (standby)")
	wantOutput(t, c.h2, "attachment show ns/"+target.Name, "ns/db, standby for the migration db")
	e2etest.WantTrace(t, c.h1, address, peerAddress, "virtual machine ns/db, network lan has "+address)
	e2etest.WantTrace(t, c.h2, peerAddress, address, "virtual machine ns/db has "+address+", and runs on another node")
	e2etest.WantTrace(t, c.h2, address, peerAddress, "!which runs on another node")

	guest.Pause()
	moved.Resume()
	c.waitPort(source, false)
	for _, m := range c.Nodes {
		e2etest.Reaches(t, e2etest.HostStation(t, m.Host), moved.Station)
	}
	e2etest.WantTrace(t, c.h2, peerAddress, address, "virtual machine ns/db, network lan has "+address)
	migration.Succeed(target)
	source.End()
	c.waitHolder(target, "h2", "")
	e2etest.Reaches(t, e2etest.HostStation(t, c.h1.Host), moved.Station)

	c.h2.StopAgent(syscall.SIGKILL) // it would undo the policy
	client, server := connect(t, moved.Station, peer)
	e2etest.OnlyEgress(t, c.h2.Host, target.Attachment)
	_, err := server.Write([]byte("x"))
	e2etest.WantOK(t, "write", err)
	_, err = io.ReadFull(client, make([]byte, 1))
	e2etest.WantOK(t, "read under the first policy", err)
	e2etest.NoReply(t, peer, moved.Station)
}

// connect returns both ends of a TCP connection.
func connect(t *testing.T, from, to e2etest.Station) (client, server net.Conn) {
	t.Helper()
	var l net.Listener
	to.Must(t, func() (err error) {
		l, err = net.Listen("tcp", netip.AddrPortFrom(to.Addrs[0], 0).String())
		return err
	})
	defer l.Close()
	from.Must(t, func() (err error) {
		if client, err = net.DialTimeout("tcp", l.Addr().String(), e2etest.Soon); err != nil {
			return err
		}
		t.Cleanup(func() { client.Close() })
		if server, err = l.Accept(); err != nil {
			return err
		}
		t.Cleanup(func() { server.Close() })
		return client.SetDeadline(time.Now().Add(time.Minute))
	})
	return client, server
}
