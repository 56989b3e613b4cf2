package kubernetes_test

import (
	"errors"
	"flag"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"
)

// sandbox returns the process of a pod's sandbox, as the container runtime of its node has it; "" while there is none.
func (c *cluster) sandbox(n *node, pod string) string {
	c.t.Helper()
	return strings.TrimSpace(c.shell(n, `
		for id in $(ctr -n k8s.io containers ls -q 'labels."io.kubernetes.pod.name"==`+pod+`,labels."io.cri-containerd.kind"==sandbox'); do
			ctr -n k8s.io tasks ls | awk -v id="$id" '$1 == id && $3 == "RUNNING" {print $2}'
		done`))
}

// TestAPIAway: without the API server, running pods keep their addresses, a pod whose sandbox has died gets its address again, and
// containers come and go with the addresses that the node has. Then the API server has the same.
func TestAPIAway(t *testing.T) {
	c := newCluster(t)
	c.install()
	c.createNetwork()
	c.apply(deployment("web", 4))
	before := c.running("app=web", 4)
	i := slices.IndexFunc(before, func(p pod) bool { return p.node == "n1" })
	n, restarts := c.nodes[0], before[i]
	// Nodes claim spares of a new pool only after a few seconds, and the pods may run before that.
	c.eventually("the node has a spare address", func() error {
		out, err := c.try("get", "ipblocks", "-o", `jsonpath={range .items[?(@.spec.node=="n1")]}{.spec.cidr} {end}`)
		for _, p := range before {
			out = strings.Replace(out, p.addresses[0]+"/32", "", 1)
		}
		if err == nil && strings.TrimSpace(out) == "" {
			err = errors.New("it has only those of its pods")
		}
		return err
	})
	old := c.sandbox(n, restarts.name)
	c.kill(c.api)

	c.shell(n, "kill -KILL "+old)
	c.eventually("the pod has a new sandbox with its address", func() error {
		now := c.sandbox(n, restarts.name)
		if now == "" || now == old {
			return errors.New("there is none")
		}
		if out := c.shell(n, "nsenter --net --target "+now+" ip -4 -oneline address show dev net1 2>&1 || true"); !strings.Contains(out, " "+restarts.addresses[0]+"/24 ") {
			return errors.New(out)
		}
		return nil
	})
	out := c.shell(n, `
		ip netns add away
		export CNI_CONTAINERID=away CNI_NETNS=/run/netns/away CNI_IFNAME=net1 CNI_PATH=/opt/cni/bin
		conf='{"cniVersion": "1.0.0", "name": "lan", "type": "underlay-macvlan", "master": "eth1", "ipam": {"type": "underlay", "pool": "lan"}}'
		echo "$conf" | CNI_COMMAND=ADD /opt/cni/bin/underlay-macvlan
		echo "$conf" | CNI_COMMAND=DEL /opt/cni/bin/underlay-macvlan
		ip netns del away`)
	for _, p := range before {
		if !strings.Contains(out, "192.0.2.") || strings.Contains(out, `"`+p.addresses[0]+"/24") {
			t.Errorf("%s has %s, and another container has\n%s", p.name, p.addresses[0], out)
		}
	}

	c.startAPI()
	c.kubectl("wait", "--for=condition=Ready", "node", "--all", "--timeout=180s")
	if after := c.running("app=web", 4); fmt.Sprint(after) != fmt.Sprint(before) {
		t.Errorf("the pods are %v, before %v", after, before)
	}
	c.apply(deployment("web", 8))
	all := c.running("app=web", 8)
	c.reach(all)
	c.inUse(all)
}

