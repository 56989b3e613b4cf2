package kubernetes_test

// This file stands in for KubeVirt 1.9. It writes the objects and pods that virt-controller writes, in the same order, and does what
// virt-handler and virt-launcher do in a pod. It imports none of the code under test.

import (
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"net/netip"
	"os"
	"strings"
	"time"

	"k8s.io/apimachinery/pkg/util/rand"

	"github.com/underlay-cni/underlay/e2e/lab"
)

type object = map[string]any

// installKubeVirt creates the resources of KubeVirt.
func (c *cluster) installKubeVirt() {
	c.t.Helper()
	var all string
	for kind, short := range map[string]string{"VirtualMachine": "vm", "VirtualMachineInstance": "vmi", "VirtualMachineInstanceMigration": "vmim"} {
		all += fmt.Sprintf(`apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: %[2]ss.kubevirt.io}
spec:
  group: kubevirt.io
  scope: Namespaced
  names: {kind: %[1]s, plural: %[2]ss, shortNames: [%[3]s]}
  versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}}]
---
`, kind, strings.ToLower(kind), short)
	}
	c.apply(all)
	c.kubectl("wait", "--for=condition=Established", "crd", "--all", "--timeout=60s")
}

// create creates an object, and returns its UID.
func (c *cluster) create(o object) string {
	c.t.Helper()
	c.write("object.json", c.json(o))
	return c.kubectl("create", "-f", c.dir+"/object.json", "-o", "jsonpath={.metadata.uid}")
}

func (c *cluster) json(v any) string {
	text, err := json.Marshal(v)
	c.must(err)
	return string(text)
}

func (c *cluster) patch(name string, patch object) {
	c.t.Helper()
	c.kubectl("patch", name, "--type=merge", "--patch="+c.json(patch))
}

func ownedBy(kind, name, uid string) []object {
	return []object{{"apiVersion": "kubevirt.io/v1", "kind": kind, "name": name, "uid": uid, "controller": true}}
}

// instance is a VirtualMachineInstance with one interface.
type instance struct {
	c         *cluster
	name, uid string
	labels    map[string]string
	// selection is the element of the annotation k8s.v1.cni.cncf.io/networks.
	selection object
	guest
	// launcher is the pod in which the guest runs.
	*launcher
}

// launcher is a pod of an instance.
type launcher struct {
	pod  string
	node *node
	ns   *lab.Namespace
	qemu *qemu
}

// newInstance creates the instance of a VirtualMachine, without a pod. As ipam-extensions does, it creates an IPAMClaim if the
// NetworkAttachmentDefinition allows that.
func (c *cluster) newInstance(name string) *instance {
	c.t.Helper()
	var vm struct {
		Metadata struct{ UID string }
		Spec     struct {
			Template struct {
				Metadata struct{ Labels, Annotations map[string]string }
				Spec     json.RawMessage
			}
		}
	}
	var spec struct {
		Networks []struct {
			Name   string
			Multus struct{ NetworkName string }
		}
		Domain struct {
			Devices struct{ Interfaces []struct{ MACAddress string } }
		}
	}
	template := &vm.Spec.Template
	c.must(json.Unmarshal([]byte(c.kubectl("get", "vm", name, "-o", "json")), &vm))
	c.must(json.Unmarshal(template.Spec, &spec))
	owner, network := ownedBy("VirtualMachine", name, vm.Metadata.UID), spec.Networks[0]
	i := &instance{c: c, name: name, labels: template.Metadata.Labels, selection: object{
		"name": network.Multus.NetworkName, "namespace": "default", "interface": fmt.Sprintf("pod%x", sha256.Sum256([]byte(network.Name)))[:len("pod")+11],
	}}
	if mac := spec.Domain.Devices.Interfaces[0].MACAddress; mac != "" {
		i.selection["mac"] = mac
	}
	i.uid = c.create(object{"apiVersion": "kubevirt.io/v1", "kind": "VirtualMachineInstance", "spec": template.Spec, "status": object{"phase": "Scheduling"},
		"metadata": object{"name": name, "labels": i.labels, "annotations": template.Metadata.Annotations, "ownerReferences": owner}})

	var config struct {
		Name               string
		AllowPersistentIPs bool
	}
	c.must(json.Unmarshal([]byte(c.kubectl("get", "network-attachment-definition", network.Multus.NetworkName, "-o", "jsonpath={.spec.config}")), &config))
	if claim := name + "." + network.Name; config.AllowPersistentIPs {
		i.selection["ipam-claim-reference"] = claim
		c.apply(c.json(object{"apiVersion": "k8s.cni.cncf.io/v1alpha1", "kind": "IPAMClaim", "spec": object{"network": config.Name, "interface": ""},
			"metadata": object{"name": claim, "ownerReferences": owner, "labels": object{"kubevirt.io/vm": name}}}))
	}
	return i
}

