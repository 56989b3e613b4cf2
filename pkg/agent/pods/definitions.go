package pods

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"

	apierrors "k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/runtime/schema"

	"github.com/underlay-cni/underlay/ipam/datastore"
)

var namespaceResource = schema.GroupVersionResource{Version: "v1", Resource: "namespaces"}

const (
	// networkLabel is on the NetworkAttachmentDefinitions that belong to a network of the datastore.
	networkLabel = "underlay-cni.github.io/network"
	// allNamespaces is the entry for every namespace in datastore.NetworkSpec.Namespaces.
	allNamespaces = "*"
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
	have, err := t.dynamic.Resource(networkResource).List(ctx, metav1.ListOptions{LabelSelector: networkLabel})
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
		if networkOf(old) == "" {
			continue
		}
		key := old.GetNamespace() + "/" + old.GetName()
		config, wanted := want[key]
		delete(want, key)
		client := t.dynamic.Resource(networkResource).Namespace(old.GetNamespace())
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

// networkOf returns the name of the network that a NetworkAttachmentDefinition was made for; "" if a user wrote it, such as a copy under another
// name.
func networkOf(definition metav1.Object) string {
	if name := definition.GetName(); definition.GetLabels()[networkLabel] == name {
		return name
	}
	return ""
}

func (t *Task) createDefinition(ctx context.Context, key, config string) error {
	namespace, name, _ := strings.Cut(key, "/")
	_, err := t.dynamic.Resource(networkResource).Namespace(namespace).Create(ctx, &unstructured.Unstructured{Object: map[string]any{
		"apiVersion": networkResource.GroupVersion().String(), "kind": "NetworkAttachmentDefinition",
		"metadata": map[string]any{"name": name, "namespace": namespace, "labels": map[string]any{networkLabel: name}},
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
	var existing []string
	if slices.ContainsFunc(networks, func(n datastore.Network) bool { return len(n.Namespaces) > 0 }) {
		all, err := t.metadata.Resource(namespaceResource).List(ctx, metav1.ListOptions{})
		if err != nil {
			return nil, fmt.Errorf("namespaces: %w", err)
		}
		for _, n := range all.Items {
			if n.DeletionTimestamp == nil {
				existing = append(existing, n.Name)
			}
		}
	}
	for _, n := range networks {
		for _, namespace := range existing {
			if n.Deleting || !slices.Contains(n.Namespaces, namespace) && !slices.Contains(n.Namespaces, allNamespaces) {
				continue
			}
			config, err := netConf(n)
			if err != nil {
				return nil, err
			}
			out[namespace+"/"+n.Name] = config
		}
	}
	return out, nil
}

// netConf returns the network configuration list of a network, for the plugins as the agent's pod installs them.
func netConf(n datastore.Network) (string, error) {
	link := linkConf(n)
	if n.Pool != "" {
		link["ipam"] = object{"type": "underlay", "pool": n.Pool, "poolAnnotation": true}
	}
	plugins := []object{link}
	if n.Type == datastore.Segment {
		segment := object{"type": "underlay-vxlan", "mode": "segment", "vni": n.VNI, "port": n.Port}
		if n.Interface != "" {
			segment["master"] = n.Interface
		}
		plugins = []object{segment, link}
	}
	text, err := marshalConf(n.Name, plugins)
	return string(text), err
}

// object is a JSON object.
type object map[string]any

// marshalConf disables GC, by which CRI-O detaches the containers of other runtimes.
func marshalConf(name string, plugins []object) ([]byte, error) {
	return json.MarshalIndent(object{"cniVersion": "1.0.0", "name": name, "disableGC": true, "plugins": plugins}, "", "  ")
}

// linkConf returns the configuration of the plugin that creates the pods' links, without ipam.
func linkConf(n datastore.Network) object {
	link := object{"type": "underlay-macvlan", "capabilities": object{"ips": true, "mac": true, "bandwidth": true}}
	setGuard(link, n)
	if n.Type == datastore.Segment {
		return link
	}
	if n.Type == datastore.IPVLAN {
		link["type"] = "underlay-ipvlan"
	}
	link["master"] = n.Interface
	if n.VLAN != 0 {
		link["vlan"] = n.VLAN
	}
	if n.Mode != "" {
		link["mode"] = n.Mode
	}
	if len(n.Services) > 0 {
		link["services"] = n.Services
	}
	if n.AcceptRA {
		link["acceptRA"] = true
	}
	return link
}

func setGuard(link object, n datastore.Network) {
	if n.Guard {
		link["guard"] = true
	}
	if len(n.AllowedAddresses) > 0 {
		link["allowedAddresses"] = n.AllowedAddresses
	}
	if len(n.AllowedMACs) > 0 {
		link["allowedMACs"] = n.AllowedMACs
	}
	if len(n.AllowedEtherTypes) > 0 {
		link["allowedEtherTypes"] = n.AllowedEtherTypes
	}
}
