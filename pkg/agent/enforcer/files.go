package enforcer

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"maps"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	corev1 "k8s.io/api/core/v1"
	networkingv1 "k8s.io/api/networking/v1"
	"k8s.io/apimachinery/pkg/types"
	cnp "sigs.k8s.io/network-policy-api/apis/v1beta1"

	"github.com/underlay-cni/underlay/ipam"
	"github.com/underlay-cni/underlay/ipam/ledger"
	"github.com/underlay-cni/underlay/pkg/agent/api"
	"github.com/underlay-cni/underlay/pkg/agent/containerd"
	"github.com/underlay-cni/underlay/pkg/agent/policy"
	"github.com/underlay-cni/underlay/pkg/agent/state"
)

const (
	// criNamespace is the namespace of containerd that has the pods of Kubernetes.
	criNamespace = "k8s.io"
	// containerdTimeout is how long containerd may take to answer.
	containerdTimeout = 5 * time.Second
)

// clients are the programs that attach containers after they were created in containerd, so containerd knows the labels.
var clients = []string{"ctr", "nerdctl"}

// needsLabels reports whether policies cannot select the container of an attachment after an error of containerd. A ledger that
// was rebuilt does not know the runtimes of its attachments.
func needsLabels(a ipam.AttachmentRecord, err error) bool {
	switch {
	case ledger.IsUnknown(a.Attachment):
		return false
	case !errors.Is(err, fs.ErrNotExist):
		return true
	}
	return slices.Contains(clients, a.Runtime) || a.Runtime == "" && errors.Is(err, containerd.ErrStopped)
}

// FilesConfig is the configuration of Files. All fields are required.
type FilesConfig struct {
	// Dir has the files. It may be missing.
	Dir string
	// StateFile gets the last valid version of each file, which applies while the file is invalid, also after a restart.
	StateFile string
	// Containerd returns the containers of containerd.
	Containerd func(context.Context) (containerd.Inventory, error)
}

// Files is the Source of a host without Kubernetes. It reads policies from files, which have manifests of the kinds NetworkPolicy,
// MultiNetworkPolicy and ClusterNetworkPolicy as Kubernetes has them. Containers take the place of pods. Those of runtimes other than
// containerd have no labels, and are in namespace default.
type Files struct {
	FilesConfig
	latest atomic.Pointer[contents]

	// These are as they were when Pods was called.
	policies   []policy.Object
	namespaces map[string]map[string]string
	pods       map[string]map[types.NamespacedName]policy.Pod // by network
	// found has the problems that Pods has found.
	found state.Status
	// names has what people call each container.
	names map[types.NamespacedName]string
}

// WatchFiles reads the files, and follows their changes until ctx ends. changed is called after each.
func WatchFiles(ctx context.Context, c FilesConfig, changed func()) *Files {
	s := &Files{FilesConfig: c}
	f := newFolder(c)
	update := func() { s.latest.Store(new(f.read())) }
	known := f.fingerprint()
	update()
	go f.follow(ctx, known, func() {
		update()
		changed()
	})
	return s
}

// Synced is true, since WatchFiles has read all files.
func (s *Files) Synced() bool { return true }

// Any reports whether there are policies.
func (s *Files) Any() bool { return len(s.latest.Load().policies) > 0 }

// Pods returns the container of each attachment, as a pod. Without policies, it does not ask containerd.
func (s *Files) Pods(ctx context.Context, attachments []ipam.AttachmentRecord) ([]types.NamespacedName, error) {
	out := make([]types.NamespacedName, len(attachments))
	s.policies, s.namespaces, s.pods = s.latest.Load().policies, make(map[string]map[string]string), make(map[string]map[types.NamespacedName]policy.Pod)
	s.found, s.names = state.Status{}, make(map[types.NamespacedName]string)
	if len(s.policies) == 0 || len(attachments) == 0 {
		return out, nil
	}
	ctx, cancel := context.WithTimeout(ctx, containerdTimeout)
	defer cancel()
	all, err := s.Containerd(ctx)
	if err != nil && slices.ContainsFunc(attachments, func(a ipam.AttachmentRecord) bool { return needsLabels(a, err) }) {
		return nil, fmt.Errorf("the labels of containers, which network policies need: %w", err)
	}
	s.namespaces[corev1.NamespaceDefault] = map[string]string{corev1.LabelMetadataName: corev1.NamespaceDefault}
	for name, labels := range all.Namespaces {
		s.namespaces[name] = make(map[string]string)
		maps.Copy(s.namespaces[name], labels)
		s.namespaces[name][corev1.LabelMetadataName] = name // as in Kubernetes
	}
	containers, ambiguous := s.byFullID(all.Containers)
	sandboxes := make(map[string]bool)
	for _, c := range all.Containers {
		sandboxes[c.ID] = sandboxes[c.ID] || c.Namespace == criNamespace
	}
	for i, a := range attachments {
		id := a.Attachment.ContainerID
		c, ok := containers[id]
		switch {
		case ok:
		case slices.Contains(clients, a.Runtime), ambiguous[id]:
			out[i].Name = id // not selected, and not without policies either
			continue
		case ledger.IsUnknown(a.Attachment), a.Runtime == "containerd", a.Runtime == "" && sandboxes[id]:
			continue // no container of our plugins, or a pod of Kubernetes
		default:
			c = containerd.Container{Namespace: corev1.NamespaceDefault, ID: id}
		}
		out[i] = types.NamespacedName{Namespace: c.Namespace, Name: c.ID}
		s.names[out[i]] = c.Name()
		network := s.pods[a.Attachment.Network]
		if network == nil {
			network = make(map[types.NamespacedName]policy.Pod)
			s.pods[a.Attachment.Network] = network
		}
		pod := network[out[i]] // it may have several interfaces on a network
		pod.Name, pod.Labels, pod.Addresses = out[i], c.Labels, append(pod.Addresses, a.Addresses...)
		network[out[i]] = pod
	}
	s.reportUnused(attachments)
	return out, nil
}