// createPod creates a pod of the instance, with more labels and annotations, and returns its name.
func (i *instance) createPod(n *node, labels, annotations map[string]string) string {
	i.c.t.Helper()
	name := "virt-launcher-" + i.name + "-" + rand.String(5)
	allLabels := map[string]string{"kubevirt.io": "virt-launcher", "kubevirt.io/created-by": i.uid, "vm.kubevirt.io/name": i.name}
	allAnnotations := map[string]string{"kubevirt.io/domain": i.name, "k8s.v1.cni.cncf.io/networks": i.c.json([]object{i.selection})}
	maps.Copy(allLabels, i.labels)
	maps.Copy(allLabels, labels)
	maps.Copy(allAnnotations, annotations)
	i.c.create(object{"apiVersion": "v1", "kind": "Pod",
		"metadata": object{"name": name, "labels": allLabels, "annotations": allAnnotations, "ownerReferences": ownedBy("VirtualMachineInstance", i.name, i.uid)},
		"spec": object{"nodeName": n.name, "restartPolicy": "Never", "terminationGracePeriodSeconds": 1, "containers": []object{{
			"name": "compute", "image": "registry.test/busybox:1", "command": []string{"/bin/busybox", "sh", "-c", "trap 'exit 0' TERM; sleep infinity & wait"},
		}}}})
	return name
}

// namespaceOf waits until a pod runs, and returns its network namespace. The runtime removes the path after the DEL.
func (c *cluster) namespaceOf(n *node, pod string) *lab.Namespace {
	c.t.Helper()
	c.kubectl("wait", "--for=condition=Ready", "pod/"+pod, "--timeout=180s")
	pid, err := n.pid()
	c.must(err)
	name := strings.TrimSpace(c.shell(n, "ip netns identify "+c.sandbox(n, pod)))
	return &lab.Namespace{ID: pod, Path: "/proc/" + pid + "/root/run/netns/" + name}
}

// launch waits until a pod runs, and wires it for the guest, which gets the MAC and the addresses of the pod's interface.
func (i *instance) launch(n *node, pod string) (*launcher, guest) {
	i.c.t.Helper()
	l, link := &launcher{pod: pod, node: n, ns: i.c.namespaceOf(n, pod)}, i.selection["interface"].(string)
	out, err := l.ns.Exec(i.c.t.Context(), "ip", "address", "show", "dev", link)
	i.c.must(err)
	var g guest
	for line := range strings.Lines(out) {
		if words := strings.Fields(line); words[0] == "link/ether" {
			g.mac = words[1]
		} else if strings.Contains(line, "scope global") {
			g.addresses = append(g.addresses, netip.MustParsePrefix(words[1]))
		}
	}
	i.c.bind(l.ns, link, g)
	return l, g
}

// start starts the instance of a VirtualMachine on a node, up to the boot of the guest.
func (c *cluster) start(name string, n *node) *instance {
	c.t.Helper()
	i := c.newInstance(name)
	i.launcher, i.guest = i.launch(n, i.createPod(n, nil, nil))
	c.patch("vmi/"+name, object{"metadata": object{"labels": object{"kubevirt.io/nodeName": n.name}}, "status": object{"phase": "Running", "nodeName": n.name}})
	return i
}

func (i *instance) boot() {
	i.c.t.Helper()
	i.qemu = i.c.boot(i.ns, i.guest)
}

