package policy

import (
	"strings"
	"unicode"
)

// ICMPAnnotation has directions, "ingress", "egress" or both. Each rule of these directions also allows ICMP and ICMPv6
// with its peers, as if it had a port with ProtocolICMP. The API server refuses that protocol in a NetworkPolicy.
const ICMPAnnotation = "underlay-cni.github.io/allow-icmp"

// splitList returns the items of an annotation, which are separated by commas or spaces.
func splitList(value string) []string {
	return strings.FieldsFunc(value, func(r rune) bool { return r == ',' || unicode.IsSpace(r) })
}
