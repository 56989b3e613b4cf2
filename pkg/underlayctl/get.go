package underlayctl

import (
	"encoding/json"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	apiextensionsv1 "k8s.io/apiextensions-apiserver/pkg/apis/apiextensions/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/labels"
	"k8s.io/apimachinery/pkg/util/duration"
	"k8s.io/client-go/util/jsonpath"
	"sigs.k8s.io/yaml"

	"github.com/underlay-cni/underlay/ipam/datastore"
	"github.com/underlay-cni/underlay/pkg/apis/admission"
)

const kindsHelp = `KIND is ippool, network, bgpconfiguration, ipblock, nodeendpoint, nodestate,
serviceaddressset or controllerset, also in the plural. KIND/NAME is the same as KIND NAME.`

// resource is a kind of objects, and the names of some of them.
type resource struct {
	kind    datastore.Kind
	columns []apiextensionsv1.CustomResourceColumnDefinition
	names   []string
}

// parseResource reads the arguments KIND [NAME...] or KIND/NAME..., with the names of kinds that kubectl takes.
func parseResource(args []string) (resource, error) {
	kind, names := strings.ToLower(args[0]), args[1:]
	if before, _, found := strings.Cut(kind, "/"); found {
		kind, names = before, nil
		for _, arg := range args {
			other, name, _ := strings.Cut(arg, "/")
			if name == "" || !strings.EqualFold(other, kind) {
				return resource{}, usageErrorf("%q is not of the form %s/NAME", arg, kind)
			}
			names = append(names, name)
		}
	}
	var known []string
	for _, d := range admission.Definitions() {
		n := d.Spec.Names
		if slices.Contains(append(n.ShortNames, n.Singular, n.Plural, d.Name), kind) {
			return resource{datastore.Kind(n.Kind), d.Spec.Versions[0].AdditionalPrinterColumns, names}, nil
		}
		known = append(known, n.Plural)
	}
	return resource{}, withHint(usageErrorf("there is no kind %q", kind), "the kinds are: %s", strings.Join(known, ", "))
}

// read returns the objects with the names, or all if there are none.
func (r resource) read(cmd *cobra.Command, c datastore.Client) ([]datastore.Object, error) {
	if len(r.names) == 0 {
		l, err := c.Backend.List(cmd.Context(), r.kind, datastore.Selector{})
		return l.Objects, err
	}
	var all []datastore.Object
	for _, name := range r.names {
		o, err := c.Backend.Get(cmd.Context(), r.kind, name)
		if err != nil {
			return nil, hintNotFound(r.kind, fmt.Errorf("%s %q: %w", r.kind, name, err))
		}
		all = append(all, o)
	}
	return all, nil
}

// hintNotFound adds a hint to the error about an object that does not exist.
func hintNotFound(kind datastore.Kind, err error) error {
	switch {
	case !errors.Is(err, datastore.ErrNotFound):
		return err
	case kind == datastore.NetworkKind:
		return withHint(err, "networks that are defined only in CNI configurations are not in the datastore; see: underlayctl attachment list")
	}
	return withHint(err, "see: underlayctl get %s", kind.Resource())
}

// show runs a command that prints objects: as documents, or by print.
func (a *app) show(cmd *cobra.Command, args []string, selector string, print func(*table, resource, []datastore.Object)) error {
	r, err := parseResource(args)
	if err != nil {
		return err
	}
	selected, err := labels.Parse(selector)
	if err != nil {
		return usageErrorf("--selector: %v", err)
	}
	return a.withDatastore(func(c datastore.Client) error {
		all, err := r.read(cmd, c)
		if err != nil {
			return err
		}
		all = slices.DeleteFunc(all, func(o datastore.Object) bool { return !selected.Matches(labels.Set(o.Labels)) })
		list := objectList{TypeMeta: metav1.TypeMeta{APIVersion: "v1", Kind: "List"}, Items: []datastore.Document{}}
		for _, o := range all {
			if err := o.Check(); err != nil {
				printError(cmd.ErrOrStderr(), fmt.Errorf("%s %q is invalid: %w", o.Kind, o.Name, err))
			}
			if !json.Valid(o.Spec) { // show what was written to etcd
				o.Spec, _ = json.Marshal(string(o.Spec))
			}
			list.Items = append(list.Items, o.Document())
		}
		var document any = list
		if len(r.names) == 1 && len(all) == 1 {
			document = list.Items[0]
		}
		return a.print(cmd, document, func(t *table) { print(t, r, all) })
	})
}

