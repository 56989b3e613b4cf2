package lab

import (
	"context"
	"fmt"
	"strings"
)

// Pool returns the manifest of an IPPool. spec is YAML in flow style, without the outer braces.
func Pool(name, spec string) string { return Manifest("IPPool", name, spec) }

// Network is Pool for a Network.
func Network(name, spec string) string { return Manifest("Network", name, spec) }

// ServiceAddresses returns the manifest of the ServiceAddressSet, which the controller writes on Kubernetes.
func ServiceAddresses(prefixes ...string) string {
	return Manifest("ServiceAddressSet", "cluster", `prefixes: ["`+strings.Join(prefixes, `", "`)+`"]`)
}

// Manifest is Pool for an object of any kind.
func Manifest(kind, name, spec string) string {
	return fmt.Sprintf("apiVersion: underlay-cni.github.io/v1alpha1\nkind: %s\nmetadata: {name: %q}\nspec: {%s}\n",
		kind, name, strings.Join(strings.Fields(spec), " "))
}

// Apply runs `underlayctl apply` on the host, once for all manifests, and returns its output. underlayctl is the program
// with its options.
func (h *Host) Apply(ctx context.Context, underlayctl []string, manifests ...string) (string, error) {
	script := []string{"sh", "-c", `printf %s "$0" | "$@" apply -f -`, strings.Join(manifests, "\n---\n")}
	return h.Exec(ctx, append(script, underlayctl...)...)
}