// TestPowerCut: with a grace period of 0 and the taint right after a power cut, the pods of a StatefulSet run on another node with
// their addresses and MAC addresses. These are reserved until the StatefulSet no longer has the ordinal.
func TestPowerCut(t *testing.T) {
	c := newCluster(t)
	c.install()
	c.createNetwork()
	c.kubectl("patch", "ippool", "lan", "--type=merge", `--patch={"spec": {"sticky": true}}`)
	// TestNodeOff cuts the power of the node whose controller leads.
	stays, off := c.nodes[0], c.nodes[1]
	if strings.HasPrefix(c.kubectl("get", "lease", "leader", "--namespace=underlay", "-o", "jsonpath={.spec.holderIdentity}"), off.name+",") {
		stays, off = off, stays
	}
	c.apply(deployment("web", 2))
	c.running("app=web", 2)
	c.kubectl("cordon", stays.name)
	c.apply(strings.Replace(statefulSet, "replicas: 2", "replicas: 3\n  podManagementPolicy: Parallel", 1))
	c.running("app=db", 3)
	identities := func(n *node) (all string) {
		for i := range 3 {
			all += c.shell(n, "nsenter --net --target "+c.sandbox(n, fmt.Sprint("db-", i))+` ip address show dev net1 | awk '$1 == "link/ether" || $1 == "inet" {print $2}'`)
		}
		return all
	}
	before := identities(off)
	c.kubectl("uncordon", stays.name)

	c.cutPower(off)
	c.kubectl("taint", "node", off.name, "node.kubernetes.io/out-of-service=nodeshutdown:NoExecute")
	began := time.Now()
	c.says(strings.Repeat(stays.name+"=Running,", 3), "get", "pods", "-l", "app=db", "-o", "jsonpath={range .items[*]}{.spec.nodeName}={.status.phase},{end}")
	took := time.Since(began).Round(time.Second)
	t.Logf("3 pods run elsewhere %v after the taint", took)
	if took > *failover {
		t.Errorf("that is more than %v", *failover)
	}
	if after := identities(stays); after != before || len(strings.Fields(after)) != 6 {
		t.Errorf("the pods have\n%s\nbefore:\n%s", after, before)
	}

	reserved := func(want ...string) {
		t.Helper()
		c.eventually(fmt.Sprint("the reservations are ", want), func() error {
			out, err := c.try("get", "ipblocks", "-o", "jsonpath={.items[?(@.spec.reservation)].spec.owner}")
			if have := slices.Compact(slices.Sorted(strings.FieldsSeq(out))); err == nil && !slices.Equal(have, want) {
				err = errors.New(out)
			}
			return err
		})
	}
	reserved("default/db-0", "default/db-1", "default/db-2")
	c.kubectl("scale", "statefulset", "db", "--replicas=1")
	reserved("default/db-0")
	c.kubectl("delete", "statefulset", "db")
	reserved()
}

// failover is generous by default, for busy machines. An idle one takes less than 30 seconds.
var failover = flag.Duration("failover", 2*time.Minute, "the longest time that TestPowerCut allows from the taint until the pods run")

// inUse returns when exactly the addresses of these pods are in use according to the blocks, each on the node of its pod.
func (c *cluster) inUse(pods []pod) {
	c.t.Helper()
	var want []string
	for _, p := range pods {
		want = append(want, p.addresses[0]+"/32="+p.node)
	}
	slices.Sort(want)
	c.eventually("the blocks are those of the pods", func() error {
		out, err := c.try("get", "ipblocks", "-o", `jsonpath={range .items[?(@.spec.inUse==true)]}{.spec.cidr}={.spec.node} {end}`)
		have := strings.Fields(out)
		slices.Sort(have)
		if err == nil && !slices.Equal(have, want) {
			err = fmt.Errorf("%v, want %v", have, want)
		}
		return err
	})
}

// TestResourcesDeleted: if the custom resources are deleted, pods keep their addresses. After the manifests are applied again, the nodes
// create the blocks that their pods have, and no address is given twice.
func TestResourcesDeleted(t *testing.T) {
	c := newCluster(t)
	c.install()
	c.createNetwork()
	c.apply(deployment("web", 6))
	before := c.running("app=web", 6)
	resources := []string{"crd/ippools.underlay-cni.github.io", "crd/networks.underlay-cni.github.io", "crd/ipblocks.underlay-cni.github.io",
		"crd/nodeendpoints.underlay-cni.github.io", "crd/nodestates.underlay-cni.github.io"}
	c.kubectl(append([]string{"delete", "--wait=false"}, resources...)...)
	c.eventually("the custom resources are gone", func() error {
		for _, kind := range []string{"ippools.underlay-cni.github.io", "ipblocks.underlay-cni.github.io"} { // as in conf/docs/operations/maintenance.md
			out, err := c.try("get", kind, "-o", "name")
			if names := strings.Fields(out); err == nil && len(names) > 0 {
				_, _ = c.try(append([]string{"patch", "--type=merge", `--patch={"metadata": {"finalizers": null}}`}, names...)...) // some may be gone
			}
		}
		if out, err := c.try(append([]string{"get", "--ignore-not-found", "-o", "name"}, resources...)...); err != nil || out != "" {
			return fmt.Errorf("%s is left, %v", out, err)
		}
		return nil
	})
	c.reach(before)

	c.install()
	c.createNetwork()
	c.apply(deployment("new", 10))
	all := append(c.running("app=new", 10), before...)
	c.reach(all)
	c.inUse(all)
	if after := c.running("app=web", 6); fmt.Sprint(after) != fmt.Sprint(before) {
		t.Errorf("the pods are %v, before %v", after, before)
	}
}
