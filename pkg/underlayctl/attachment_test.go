package underlayctl

import "testing"

// TestMatchesID: the beginning of an ID is enough, also without the namespace that ctr and nerdctl put before it.
func TestMatchesID(t *testing.T) {
	t.Parallel()
	for _, tt := range []struct {
		id, text string
		want     int
	}{
		{"default-4f1c2a77", "default-4f1c2a77", 3},
		{"default-4f1c2a77", "4f1c2a77", 2},
		{"default-4f1c2a77", "4f1c2a", 1},
		{"4f1c2a77", "4f1c2a", 1},
		{"default-4f1c2a77", "1c2a", 0},
		{"default-web", "web", 2},
		{"default-web2", "web", 1},
	} {
		if got := matchesID(tt.id, tt.text); got != tt.want {
			t.Errorf("%s for %s: %d, want %d", tt.text, tt.id, got, tt.want)
		}
	}
}
