package datastoretest

import (
	"errors"
	"testing"

	"sigs.k8s.io/yaml"

	"github.com/underlay-cni/underlay/ipam/datastore"
)

// Pool returns a pool whose UID is its name. spec is YAML; the braces of a mapping on one line can be left out.
func Pool(name, spec string) datastore.Pool {
	p := datastore.Pool{Meta: datastore.Meta{Name: name, UID: name}}
	decode(spec, &p.Spec)
	return p
}

// Network is Pool for a network.
func Network(name, spec string) datastore.Network {
	n := datastore.Network{Meta: datastore.Meta{Name: name, UID: name}}
	decode(spec, &n.Spec)
	return n
}

func decode(spec string, into any) {
	if err := yaml.UnmarshalStrict([]byte("{"+spec+"}"), into); err != nil {
		panic(err)
	}
}

// Put creates an object or replaces its specification, without any check. spec is as for Pool.
func Put(t testing.TB, c datastore.Client, kind datastore.Kind, name, spec string) {
	t.Helper()
	text, err := yaml.YAMLToJSON([]byte("{" + spec + "}"))
	if err != nil {
		t.Fatal(err)
	}
	for {
		o, err := c.Backend.Get(t.Context(), kind, name)
		write := c.Backend.Update
		if err != nil {
			o, write = datastore.Object{Kind: kind, Meta: datastore.Meta{Name: name}}, c.Backend.Create
		}
		o.Spec = text
		if _, err = write(t.Context(), o); err == nil {
			return
		}
		if !errors.Is(err, datastore.ErrConflict) { // else a controller has written the status
			t.Fatal(err)
		}
	}
}

// PutPool is Put for a valid pool, which it returns.
func PutPool(t testing.TB, c datastore.Client, name, spec string) datastore.Pool {
	t.Helper()
	Put(t, c, datastore.PoolKind, name, spec)
	p, err := c.Pool(t.Context(), name)
	if err != nil {
		t.Fatal(err)
	}
	return p
}

// PutNetwork is Put for a valid network, which it returns.
func PutNetwork(t testing.TB, c datastore.Client, name, spec string) datastore.Network {
	t.Helper()
	Put(t, c, datastore.NetworkKind, name, spec)
	n, err := c.Network(t.Context(), name)
	if err != nil {
		t.Fatal(err)
	}
	return n
}
