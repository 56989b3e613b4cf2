package config

import (
	"os"
	"path/filepath"
	"strings"
	"testing"
)

func TestHostID(t *testing.T) {
	t.Parallel()
	const (
		uuid    = "sys/class/dmi/id/product_uuid"
		serial  = "sys/firmware/devicetree/base/serial-number"
		machine = "etc/machine-id"
	)
	for name, tt := range map[string]struct {
		files map[string]string
		want  string
	}{
		"server":                {map[string]string{uuid: "4C4C4544-0042-3510-8052-B4C04F4A4D32\n", machine: "new at each boot\n"}, "4c4c4544-0042-3510-8052-b4c04f4a4d32"},
		"board without DMI":     {map[string]string{serial: "10000000ABCDEF12\x00", machine: "new at each boot\n"}, "10000000abcdef12"},
		"firmware without UUID": {map[string]string{uuid: "00000000-0000-0000-0000-000000000000\n", machine: "a1\n"}, "a1"},
		"default UUID":          {map[string]string{uuid: "03000200-0400-0500-0006-000700080009\n", machine: "a1\n"}, "a1"},
		"unset serial number":   {map[string]string{serial: "0000000000000000\x00", machine: "a1\n"}, "a1"},
		"container":             {map[string]string{uuid: "4c4c4544-0042-3510-8052-b4c04f4a4d32\n", serial: "10000000abcdef12\x00", machine: "a1\n"}, "a1"},
		"nothing":               {nil, ""},
	} {
		root := t.TempDir()
		for file, text := range tt.files {
			path := filepath.Join(root, file)
			if err := os.MkdirAll(filepath.Dir(path), 0o755); err != nil {
				t.Fatal(err)
			}
			if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
				t.Fatal(err)
			}
		}
		got, err := hostID(root, strings.HasPrefix(name, "container"))
		if string(got) != tt.want || (err != nil) != (tt.want == "") {
			t.Errorf("%s: %q, %v, want %q", name, got, err, tt.want)
		}
	}
}
