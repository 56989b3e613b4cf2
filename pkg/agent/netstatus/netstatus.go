// Package netstatus is the agent's task that writes the annotation k8s.v1.cni.cncf.io/network-status of this node's pods,
// as the specification of the Network Plumbing Working Group has it. It also records an event on each pod that runs
// without the networks that it asks for.
package netstatus

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	current "github.com/containernetworking/cni/pkg/types/100"
	"github.com/containernetworking/cni/pkg/types/create"
	nad "github.com/k8snetworkplumbingwg/network-attachment-definition-client/pkg/apis/k8s.cni.cncf.io/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/types"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/pkg/agent/kube"
	"github.com/underlay-cni/underlay/pkg/agent/state"
)

// Task writes the annotations; see the package comment.
type Task struct {
	*kube.Client
	// checked are the resource versions of the pods that lacked networks when warnMissing was last called.
	checked map[types.UID]string
}

// Schedule implements state.Task.
func (t *Task) Schedule() state.Schedule {
	return state.Schedule{Name: "network status", Failure: "cannot write the network status of all pods",
		On: state.Pods | state.Attachments | state.PoliciesResult | state.CNIConfResult, MinInterval: 100 * time.Millisecond, Resync: 10 * time.Second}
}

// Start implements state.Starter.
func (t *Task) Start(ctx context.Context, wake func()) error {
	kube.NotifySynced(ctx, wake, t.Pods)
	return nil
}

// Sync implements state.Task: it writes the annotations that differ.
func (t *Task) Sync(ctx context.Context, now *state.Snapshot) (state.Status, error) {
	// The newest of each pod: a runtime that has lost its state sends no DEL for the old sandbox.
	recorded, unreported := make(map[string]ipam.PodRecord), make(map[string]ipam.AttachmentRecord)
	for _, r := range now.Ledger.Pods {
		if !r.Since.Before(recorded[r.Pod].Since) {
			recorded[r.Pod] = r
		}
	}
	if now.Policies != nil {
		for _, a := range now.Policies.Unreported {
			if !a.Since.Before(unreported[a.Owner].Since) {
				unreported[a.Owner] = a
			}
		}
	}
	leased := make(map[string][]ipam.AttachmentRecord)
	for _, a := range now.Ledger.Attachments {
		if a.Lease != nil && a.Lease.Address.IsValid() {
			leased[a.Owner] = append(leased[a.Owner], a)
		}
	}
	var errs []error
	for _, o := range t.Pods.GetStore().List() {
		pod := o.(metav1.Object)
		name := pod.GetNamespace() + "/" + pod.GetName()
		var want string
		var err error
		a, isUnreported := unreported[name]
		if r, ok := recorded[name]; ok && kube.IsOf(pod, r.UID, r.Since) {
			want, err = networkStatus(r)
		} else if isUnreported && pod.GetAnnotations()[nad.NetworkAttachmentAnnot] == "" && kube.IsOf(pod, a.PodUID, a.Since) {
			want, err = primaryStatus(a)
		}
		if err == nil && len(leased[name]) > 0 {
			want, err = followLeases(cmp.Or(want, pod.GetAnnotations()[nad.NetworkStatusAnnot]), pod, leased[name])
		}
		if want != "" && pod.GetAnnotations()[nad.NetworkStatusAnnot] != want {
			err = t.Annotate(ctx, pod.GetNamespace(), pod.GetName(), pod.GetUID(), nad.NetworkStatusAnnot, want)
		}
		if err != nil {
			errs = append(errs, fmt.Errorf("pod %s: %w", name, err))
		}
	}
	if conf := now.CNIConf; conf != nil && conf.Dir != "" && !conf.Multus {
		t.warnMissing(ctx, recorded, *conf)
	}
	return state.Status{}, errors.Join(errs...)
}

// networkStatus returns the annotation of a pod with secondary networks.
func networkStatus(p ipam.PodRecord) (string, error) {
	var all []nad.NetworkStatus
	for i, a := range p.Interfaces {
		s, err := statusOf(a)
		if err != nil {
			return "", err
		}
		s.Default = i == 0
		all = append(all, s)
	}
	return encodeStatus(all)
}

// primaryStatus returns the annotation of a pod that has only its primary network.
func primaryStatus(a ipam.AttachmentRecord) (string, error) {
	status := nad.NetworkStatus{Name: a.Attachment.Network, Interface: a.Attachment.IfName, Mac: a.MAC, Default: true}
	for _, ip := range a.Addresses {
		status.IPs = append(status.IPs, ip.String())
	}
	return encodeStatus([]nad.NetworkStatus{status})
}

