package policy

import (
	"strings"
	"unicode"
)

// ICMPAnnotation has directions, "ingress", "egress" or both. Each rule of these directions also allows ICMP and ICMPv6
// with its peers, as if it had a port with ProtocolICMP. The API server refuses that protocol in a NetworkPolicy.
const ICMPAnnotation = "underlay-cni.github.io/allow-icmp"

// ForAnnotation has the networks that a policy applies to, each as "name" or "namespace/name".
const ForAnnotation = "k8s.v1.cni.cncf.io/policy-for"

// For returns the networks in ForAnnotation as they are written, and whether the annotation exists.
func For(annotations map[string]string) (networks []string, ok bool) {
	value, ok := annotations[ForAnnotation]
	return splitList(value), ok
}

// splitList returns the items of an annotation, which are separated by commas or spaces.
func splitList(value string) []string {
	return strings.FieldsFunc(value, func(r rune) bool { return r == ',' || unicode.IsSpace(r) })
}