// byFullID returns the containers by the ID that plugins know. Container b-c of namespace a has the same one as container c of namespace a-b:
// both are left out, so that neither gets the connections of the other.
func (s *Files) byFullID(all []containerd.Container) (out map[string]containerd.Container, ambiguous map[string]bool) {
	out, ambiguous = make(map[string]containerd.Container, len(all)), make(map[string]bool)
	for _, c := range all {
		id := c.FullID()
		other, ok := out[id]
		if ok && other.Namespace == c.Namespace { // its sandbox
			continue
		}
		if ok {
			ambiguous[id] = true
			s.found.Problem("AmbiguousContainer", fmt.Sprintf("containers %s/%s and %s/%s have the same ID for plugins, so that it is not clear which policies select them",
				other.Namespace, other.ID, c.Namespace, c.ID), "they are cut off from the network until one is renamed")
		}
		out[id] = c
	}
	for id := range ambiguous {
		delete(out, id)
	}
	return out, ambiguous
}

// Input returns the policies of a network, and the containers on it, as they were when Pods was called.
func (s *Files) Input(network string, _ bool) (policy.Input, error) {
	in := policy.Input{Network: network, Namespaces: s.namespaces, Pods: slices.Collect(maps.Values(s.pods[network])), PlainHost: true}
	for _, p := range s.policies {
		if names, ok := networksOf(p.GetAnnotations()); ok && !slices.Contains(names, network) {
			continue
		}
		switch p := p.(type) {
		case *networkingv1.NetworkPolicy:
			in.Policies = append(in.Policies, p)
		case *cnp.ClusterNetworkPolicy:
			in.ClusterPolicies = append(in.ClusterPolicies, p)
		}
	}
	return in, nil
}

// networksOf returns the networks that a policy names; ok is false if it applies to all. The networks of a host have no
// namespaces, so default/lan is lan.
func networksOf(annotations map[string]string) (names []string, ok bool) {
	names, ok = policy.For(annotations)
	for i, name := range names {
		if _, rest, hasNamespace := strings.Cut(name, "/"); hasNamespace {
			names[i] = rest
		}
	}
	return names, ok
}

// reportUnused notes the networks and namespaces that policies name and the host does not have. They may be misspelled, or
// exist on other hosts with the same files. Without containers, nothing is left open, and the names may yet appear.
func (s *Files) reportUnused(attachments []ipam.AttachmentRecord) {
	if len(s.pods) == 0 {
		return
	}
	networks := make(map[string]bool)
	for _, a := range attachments {
		networks[a.Attachment.Network] = true
	}
	for _, p := range s.policies {
		if namespace := p.GetNamespace(); namespace != "" && s.namespaces[namespace] == nil {
			s.found.Notice("PolicyNotApplied", fmt.Sprintf("policy %s selects no container, because containerd has no namespace %s", policy.NameOf(p), namespace),
				"unless that is created later, correct metadata.namespace")
		}
		names, _ := networksOf(p.GetAnnotations())
		for _, name := range names {
			if !networks[name] {
				s.found.Notice("PolicyNotApplied", fmt.Sprintf("policy %s names network %s, which no container of this host is on", policy.NameOf(p), name),
					"unless they start later, correct the annotation "+policy.ForAnnotation+"; see: underlayctl attachment list")
			}
		}
	}
}

// Unreported returns none: policies of files select containers of this host alone.
func (s *Files) Unreported() []ipam.AttachmentRecord { return nil }

// Warn does nothing: the author of a file reads the problems of the host.
func (s *Files) Warn(*policy.PolicyError) {}

// WarnUnused does nothing either.
func (s *Files) WarnUnused(policy.Object, string, string) {}

// Problems returns what is wrong with the files, and what policies name in vain.
func (s *Files) Problems() []api.Problem {
	latest := s.latest.Load()
	if len(latest.policies) == 0 { // Pods may not be called any more
		return latest.Problems
	}
	return slices.Concat(latest.Problems, s.found.Problems)
}

// Describe returns the name of a container.
func (s *Files) Describe(container types.NamespacedName) string {
	return "container " + s.names[container]
}