// followLeases takes the address of a lost DHCP lease out of an annotation, and puts it back when the lease is restored: Services and
// policies must not name it while another machine may have it. Multus may have written the annotation; it stays as it is if it is right.
func followLeases(text string, pod metav1.Object, leased []ipam.AttachmentRecord) (string, error) {
	var all []nad.NetworkStatus
	if json.Unmarshal([]byte(text), &all) != nil {
		return text, nil // it is not written yet
	}
	changed := false
	for _, a := range leased {
		i := slices.IndexFunc(all, func(s nad.NetworkStatus) bool { return s.Interface == a.Attachment.IfName })
		isNewer := func(b ipam.AttachmentRecord) bool {
			return b.Attachment.IfName == a.Attachment.IfName && b.Since.After(a.Since)
		}
		if i < 0 || !kube.IsOf(pod, a.PodUID, a.Since) || slices.ContainsFunc(leased, isNewer) {
			continue
		}
		address := a.Lease.Address.Addr().String()
		if at := slices.Index(all[i].IPs, address); at >= 0 && !a.Lease.IsBound() {
			all[i].IPs, changed = slices.Delete(all[i].IPs, at, at+1), true
		} else if len(all[i].IPs) == 0 && a.Lease.IsBound() {
			all[i].IPs, changed = []string{address}, true
		}
	}
	if !changed {
		return text, nil
	}
	return encodeStatus(all)
}

// statusOf describes an attachment in the form of the annotation.
func statusOf(a ipam.PodInterface) (s nad.NetworkStatus, err error) {
	parsed, err := create.CreateFromBytes(a.Result)
	if err != nil {
		return s, err
	}
	r, err := current.NewResultFromResult(parsed)
	if err != nil {
		return s, err
	}
	s = nad.NetworkStatus{Name: a.Network, Interface: a.IfName, DNS: nad.DNS{Nameservers: r.DNS.Nameservers, Domain: r.DNS.Domain, Search: r.DNS.Search, Options: r.DNS.Options}}
	for _, i := range r.Interfaces {
		if i.Sandbox != "" && i.Name == a.IfName {
			s.Mac, s.Mtu = i.Mac, i.Mtu
		}
	}
	for _, ip := range r.IPs {
		s.IPs = append(s.IPs, ip.Address.IP.String())
		if ip.Gateway != nil {
			s.Gateway = append(s.Gateway, ip.Gateway.String())
		}
	}
	return s, nil
}

func encodeStatus(all []nad.NetworkStatus) (string, error) {
	var text bytes.Buffer
	encoder := json.NewEncoder(&text)
	encoder.SetIndent("", "    ")
	err := encoder.Encode(all)
	return strings.TrimSpace(text.String()), err
}

// warnMissing records an event on each pod that runs without the networks that it asks for: the runtime has not called the plugin
// underlay-networks for it, because its configuration was chained later, or not at all. recorded has the pods, namespace/name, that the
// plugin has served.
func (t *Task) warnMissing(ctx context.Context, recorded map[string]ipam.PodRecord, conf state.CNIConf) {
	reason := fmt.Sprintf("it started before the agent of its node, or the container runtime does not read %s, the folder cniConfDir; in the first case, delete the pod, so that its controller creates another one", conf.Dir)
	if conf.Reason != "" {
		reason += "; the agent has this error: " + conf.Reason
	}
	requests, cancel := context.WithTimeout(ctx, kube.RequestTimeout)
	defer cancel()
	checked := make(map[types.UID]string)
	for _, o := range t.Pods.GetStore().List() {
		m := o.(metav1.Object)
		_, served := recorded[m.GetNamespace()+"/"+m.GetName()]
		if served || m.GetAnnotations()[nad.NetworkAttachmentAnnot] == "" || m.GetAnnotations()[nad.NetworkStatusAnnot] != "" ||
			m.GetDeletionTimestamp() != nil {
			continue
		}
		checked[m.GetUID()] = m.GetResourceVersion()
		if t.checked[m.GetUID()] == m.GetResourceVersion() {
			continue
		}
		pod, err := t.Dynamic.Resource(kube.PodResource).Namespace(m.GetNamespace()).Get(requests, m.GetName(), metav1.GetOptions{})
		if err != nil {
			delete(checked, m.GetUID())
			continue
		}
		phase, _, _ := unstructured.NestedString(pod.Object, "status", "phase")
		host, _, _ := unstructured.NestedBool(pod.Object, "spec", "hostNetwork")
		if phase == "Running" && !host && pod.GetAnnotations()[nad.NetworkStatusAnnot] == "" {
			t.Warn(ctx, kube.ReferenceTo(pod), "NetworksMissing", "the pod lacks the networks of its annotation "+nad.NetworkAttachmentAnnot+": "+reason)
		}
	}
	t.checked = checked
}
