package vxlan_test

import (
	"encoding/binary"

	"github.com/underlay-cni/underlay/e2e/e2etest"
	"github.com/underlay-cni/underlay/e2e/lab"
)

// isVXLAN reports whether a frame is a UDP packet to port 8472.
func isVXLAN(f lab.Frame) bool {
	b := f.Payload()
	switch {
	case f.Type() == 0x0800 && len(b) > 23 && b[9] == 17:
		return binary.BigEndian.Uint16(b[22:]) == 8472
	case f.Type() == 0x86dd && len(b) > 43 && b[6] == 17:
		return binary.BigEndian.Uint16(b[42:]) == 8472
	}
	return false
}

// carriedFrames pings between two containers and returns the number of VXLAN frames that a
// host's uplink sends or receives meanwhile.
func carriedFrames(m *e2etest.Node, a, b e2etest.Station) (frames int) {
	m.T.Helper()
	capture, err := m.Lab.Switch.Capture(m.T.Context(), m.Name)
	if err != nil {
		m.T.Fatal(err)
	}
	e2etest.PingBoth(m.T, a, b)
	for _, f := range capture.Close() {
		if isVXLAN(f) {
			frames++
		}
	}
	return frames
}
