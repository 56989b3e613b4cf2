// Command agnhost has those commands of Kubernetes' agnhost that the suites of `make test-upstream` use. Without the others, each
// probe starts several times faster.
//
// On a kernel without SCTP, porter and connect exchange the first two packets of an association over raw sockets.
package main

import (
	"errors"
	"fmt"
	"log"
	"os"
	"strconv"
	"strings"
	"syscall"
	"time"

	"github.com/spf13/cobra"
	"k8s.io/kubernetes/test/images/agnhost/connect"
	"k8s.io/kubernetes/test/images/agnhost/dns"
	"k8s.io/kubernetes/test/images/agnhost/net"
	"k8s.io/kubernetes/test/images/agnhost/netexec"
	"k8s.io/kubernetes/test/images/agnhost/pause"
	"k8s.io/kubernetes/test/images/agnhost/porter"
	hostname "k8s.io/kubernetes/test/images/agnhost/serve-hostname"
	reset "k8s.io/kubernetes/test/images/agnhost/tcp-reset"
	web "k8s.io/kubernetes/test/images/agnhost/test-webserver"
)

func main() {
	if len(os.Args) == 1 { // the image has no CMD
		os.Args = append(os.Args, "pause")
	}
	porter.CmdPorter.PreRun = serveRawSCTP
	connect.CmdConnect.PreRun = connectRawSCTP
	root := &cobra.Command{Use: "agnhost"}
	root.AddCommand(connect.CmdConnect, dns.CmdDNSSuffix, dns.CmdDNSServerList, dns.CmdEtcHosts, net.CmdNet, netexec.CmdNetexec,
		pause.CmdPause, porter.CmdPorter, hostname.CmdServeHostname, reset.CmdTCPReset, web.CmdTestWebserver)
	if root.Execute() != nil {
		os.Exit(1)
	}
}

func kernelHasSCTP() bool {
	fd, err := syscall.Socket(syscall.AF_INET, syscall.SOCK_STREAM, syscall.IPPROTO_SCTP)
	if err == nil {
		syscall.Close(fd)
	}
	return err == nil
}

// serveRawSCTP takes the ports of SCTP away from porter, which would exit.
func serveRawSCTP(*cobra.Command, []string) {
	for _, variable := range os.Environ() {
		name, _, _ := strings.Cut(variable, "=")
		number, ok := strings.CutPrefix(name, "SERVE_SCTP_PORT_")
		if !ok || kernelHasSCTP() {
			continue
		}
		port, err := strconv.ParseUint(number, 10, 16)
		if err != nil {
			log.Fatal(err)
		}
		os.Unsetenv(name)
		for _, network := range []string{"ip4:132", "ip6:132"} {
			go func() { log.Fatal(serveSCTP(network, uint16(port))) }()
		}
	}
}

// connectRawSCTP exits as connect does. The suites tell a dropped packet from other errors by the word TIMEOUT.
func connectRawSCTP(cmd *cobra.Command, args []string) {
	if cmd.Flag("protocol").Value.String() != "sctp" || kernelHasSCTP() {
		return
	}
	timeout, err := cmd.Flags().GetDuration("timeout")
	if err == nil {
		err = initiateSCTP(args[0], time.Now().Add(timeout))
	}
	switch {
	case err == nil:
		os.Exit(0)
	case errors.Is(err, os.ErrDeadlineExceeded):
		fmt.Fprintln(os.Stderr, "TIMEOUT")
	default:
		fmt.Fprintln(os.Stderr, "OTHER:", err)
	}
	os.Exit(1)
}
