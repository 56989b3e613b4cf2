package datastore

import "github.com/underlay-cni/underlay/pkg/apis/v1alpha1"

// BGPConfiguration is a v1alpha1.BGPConfiguration.
type BGPConfiguration struct {
	Meta
	Spec v1alpha1.BGPConfigurationSpec
}

var bgpConfigurations = converter[BGPConfiguration]{BGPKind,
	func(c BGPConfiguration) Object { return Object{Kind: BGPKind, Meta: c.Meta, Spec: encode(c.Spec)} },
	func(o Object) (BGPConfiguration, error) {
		c := BGPConfiguration{Meta: o.Meta}
		if err := decodeUserObject(o, &c.Spec, new(struct{})); err != nil {
			return c, err
		}
		return c, checkSelector("spec.nodeSelector", c.Spec.NodeSelector)
	},
}

// SelectsNode reports whether the configuration is for a node with these labels.
func (c BGPConfiguration) SelectsNode(labels map[string]string) bool {
	return c.Spec.NodeSelector == nil || Selects(c.Spec.NodeSelector, labels)
}