func (a *app) getCommand() *cobra.Command {
	var selector string
	c := &cobra.Command{
		Use:     "get KIND [NAME...]",
		Short:   "List objects of the cluster",
		Long:    "List objects of the cluster. -o wide has more columns, and -o yaml the form that apply reads.\n\n" + kindsHelp,
		Example: "  underlayctl get ippools\n  underlayctl get network lan -o yaml",
		Args:    cobra.MinimumNArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			return a.show(cmd, args, selector, a.printColumns)
		},
	}
	c.Flags().StringVarP(&selector, "selector", "l", "", "only objects with these `labels`, such as underlay-cni.github.io/pool=lan")
	return c
}

// printColumns prints the columns of the resource definition that kubectl shows.
func (a *app) printColumns(t *table, r resource, all []datastore.Object) {
	columns := slices.DeleteFunc(r.columns, func(c apiextensionsv1.CustomResourceColumnDefinition) bool {
		return c.Priority > 0 && a.output != asWide
	})
	row := []any{"NAME"}
	for _, c := range columns {
		row = append(row, strings.ToUpper(c.Name))
	}
	t.Row(row...)
	for _, o := range all {
		var fields any
		if text, err := json.Marshal(o.Document()); err == nil { // the cells of an invalid object stay empty
			decoder := json.NewDecoder(strings.NewReader(string(text)))
			decoder.UseNumber()
			_ = decoder.Decode(&fields)
		}
		row = []any{o.Name}
		for _, c := range columns {
			var value strings.Builder
			if path := jsonpath.New(c.Name).AllowMissingKeys(true); c.Type == "date" {
				value.WriteString(duration.HumanDuration(time.Since(o.CreatedAt)))
			} else if path.Parse("{"+c.JSONPath+"}") == nil {
				_ = path.Execute(&value, fields)
			}
			row = append(row, value.String())
		}
		t.Row(row...)
	}
}

func (a *app) describeCommand() *cobra.Command {
	return &cobra.Command{
		Use:     "describe KIND [NAME...]",
		Short:   "Show objects of the cluster, with their status",
		Long:    "Show objects of the cluster. Their conditions say why they are not ready.\n\n" + kindsHelp,
		Example: "  underlayctl describe network lan",
		Args:    cobra.MinimumNArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			return a.show(cmd, args, "", func(t *table, _ resource, all []datastore.Object) {
				for i, o := range all {
					if i > 0 {
						t.Line("")
					}
					describe(t, o)
				}
			})
		},
	}
}

func describe(t *table, o datastore.Object) {
	t.Field("Name", o.Name)
	t.Field("Kind", o.Kind)
	t.Field("Labels", labels.Set(o.Labels).String())
	t.Field("Created", o.CreatedAt)
	if o.Deleting {
		t.Field("Deleting", "yes")
	}
	var status map[string]json.RawMessage
	var conditions []metav1.Condition
	_ = json.Unmarshal(o.Status, &status) // there may be none
	_ = json.Unmarshal(status["conditions"], &conditions)
	delete(status, "conditions")
	section := func(title string, fields any) {
		if text, err := yaml.Marshal(fields); err == nil {
			t.Line("%s:\n  %s", title, strings.ReplaceAll(strings.TrimSpace(string(text)), "\n", "\n  "))
		}
	}
	if section("Spec", o.Spec); len(status) > 0 {
		section("Status", status)
	}
	if len(conditions) > 0 {
		t.Line("Conditions:")
		t.Row("  TYPE", "STATUS", "REASON", "MESSAGE")
	}
	for _, c := range conditions {
		t.Row("  "+c.Type, c.Status, c.Reason, c.Message)
	}
}
