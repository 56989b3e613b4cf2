package underlayctl

import (
	"bufio"
	"bytes"
	"cmp"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	kyaml "k8s.io/apimachinery/pkg/util/yaml"
	kjson "sigs.k8s.io/json"
	"sigs.k8s.io/yaml"

	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/apis/admission"
	"github.com/underlay-cni/underlay/pkg/apis/v1alpha1"
)

func (a *app) applyCommand() *cobra.Command {
	var files []string
	var dryRun bool
	c := &cobra.Command{
		Use:   "apply -f FILE",
		Short: "Create or change the objects of the cluster that a file has",
		Long: `Create or change the objects of the cluster that a file has, in YAML or JSON as for
kubectl. conf/docs/reference/api.md lists their fields. If one of them is refused,
nothing is changed.`,
		Example: "  underlayctl apply -f lan.yaml",
		Args:    cobra.ExactArgs(0),
		RunE: func(cmd *cobra.Command, _ []string) error {
			if len(files) == 0 {
				return usageErrorf("-f is missing")
			}
			objects, err := readObjects(cmd, files)
			if err != nil {
				return err
			}
			return a.apply(cmd, dryRun, objects...)
		},
	}
	c.Flags().StringArrayVarP(&files, "filename", "f", nil, "`file` with objects, or - for stdin; may be repeated")
	c.Flags().BoolVar(&dryRun, "dry-run", false, "check the objects, and change nothing")
	return c
}

// appliedView says what has happened to an object.
type appliedView struct {
	Kind   datastore.Kind `json:"kind"`
	Name   string         `json:"name"`
	Result string         `json:"result"`
}

// printApplied prints a line such as "ippool/lan created" for each object, as kubectl does.
func (a *app) printApplied(cmd *cobra.Command, views []appliedView) error {
	return a.print(cmd, views, func(t *table) {
		for _, v := range views {
			t.Line("%s/%s %s", strings.ToLower(string(v.Kind)), v.Name, v.Result)
		}
	})
}

// apply writes objects, and prints the results.
func (a *app) apply(cmd *cobra.Command, dryRun bool, objects ...datastore.Object) error {
	return a.withDatastore(func(c datastore.Client) error {
		changes, err := c.Plan(cmd.Context(), admission.Admit, objects...)
		if err != nil {
			return err
		}
		views := []appliedView{}
		for _, change := range changes {
			v := appliedView{change.Object.Kind, change.Object.Name, string(change.Action)}
			if dryRun {
				v.Result += " (dry run)"
			} else if err = c.Apply(cmd.Context(), change); err != nil {
				break
			}
			views = append(views, v)
			if change.Object.Kind == datastore.PoolKind {
				warnOfGateways(cmd.ErrOrStderr(), change.Object.AsPool())
			}
		}
		return errors.Join(a.printApplied(cmd, views), err)
	})
}

// warnOfGateways names the first range of each family of a Flat pool whose containers get a default route without a next
// hop. That is no fault, since it works with proxy ARP, and with ipvlan in mode l3.
func warnOfGateways(w io.Writer, p datastore.Pool) {
	check := func(family string, addresses *v1alpha1.Addresses, all v1alpha1.CIDR) {
		if addresses == nil || !slices.ContainsFunc(p.Spec.Routes, func(r v1alpha1.Route) bool { return r.Dst == all && r.GW == "" }) {
			return
		}
		if i := slices.IndexFunc(addresses.Ranges, func(r v1alpha1.Range) bool { return r.Gateway == "" }); i >= 0 {
			fmt.Fprintf(w, "# IPPool %q: spec.%s.ranges[%d].gateway is missing, so the default route of its containers has no next hop\n",
				p.Name, family, i)
		}
	}
	if p.Spec.Mode == v1alpha1.PoolFlat {
		check("ipv4", p.Spec.IPv4, "0.0.0.0/0")
		check("ipv6", p.Spec.IPv6, "::/0")
	}
}

// create creates objects, or none if one is refused or exists.
func create(cmd *cobra.Command, c datastore.Client, objects ...datastore.Object) error {
	for _, o := range objects { // first: Plan would say why the one that exists cannot be changed
		if _, err := c.Backend.Get(cmd.Context(), o.Kind, o.Name); !errors.Is(err, datastore.ErrNotFound) {
			return fmt.Errorf("%s %q: %w", o.Kind, o.Name, cmp.Or(err, datastore.ErrExists))
		}
	}
	changes, err := c.Plan(cmd.Context(), admission.Admit, objects...)
	for _, change := range changes {
		change.Action = datastore.Created // fails if another process has created it meanwhile
		if err := c.Apply(cmd.Context(), change); err != nil {
			return err
		}
	}
	return err
}

// newObject returns an object with a specification of package v1alpha1.
func newObject(kind datastore.Kind, name string, spec any) datastore.Object {
	text, err := json.Marshal(spec)
	if err != nil {
		panic(err) // the types are those of JSON objects
	}
	return datastore.Object{Kind: kind, Meta: datastore.Meta{Name: name}, Spec: text}
}

// objectList is several objects in one document, as kubectl prints them.
type objectList struct {
	metav1.TypeMeta `json:",inline"`
	Metadata        metav1.ListMeta      `json:"metadata,omitzero"`
	Items           []datastore.Document `json:"items"`
}

// readObjects reads the objects of files.
func readObjects(cmd *cobra.Command, files []string) (all []datastore.Object, err error) {
	for _, file := range files {
		text, err := readDocument(cmd, file)
		if err != nil {
			return nil, err
		}
		documents := kyaml.NewYAMLReader(bufio.NewReader(bytes.NewReader(text)))
		for n := 1; ; n++ {
			document, err := documents.Read()
			if errors.Is(err, io.EOF) {
				break
			}
			objects, decodeErr := decodeObjects(document)
			if err = cmp.Or(err, decodeErr); err != nil {
				return nil, fmt.Errorf("%s, document %d: %w", file, n, err)
			}
			all = append(all, objects...)
		}
	}
	if len(all) == 0 {
		return nil, fmt.Errorf("there is no object in %s", strings.Join(files, ", "))
	}
	return all, nil
}

// decodeObjects decodes a YAML document, which is an object, a list, or empty.
func decodeObjects(document []byte) (objects []datastore.Object, err error) {
	text, err := yaml.YAMLToJSONStrict(document)
	if err != nil || string(text) == "null" {
		return nil, err
	}
	var list objectList
	var into any = &list
	if _ = json.Unmarshal(text, &list.TypeMeta); list.Kind != "List" { // an error is reported below
		list.Items = make([]datastore.Document, 1)
		into = &list.Items[0]
	}
	unknown, err := kjson.UnmarshalStrict(text, into)
	if err != nil {
		return nil, err
	}
	for _, d := range list.Items {
		switch {
		case d.APIVersion != v1alpha1.GroupVersion.String():
			return nil, fmt.Errorf("apiVersion: %q is not %s", d.APIVersion, v1alpha1.GroupVersion)
		case !slices.Contains(datastore.Kinds(), datastore.Kind(d.Kind)):
			return nil, fmt.Errorf("kind: %q is none of %q", d.Kind, datastore.Kinds())
		case d.Name == "":
			return nil, errors.New("metadata.name: is missing")
		}
		objects = append(objects, d.Object())
	}
	return objects, errors.Join(unknown...)
}
