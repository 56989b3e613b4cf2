package ipam

import (
	"errors"
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
)

func wantFieldError(t *testing.T, input any, err error, want string) {
	t.Helper()
	var field *FieldError
	if !errors.As(err, &field) || !strings.Contains(err.Error(), want) {
		t.Errorf("%q: got %v, want a FieldError with %q", input, err, want)
	}
}

func TestParseAllowedAddresses(t *testing.T) {
	t.Parallel()
	got, err := ParseAllowedAddresses("allowedAddresses", []string{"192.0.2.250", "10.8.0.0/16", "2001:db8::1", "::/0"})
	if want := "[192.0.2.250/32 10.8.0.0/16 2001:db8::1/128 ::/0]"; err != nil || fmt.Sprint(got) != want {
		t.Errorf("got %v, %v; want %s", got, err, want)
	}
	_, err = ParseAllowedAddresses("allowedAddresses", []string{"192.0.2.250/24"})
	wantFieldError(t, "a subnet", err, "write 192.0.2.250 for this address, or 192.0.2.0/24 for all")
	for _, text := range []string{"", "192.0.2", "192.0.2.1/33", "fe80::1%eth0"} {
		_, err := ParseAllowedAddresses("allowedAddresses", []string{text})
		wantFieldError(t, text, err, fmt.Sprintf("allowedAddresses[0]: %q is neither an address", text))
	}
}

func TestParseMACRanges(t *testing.T) {
	t.Parallel()
	for text, want := range map[string]MACRange{
		"52:54:00:12:34:56":    {[6]byte{0x52, 0x54, 0, 0x12, 0x34, 0x56}, 48},
		"52:54:00:00:00:00/24": {[6]byte{0x52, 0x54}, 24},
		"00:00:5e:00:02:00/39": {[6]byte{0, 0, 0x5e, 0, 2, 0}, 39},
		"00:00:00:00:00:00/0":  {},
	} {
		got, err := ParseMACRanges("allowedMACs", []string{text})
		if diff := cmp.Diff([]MACRange{want}, got); err != nil || diff != "" {
			t.Errorf("%s: %v (-want +got):\n%s", text, err, diff)
		}
		if want.String() != text {
			t.Errorf("String of %s is %s", text, want)
		}
	}
	for text, want := range map[string]string{
		"52:54:00":                `allowedMACs[1]: "52:54:00" is neither a MAC address`,
		"52:54:00:00:00:00:00:01": "is neither",
		"52:54:00:00:00:00/":      "is neither",
		"52:54:00:00:00:00/49":    "is neither",
		"52:54:00:00:00:00/-1":    "is neither",
		"01:00:5e:00:00:00/24":    "is a multicast address",
		"00:00:00:00:00:00":       "to allow all, write 00:00:00:00:00:00/0",
		"52:54:00:12:34:56/24":    "the prefix is 52:54:00:00:00:00/24",
		"52:54:00:00:00:01/47":    "the prefix is 52:54:00:00:00:00/47",
	} {
		_, err := ParseMACRanges("allowedMACs", []string{"02:00:00:00:00:01", text})
		wantFieldError(t, text, err, want)
	}
}

func TestParseEtherTypes(t *testing.T) {
	t.Parallel()
	got, err := ParseEtherTypes("allowedEtherTypes", []string{"0x88cc", "0x842", "0x88CC", "0x0600", "0xffff"})
	if diff := cmp.Diff([]uint16{0x88cc, 0x0842, 0x0600, 0xffff}, got); err != nil || diff != "" {
		t.Errorf("%v (-want +got):\n%s", err, diff)
	}
	for want, texts := range map[string][]string{
		"is not an EtherType":  {"", "0x", "88cc", "2114", "0x10000", "0x-1"},
		"is a length":          {"0x0", "0x05ff"},
		"is a VLAN tag":        {"0x8100", "0x88a8", "0x9100", "0x9200", "0x9300"},
		"is IPv4, ARP or IPv6": {"0x0800", "0x0806", "0x86DD"},
		"allowedEtherTypes[0]": {"lldp"},
	} {
		for _, text := range texts {
			_, err := ParseEtherTypes("allowedEtherTypes", []string{text})
			wantFieldError(t, text, err, want)
		}
	}
	many := slices.Repeat([]string{"0x88cc"}, MaxEtherTypes+1)
	_, err = ParseEtherTypes("allowedEtherTypes", many)
	wantFieldError(t, many, err, "allowedEtherTypes: has 9 values; use at most 8")
}
