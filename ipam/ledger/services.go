package ledger

import (
	"context"
	"crypto/sha256"
	"encoding/json"
	"fmt"
	"net/netip"
)

// ServicesRevision identifies a list of prefixes. It is never "".
func ServicesRevision(prefixes []netip.Prefix) string {
	return fmt.Sprintf("%.8x", sha256.Sum256(encode(prefixes)))
}

func servicesKey(network string) []byte { return []byte(string(keyServices) + "/" + network) }

// SetServices replaces the prefixes that containers reach through this host, by the name of their network. A list can have
// thousands, so it is stored once, and attachments record its ServicesRevision.
func (l *Ledger) SetServices(ctx context.Context, lists map[string][]netip.Prefix) error {
	return l.update(ctx, func(t *tx) error {
		old, err := t.serviceRevisions()
		if err != nil {
			return err
		}
		for name := range old {
			if err := t.del(bucketMeta, servicesKey(name)); err != nil {
				return err
			}
		}
		revisions := make(map[string]string)
		for name, prefixes := range lists {
			revisions[name] = ServicesRevision(prefixes)
			if err := t.put(bucketMeta, servicesKey(name), encode(prefixes)); err != nil {
				return err
			}
		}
		return t.put(bucketMeta, keyServices, encode(revisions))
	})
}

// Services returns the list of a network; nil if it has none.
func (l *Ledger) Services(ctx context.Context, network string) (prefixes []netip.Prefix, err error) {
	err = l.view(ctx, func(t *tx) error {
		if text := t.Bucket(bucketMeta).Get(servicesKey(network)); text != nil && json.Unmarshal(text, &prefixes) != nil {
			return fmt.Errorf("%w: the Services of network %q cannot be decoded", ErrCorrupt, network)
		}
		return nil
	})
	return prefixes, err
}

// ServiceRevisions returns the ServicesRevision of each network that has a list, by name. It creates no ledger.
func (l *Ledger) ServiceRevisions(ctx context.Context) (revisions map[string]string, err error) {
	if !l.Exists() {
		return nil, nil
	}
	err = l.view(ctx, func(t *tx) error {
		revisions, err = t.serviceRevisions()
		return err
	})
	return revisions, err
}

func (t *tx) serviceRevisions() (revisions map[string]string, err error) {
	if text := t.Bucket(bucketMeta).Get(keyServices); text != nil && json.Unmarshal(text, &revisions) != nil {
		return nil, fmt.Errorf("%w: the revisions of Services cannot be decoded", ErrCorrupt)
	}
	return revisions, nil
}
