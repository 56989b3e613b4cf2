package underlayctl

import (
	"bytes"
	"fmt"
	"net/netip"
	"os"
	"path/filepath"
	"strings"
)

// maxHostLocalFile is the largest size of a file of host-local, which has two short lines.
const maxHostLocalFile = 4096

// readHostLocal reads the directory that host-local has for a network: a file for each address, which is its name, with the ID of the
// container in the first line and, except for old versions, the interface in the second. Lines end with CR LF.
func readHostLocal(dir string) ([]foreignAddress, error) {
	files, err := os.ReadDir(dir)
	if err != nil {
		return nil, err
	}
	var entries []foreignAddress
	for _, f := range files {
		path := filepath.Join(dir, f.Name())
		switch {
		case f.Name() == "lock", strings.HasPrefix(f.Name(), "last_reserved_ip."):
			continue
		case f.IsDir():
			return nil, fmt.Errorf("%s: is a directory; give the directory of one network, such as %q", path, path)
		}
		addr, err := netip.ParseAddr(f.Name())
		if err != nil || addr.Zone() != "" {
			return nil, fmt.Errorf("%s: the name is not an IP address, so host-local has not written the file", path)
		}
		info, err := f.Info()
		if err != nil {
			return nil, err
		}
		if !info.Mode().IsRegular() || info.Size() > maxHostLocalFile {
			return nil, fmt.Errorf("%s: is not a file of host-local", path)
		}
		b, err := os.ReadFile(path)
		if err != nil {
			return nil, err
		}
		e, err := parseHostLocal(path, b)
		if err != nil {
			return nil, err
		}
		e.Addr = addr.Unmap()
		entries = append(entries, e)
	}
	return entries, nil
}

func parseHostLocal(path string, b []byte) (foreignAddress, error) {
	lines := strings.Split(string(bytes.TrimSpace(b)), "\n")
	e := foreignAddress{Position: path + ":1", ContainerID: strings.TrimSuffix(lines[0], "\r")}
	if err := checkPrintable(e.ContainerID); err != nil {
		return e, fmt.Errorf("%s:1: container ID: %w", path, err)
	}
	if len(lines) > 1 {
		e.IfName = strings.TrimSuffix(lines[1], "\r")
		if err := checkPrintable(e.IfName); err != nil {
			return e, fmt.Errorf("%s:2: interface: %w", path, err)
		}
	}
	if len(lines) > 2 {
		return e, fmt.Errorf("%s:3: unexpected line", path)
	}
	return e, nil
}

// checkPrintable returns an error for a string that no runtime uses for a container or an interface.
func checkPrintable(s string) error {
	if s == "" {
		return fmt.Errorf("is missing")
	}
	for _, r := range s {
		if r <= ' ' || r > '~' {
			return fmt.Errorf("%.80q has a character that is not printable ASCII", s)
		}
	}
	return nil
}
