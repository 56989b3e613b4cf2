package underlayctl

import (
	"runtime/debug"
	"strings"

	"github.com/containernetworking/cni/pkg/version"
	"github.com/spf13/cobra"
)

// versionView is the build information of the binary.
type versionView struct {
	// Version of the module, as the Go command has recorded it.
	Version  string `json:"version"`
	Revision string `json:"revision,omitempty"`
	Go       string `json:"go"`
	Module   string `json:"module"`
	// CNIVersions are the versions of the specification that the plugins support.
	CNIVersions []string `json:"cniVersions"`
}

func build() versionView {
	v := versionView{Version: "unknown", CNIVersions: version.All.SupportedVersions()}
	if info, ok := debug.ReadBuildInfo(); ok {
		v.Version, v.Go, v.Module = info.Main.Version, info.GoVersion, info.Main.Path
		for _, s := range info.Settings {
			if s.Key == "vcs.revision" {
				v.Revision = s.Value
			}
		}
	}
	return v
}

func (a *app) versionCommand() *cobra.Command {
	return &cobra.Command{
		Use:     "version",
		Short:   "Show the version of this program, and the supported CNI versions",
		Example: "  underlayctl version -o json",
		Args:    cobra.ExactArgs(0),
		RunE: func(cmd *cobra.Command, _ []string) error {
			v := build()
			return a.print(cmd, v, func(t *table) {
				t.Field("Version", v.Version)
				t.Field("Revision", v.Revision)
				t.Field("Go", v.Go)
				t.Field("Module", v.Module)
				t.Field("CNI", strings.Join(v.CNIVersions, " "))
			})
		},
	}
}
