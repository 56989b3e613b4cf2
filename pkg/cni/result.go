package cni

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"strings"
	"syscall"

	"github.com/containernetworking/cni/pkg/types"
	types020 "github.com/containernetworking/cni/pkg/types/020"
	current "github.com/containernetworking/cni/pkg/types/100"
)

// printResult writes a result in the form of a version of the specification.
func printResult(w io.Writer, res *current.Result, cniVersion string) error {
	if cniVersion == "" {
		cniVersion = "0.1.0" // the default of the specification
	}
	old := strings.HasPrefix(cniVersion, "0.1.") || strings.HasPrefix(cniVersion, "0.2.")
	if old && severalOfAFamily(res.IPs) {
		// The conversion would silently drop all but the first.
		return Errorf(types.ErrInvalidNetworkConfig,
			"cniVersion: results of %s have one address of each family, and there are more; use 0.3.0 or later", cniVersion)
	}
	converted, err := res.GetAsVersion(cniVersion)
	if err != nil {
		if len(res.IPs) > 0 || !old {
			return fmt.Errorf("print result: %w", err)
		}
		// Before 0.3.0, a result has only addresses, and is empty if there are none.
		converted = &types020.Result{CNIVersion: cniVersion, DNS: res.DNS}
	}
	text, err := encode(converted)
	if err == nil {
		_, err = w.Write(text)
	}
	if err != nil {
		return fmt.Errorf("print result: %w", err)
	}
	return nil
}

// withVersion adds the version of the configuration to a result without one. Some
// runtimes and plugins omit it.
func withVersion(result []byte, cniVersion string) ([]byte, error) {
	var object map[string]json.RawMessage
	if err := json.Unmarshal(result, &object); err != nil {
		return nil, err
	}
	if own, ok := lookUp(object, "cniVersion"); ok && string(own) != `""` {
		return result, nil
	}
	if object == nil { // "null"
		object = make(map[string]json.RawMessage)
	}
	var err error
	if object["cniVersion"], err = json.Marshal(cniVersion); err != nil {
		return nil, err
	}
	return json.Marshal(object)
}

func severalOfAFamily(ips []*current.IPConfig) bool {
	seen := make(map[bool]bool)
	for _, ip := range ips {
		is4 := ip.Address.IP.To4() != nil
		if seen[is4] {
			return true
		}
		seen[is4] = true
	}
	return false
}

// encode returns a result as JSON. For versions from 1.0.0 on, the library encodes the struct, decodes that into a map
// and encodes the map, which adds 0.3 ms of CPU time to the 7 ms of an ADD. This function creates the map directly.
func encode(res types.Result) ([]byte, error) {
	r, ok := res.(*current.Result)
	if !ok {
		var b bytes.Buffer
		err := res.PrintTo(&b)
		return b.Bytes(), err
	}
	doc := object{"cniVersion": r.CNIVersion}
	for _, i := range r.Interfaces {
		o := object{"name": i.Name}
		o.set("mac", i.Mac)
		o.set("mtu", i.Mtu)
		o.set("sandbox", i.Sandbox)
		o.set("socketPath", i.SocketPath)
		o.set("pciID", i.PciID)
		doc.add("interfaces", o)
	}
	for _, ip := range r.IPs {
		o := object{"address": ip.Address.String()}
		if ip.Interface != nil {
			o["interface"] = *ip.Interface
		}
		o.setIP("gateway", ip.Gateway)
		doc.add("ips", o)
	}
	for _, route := range r.Routes {
		o := object{"dst": route.Dst.String()}
		o.setIP("gw", route.GW)
		o.set("mtu", route.MTU)
		o.set("advmss", route.AdvMSS)
		o.set("priority", route.Priority)
		if route.Table != nil {
			o["table"] = *route.Table
		}
		if route.Scope != nil {
			o["scope"] = *route.Scope
		}
		doc.add("routes", o)
	}
	if !r.DNS.IsEmpty() {
		doc["dns"] = r.DNS
	}
	return json.MarshalIndent(doc, "", "    ")
}

// object is a JSON object that is being built.
type object map[string]any

// set sets a key, unless the value is "" or 0.
func (o object) set(key string, value any) {
	if value != "" && value != 0 {
		o[key] = value
	}
}

func (o object) setIP(key string, ip net.IP) {
	if ip != nil {
		o[key] = ip.String()
	}
}

func (o object) add(key string, element object) {
	list, _ := o[key].([]any)
	o[key] = append(list, map[string]any(element))
}

// output writes to the standard output. If the reader has closed the pipe, Write
// returns an error, and the ADD is undone. With os.Stdout, the process would end.
type output struct{}

func (output) Write(p []byte) (n int, err error) {
	for n < len(p) {
		k, err := syscall.Write(syscall.Stdout, p[n:])
		if err != nil && !errors.Is(err, syscall.EINTR) {
			return n, os.NewSyscallError("write", err)
		}
		n += max(k, 0)
	}
	return n, nil
}
