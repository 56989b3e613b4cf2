// Package network_test is the specs [sig-network] of Kubernetes, unchanged. Without the specs of the other groups, it compiles in a
// fraction of the time of e2e.test. ../../upstream_test.go runs it, and describes -specs, -spec and the lines that it prints.
package network_test

import (
	"flag"
	"fmt"
	"os"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/onsi/ginkgo/v2"
	"github.com/onsi/gomega"
	"k8s.io/kubernetes/test/e2e/framework"
	"k8s.io/kubernetes/test/e2e/framework/config"
	"k8s.io/kubernetes/test/e2e/framework/testfiles"
	manifests "k8s.io/kubernetes/test/e2e/testing-manifests"

	_ "k8s.io/kubernetes/test/e2e/common/network"
	_ "k8s.io/kubernetes/test/e2e/framework/debug/init" // prints events and pods after a failure
	_ "k8s.io/kubernetes/test/e2e/framework/node/init"  // checks the nodes after each spec
	_ "k8s.io/kubernetes/test/e2e/network"
)

var (
	list = flag.Bool("specs", false, "list the specs")
	spec = flag.String("spec", "", "run the spec with this name")
)

func TestMain(m *testing.M) {
	config.CopyFlags(config.Flags, flag.CommandLine)
	framework.RegisterCommonFlags(flag.CommandLine)
	framework.RegisterClusterFlags(flag.CommandLine)
	flag.Parse()
	testfiles.AddFileSource(manifests.GetE2ETestingManifestsFS())
	framework.AfterReadingAllFlags(&framework.TestContext)
	framework.TestContext.IPFamily = "ipv4" // the first family of the cluster
	os.Exit(m.Run())
}

func TestNetwork(t *testing.T) {
	if *list {
		for _, r := range ginkgo.PreviewSpecs("Kubernetes").SpecReports {
			if slices.Contains(r.Labels(), "sig-network") {
				fmt.Printf("spec\t%s\n", r.FullText())
			}
		}
		return
	}
	// Not earlier: AfterReadingAllFlags drops such nodes.
	ginkgo.ReportAfterEach(func(r ginkgo.SpecReport) {
		if r.NumAttempts > 0 {
			fmt.Printf("\nresult\t%s\t%s\n", r.State, strings.Join(strings.Fields(r.Failure.Message), " "))
		}
	})
	gomega.RegisterFailHandler(framework.Fail)
	suite, reporter := framework.CreateGinkgoConfig()
	suite.FocusStrings, suite.SkipStrings = []string{"^Kubernetes " + regexp.QuoteMeta(*spec) + "$"}, nil
	reporter.Verbose, reporter.NoColor, reporter.SilenceSkips = true, true, true
	ginkgo.RunSpecs(t, "Kubernetes", suite, reporter)
}
