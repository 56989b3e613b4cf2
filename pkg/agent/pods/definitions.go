package pods

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"

	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"

	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/agent/kube"
	"github.com/underlay-cni/underlay/pkg/netconf"
)

// definitionResult says whether the NetworkAttachmentDefinitions of a network could be written.
type definitionResult struct {
	// usable: pods of one namespace at least can use the network.
	usable bool
	// err is about the first namespace that failed: failed is namespace/name.
	err    error
	failed string
}

// syncDefinitions creates, updates and deletes NetworkAttachmentDefinitions, so that each network has one in each namespace that
// may use it. Those of invalid networks stay. It goes on after an error about one of them, and returns the results by network.
func (t *Task) syncDefinitions(ctx context.Context, networks []datastore.Network, invalid map[string]condition) (results map[string]definitionResult, err error) {
	want, err := t.definitions(ctx, networks)
	if err != nil {
		return nil, err
	}
	have, err := t.Dynamic.Resource(kube.DefinitionResource).List(ctx, metav1.ListOptions{LabelSelector: kube.NetworkLabel})
	if apierrors.IsNotFound(err) && len(want) == 0 {
		return nil, nil // no definition of the resource, and no need for one
	}
	if err != nil {
		return nil, fmt.Errorf("NetworkAttachmentDefinitions: %w", err)
	}
	results = make(map[string]definitionResult)
	add := func(key string, err error) {
		_, network, _ := strings.Cut(key, "/")
		r := results[network]
		if err == nil {
			r.usable = true
		} else if r.err == nil || key < r.failed {
			r.failed, r.err = key, fmt.Errorf("NetworkAttachmentDefinition %s: %w", key, err)
		}
		results[network] = r
	}
	for i := range have.Items {
		old := &have.Items[i]
		if kube.NetworkOf(old) == "" {
			continue
		}
		key := old.GetNamespace() + "/" + old.GetName()
		config, wanted := want[key]
		delete(want, key)
		client := t.Dynamic.Resource(kube.DefinitionResource).Namespace(old.GetNamespace())
		now, _, _ := unstructured.NestedString(old.Object, "spec", "config")
		_, isInvalid := invalid[old.GetName()]
		switch {
		case !wanted && isInvalid:
			err = nil
		case !wanted:
			err = client.Delete(ctx, old.GetName(), metav1.DeleteOptions{})
		case now != config:
			if err = unstructured.SetNestedField(old.Object, config, "spec", "config"); err == nil {
				_, err = client.Update(ctx, old, metav1.UpdateOptions{})
			}
		default:
			err = nil
		}
		if apierrors.IsNotFound(err) {
			err = nil
		}
		if wanted || err != nil {
			add(key, err)
		}
	}
	for key, config := range want {
		add(key, t.createDefinition(ctx, key, config))
	}
	return results, nil
}

func (t *Task) createDefinition(ctx context.Context, key, config string) error {
	namespace, name, _ := strings.Cut(key, "/")
	_, err := t.Dynamic.Resource(kube.DefinitionResource).Namespace(namespace).Create(ctx, &unstructured.Unstructured{Object: map[string]any{
		"apiVersion": kube.DefinitionResource.GroupVersion().String(), "kind": "NetworkAttachmentDefinition",
		"metadata": map[string]any{"name": name, "namespace": namespace, "labels": map[string]any{kube.NetworkLabel: name}},
		"spec":     map[string]any{"config": config},
	}}, metav1.CreateOptions{})
	if apierrors.IsAlreadyExists(err) {
		return errors.New("exists already, and was not made for the network; delete it, or rename the network")
	}
	return err
}

// definitions returns the configurations, by namespace/name.
func (t *Task) definitions(ctx context.Context, networks []datastore.Network) (map[string]string, error) {
	out := make(map[string]string)
	var existing []metav1.PartialObjectMetadata
	if slices.ContainsFunc(networks, func(n datastore.Network) bool { return n.Spec.NamespaceSelector != nil }) {
		all, err := t.Metadata.Resource(kube.NamespaceResource).List(ctx, metav1.ListOptions{})
		if err != nil {
			return nil, fmt.Errorf("namespaces: %w", err)
		}
		for _, n := range all.Items {
			if n.DeletionTimestamp == nil {
				existing = append(existing, n)
			}
		}
	}
	for _, n := range networks {
		for _, namespace := range existing {
			if !n.Deleting && datastore.Selects(n.Spec.NamespaceSelector, namespace.Labels) {
				out[namespace.Name+"/"+n.Name] = string(netconf.Secondary(n))
			}
		}
	}
	return out, nil
}