// end lets the container of a pod end, and returns after the DEL. The pod remains, in the phase Succeeded.
func (i *instance) end(l *launcher) {
	i.c.t.Helper()
	if l.qemu != nil {
		l.qemu.end()
	}
	_, _ = i.c.exec(l.pod, "/bin/busybox", "kill", "1") // the end of the container may kill this command
	i.c.eventually("the sandbox of "+l.pod+" is gone", func() error {
		if _, err := os.Stat(l.ns.Path); err == nil {
			return errors.New("it has its network namespace")
		}
		return nil
	})
}

// stop ends the instance, as for runStrategy Halted.
func (i *instance) stop() {
	i.c.t.Helper()
	i.end(i.launcher)
	i.c.patch("vmi/"+i.name, object{"status": object{"phase": "Succeeded"}})
	i.c.kubectl("delete", "vmi", i.name)
}

// migration is a VirtualMachineInstanceMigration.
type migration struct {
	*instance
	object, uid string
	target      *launcher
}

// newMigration creates a migration, as `virtctl migrate` does.
func (i *instance) newMigration() *migration {
	i.c.t.Helper()
	name := "kubevirt-migrate-vm-" + rand.String(5)
	return &migration{instance: i, object: name, uid: i.c.create(object{"apiVersion": "kubevirt.io/v1", "kind": "VirtualMachineInstanceMigration",
		"metadata": object{"name": name, "labels": object{"kubevirt.io/vmi-name": i.name}}, "spec": object{"vmiName": i.name}, "status": object{"phase": "Pending"}})}
}

// createTarget creates the target pod, and returns its name.
func (m *migration) createTarget(n *node) string {
	m.c.t.Helper()
	return m.createPod(n, map[string]string{"kubevirt.io/migrationJobUID": m.uid}, map[string]string{"kubevirt.io/migrationJobName": m.object})
}

func (m *migration) setPhase(phase string) {
	m.c.t.Helper()
	m.c.patch("vmim/"+m.object, object{"status": object{"phase": phase}})
}

func (m *migration) setState(state object) {
	m.c.t.Helper()
	m.c.patch("vmi/"+m.name, object{"status": object{"migrationState": state}})
}

// prepare begins a migration to a node, and returns when QEMU waits there. afterAdd runs when the target pod runs.
func (i *instance) prepare(n *node, afterAdd func()) *migration {
	i.c.t.Helper()
	m := i.newMigration()
	pod := m.createTarget(n)
	m.setPhase("Scheduling")
	i.c.kubectl("wait", "--for=condition=Ready", "pod/"+pod, "--timeout=180s")
	afterAdd()
	m.setState(object{"migrationUid": m.uid, "sourceNode": i.node.name, "targetNode": n.name, "targetPod": pod,
		"targetNodeDomainReadyTimestamp": nil, "completed": nil, "failed": nil})
	var g guest
	if m.target, g = i.launch(n, pod); fmt.Sprint(g) != fmt.Sprint(i.guest) {
		i.c.t.Fatalf("the target pod has %v, and the guest %v", g, i.guest)
	}
	if i.qemu != nil {
		m.target.qemu = i.c.await(m.target.ns, i.guest)
	}
	m.setPhase("Running")
	return m
}

// complete moves the guest, and returns after the DEL of the source.
func (m *migration) complete() {
	m.c.t.Helper()
	source := m.launcher
	source.qemu.migrate(m.target.qemu)
	now := time.Now().UTC().Format(time.RFC3339)
	m.setState(object{"targetNodeDomainReadyTimestamp": now})
	m.c.kubectl("annotate", "pod", m.target.pod, "kubevirt.io/migration-target-ready-timestamp="+now)
	m.c.patch("vmi/"+m.name, object{"metadata": object{"labels": object{"kubevirt.io/nodeName": m.target.node.name}},
		"status": object{"nodeName": m.target.node.name, "migrationState": object{"completed": true}}})
	m.setPhase("Succeeded")
	m.launcher = m.target
	m.end(source)
}

// abort cancels the migration after it has begun to copy, and returns after the DEL of the target.
func (m *migration) abort() {
	m.c.t.Helper()
	m.qemu.abort(m.target.qemu)
	m.setState(object{"completed": true, "failed": true})
	m.setPhase("Failed")
	m.end(m.target)
}
