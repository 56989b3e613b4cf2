// Command underlayctl manages the addresses and networks of underlay: see `underlayctl help`.
package main

import (
	"os"

	"github.com/underlay-cni/underlay/pkg/underlayctl"
)

func main() { os.Exit(underlayctl.Main()) }
