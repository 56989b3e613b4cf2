# Every target is one bash script, so a recipe reads as it runs.
.ONESHELL:
SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
MAKEFLAGS += --no-print-directory
.DEFAULT_GOAL := help
.NOTPARALLEL:

MODULE   := github.com/underlay-cni/underlay
# plugins/networks is for Kubernetes alone, so only the container image has it.
MAIN_PLUGINS := $(filter-out networks underlay,$(notdir $(wildcard plugins/*)))
PLUGINS  := $(addprefix ./plugins/,$(MAIN_PLUGINS)) ./plugins/underlay
OTHERS   := ./pkg/cmd/underlayctl ./pkg/cmd/underlayd ./pkg/cmd/underlay-controller
BIN      ?= bin
# Build tags: TAGS=failpoint puts the failpoints of pkg/fault in.
TAGS     ?=
# RACE=1 builds with the race detector, which needs a C compiler.
RACE     ?=

# The same for all that is compiled here, the tests too: what is built in two ways
# is compiled twice. Tests vet nothing, since lint vets all. What debuggers read
# takes a tenth of the time, and is stripped. Binaries say their commit, except where git
# refuses to read the repository, such as in another user's checkout: go would stop there.
VCS := $(shell git rev-parse 2>/dev/null && echo auto || echo false)
export GOFLAGS += -trimpath -vet=off -gcflags=all=-dwarf=false -buildvcs=$(VCS)
export CGO_ENABLED := 0
# sudo removes the folder of Go from PATH on most distributions.
export PATH := $(PATH):/usr/local/go/bin

# Where `make install` puts things: an upgrade where the plugins are (the Debian package has no file
# hostgw). nerdctl uses only the first of these folders that exists: a new one before it would hide
# the plugins that are there.
CNI_DIRS := /opt/cni/bin /usr/local/libexec/cni /usr/local/lib/cni /usr/libexec/cni /usr/lib/cni
BINDIR  ?= $(firstword $(foreach file,hostgw .,$(foreach d,$(CNI_DIRS),$(if $(wildcard $(DESTDIR)$d/$(file)),$d))) /opt/cni/bin)
SBINDIR ?= /usr/local/sbin
UNITDIR ?= /usr/local/lib/systemd/system

# The unit starts the agent where that was installed: $(call unit,UNITDIR,SBINDIR).
unit = install -D -m 0644 -t "$(1)" conf/packaging/systemd/underlayd.service && sed -i 's|/usr/local/sbin/|$(2)/|' "$(1)/underlayd.service" && \
	install -D -m 0644 -t "$(1)/../network" conf/packaging/systemd/05-underlay.network

section = printf '\n== %s ==\n' "$(1)"

.PHONY: help
help: ## show this list
	@sed -n 's/^\([a-z-]*\):.*## \(.*\)/\1\t\2/p' $(firstword $(MAKEFILE_LIST)) | expand -t 14

.PHONY: build
build: ## build static, stripped binaries into bin/ (GOARCH=arm64 works)
	@$(if $(RACE),export CGO_ENABLED=1)
	flags=($(if $(RACE),-race) -tags '$(TAGS)' -ldflags '-s -w' -o $(BIN)/)
	go build "$${flags[@]}" $(PLUGINS) $(OTHERS)
	# The licenses of the modules in these programs, each text once. The standard library has that of golang.org/x/sys.
	modules=$$(go list -deps -f '{{with .Module}}{{if not .Main}}{{.Dir}}{{end}}{{end}}' $(PLUGINS) $(OTHERS) | sort -u)
	find $$modules -name 'LICENSE*' -o -name 'COPYING*' -o -name 'NOTICE*' | LC_ALL=C sort | xargs md5sum |
		awk '!seen[$$1]++ { print $$2 }' | xargs tail -v -n +1 | sed "s|^==> $$(go env GOMODCACHE)/|==> |" > $(BIN)/THIRD-PARTY-LICENSES

.PHONY: current
current:
	@if command -v go >/dev/null; then
		$(MAKE) build
	elif [ ! -d $(BIN) ]; then
		echo "$(BIN) is not there, and there is no Go to build it with" >&2
		exit 1
	else
		echo "there is no Go in PATH: the binaries in $(BIN) are installed as they are"
	fi

# A binary is ours if its build info names a program of this module, which can
# be read without Go.
define is_ours
is_ours() { LC_ALL=C grep -qaF "path$$(printf '\t')$(MODULE)/" "$$1"; }
endef

# Without NAME_PREFIX, a main plugin gets the prefix underlay- if another project has a
# plugin of its name there.
.PHONY: install
install: current ## install, beside the plugins that are there (BINDIR, SBINDIR, NAME_PREFIX, DESTDIR, FORCE=1)
	@$(is_ours)
	files=(underlay:$(BINDIR)/underlay underlayctl:$(SBINDIR)/underlayctl underlayd:$(SBINDIR)/underlayd)
	for p in $(MAIN_PLUGINS); do
		prefix=$(NAME_PREFIX) at=$(DESTDIR)$(BINDIR)
		if [ "$(origin NAME_PREFIX)$(FORCE)" = undefined ] &&
			{ [ -e "$$at/underlay-$$p" ] || { [ -e "$$at/$$p" ] && ! is_ours "$$at/$$p"; }; }; then
			prefix=underlay-
		fi
		files+=("$$p:$(BINDIR)/$$prefix$$p")
	done
	for i in "$${files[@]}"; do
		to=$(DESTDIR)$${i#*:}
		if [ -e "$$to" ] && ! is_ours "$$to" && [ "$(FORCE)" != 1 ]; then
			echo "$$to is not one of ours, so nothing was installed. FORCE=1 replaces it and keeps it as $$to.orig" >&2
			exit 1
		fi
	done
	for i in "$${files[@]}"; do
		to=$(DESTDIR)$${i#*:}
		if [ -e "$$to" ] && ! is_ours "$$to"; then
			cp -p "$$to" "$$to.orig"
		fi
		# A rename, since a runtime may call the plugin at this very moment.
		install -D -m 0755 $(BIN)/$${i%%:*} "$$to.new"
		mv -f "$$to.new" "$$to"
		echo "installed $$to"
	done
	$(call unit,$(DESTDIR)$(UNITDIR),$(SBINDIR))
	printf "installed %s\n" "$(DESTDIR)$(UNITDIR)/underlayd.service" "$(DESTDIR)$(UNITDIR)/../network/05-underlay.network"
	[ -n "$(DESTDIR)" ] || [ ! -d /run/systemd/system ] || { systemctl daemon-reload; networkctl reload 2>/dev/null || true; }

.PHONY: uninstall
uninstall: ## remove what install put there, and put back what it replaced
	@$(is_ours)
	# Only the program can do it, so it comes first; if it refuses, everything stays.
	agent=$(SBINDIR)/underlayd
	if [ -z "$(DESTDIR)" ] && [ -e "$$agent" ] && is_ours "$$agent"; then
		"$$agent" remove || [ -n "$(FORCE)" ]
	fi
	for file in $(DESTDIR)$(BINDIR)/* $(DESTDIR)$(SBINDIR)/underlay{ctl,d}; do
		if [ ! -f "$$file" ] || ! is_ours "$$file"; then
			continue
		fi
		rm "$$file"
		echo "removed $$file"
		if [ -e "$$file.orig" ]; then
			mv "$$file.orig" "$$file"
			echo "put $$file back"
		fi
	done
	rm -f "$(DESTDIR)$(UNITDIR)/underlayd.service" "$(DESTDIR)$(UNITDIR)/../network/05-underlay.network"
	# An empty folder would keep nerdctl from looking in the next one.
	for dir in $(DESTDIR)$(BINDIR) $(DESTDIR)/opt/cni; do
		[ ! -d "$$dir" ] || [ -L "$$dir" ] || rmdir --ignore-fail-on-non-empty "$$dir"
	done

# v1.2.3-4-gabcdef is 1.2.3+4.gabcdef, which comes after 1.2.3; v1.2.3-rc1 is
# 1.2.3~rc1, which comes before it. Without a tag, the time of the commit sorts.
# Git reads the checkout of another user only if it is told to.
GIT = git -c safe.directory='$(CURDIR)'
VERSION ?= $(or $(shell $(GIT) describe --tags --match 'v[0-9]*' 2>/dev/null | sed 's/^v//; s/-\(alpha\|beta\|rc\)/~\1/; s/-/+/; s/-/./g'),\
	$(shell TZ=UTC $(GIT) log -1 --date=format-local:%Y%m%d%H%M%S --format=0.0.0+%cd.g%h 2>/dev/null),0.0.0)
MAINTAINER ?= underlay maintainers <underlay-cni@users.noreply.github.com>

# Debian keeps plugins in /usr/lib/cni, where containernetworking-plugins has a
# macvlan and an ipvlan: with the prefix both packages go together. /opt is not
# for packages. Samples say the names that the package has.
.PHONY: deb
deb: current ## a Debian package in bin/ (GOARCH=arm64, VERSION=1.2.3)
	@stage=$$(mktemp -d)
	trap 'rm -rf "$$stage"' EXIT
	# The binary has the architecture, wherever it was built.
	case $$(od -An -tx1 -j18 -N1 $(BIN)/underlayd | tr -d ' ') in
	3e) architecture=amd64 ;;
	b7) architecture=arm64 ;;
	*) echo "$(BIN)/underlayd is for neither amd64 nor arm64" >&2; exit 1 ;;
	esac
	umask 022
	chmod 0755 "$$stage"
	for i in $(MAIN_PLUGINS); do
		install -D -m 0755 "$(BIN)/$$i" "$$stage/usr/lib/cni/underlay-$$i"
	done
	install -D -m 0755 $(BIN)/underlay "$$stage/usr/lib/cni/underlay"
	install -D -m 0755 $(BIN)/underlayctl "$$stage/usr/bin/underlayctl"
	install -D -m 0755 $(BIN)/underlayd "$$stage/usr/sbin/underlayd"
	$(call unit,$$stage/usr/lib/systemd/system,/usr/sbin)
	doc=$$stage/usr/share/doc/underlay
	install -D -m 0644 conf/packaging/debian/copyright "$$doc/copyright"
	gzip -9nc $(BIN)/THIRD-PARTY-LICENSES > "$$doc/THIRD-PARTY-LICENSES.gz"
	install -m 0644 README.md "$$doc/"
	cp -rL --no-preserve=mode,ownership conf/docs conf/examples conf/kubernetes "$$doc/"
	rm -r "$$doc/kubernetes/image"
	# The package has no folder conf. What the documents link to and the package has not is in the repository.
	find "$$doc" -name '*.md' -exec sed -i -E -e 's#(\]\(| )conf/#\1#g' -e 's#\]\(\.\./((\.\./)+README\.md)#](\1#g' \
		-e 's#\]\((\.\./)*((ipam|plugins|pkg|e2e)/|CONTRIBUTING|SECURITY)#](https://$(MODULE)/blob/main/\2#g' {} +
	find "$$doc/examples" "$$doc/docs/reference" -type f |
		xargs sed -i -E 's/("type": *")($(subst $() ,|,$(MAIN_PLUGINS)))"/\1underlay-\2"/g'
	export SOURCE_DATE_EPOCH=$${SOURCE_DATE_EPOCH:-$$($(GIT) log -1 --format=%ct 2>/dev/null || date +%s)}
	printf 'underlay (%s) unstable; urgency=medium\n\n  * The changes are in the history of the source.\n\n -- %s  %s\n' \
		'$(VERSION)' '$(MAINTAINER)' "$$(LC_ALL=C date -Rud "@$$SOURCE_DATE_EPOCH")" | gzip -9n > "$$doc/changelog.gz"
	install -d "$$stage/DEBIAN"
	install -m 0755 conf/packaging/debian/postinst conf/packaging/debian/prerm conf/packaging/debian/postrm "$$stage/DEBIAN/"
	(cd "$$stage" && find usr -type f -print0 | LC_ALL=C sort -z | xargs -0 md5sum > DEBIAN/md5sums)
	size=$$(find "$$stage/usr" -type f -printf '%s\n' | awk '{ bytes += $$1 } END { print int(bytes / 1024) }')
	sed -e 's|@VERSION@|$(VERSION)|' -e 's|@MAINTAINER@|$(MAINTAINER)|' -e "s|@ARCHITECTURE@|$$architecture|" \
		-e "s|@SIZE@|$$size|" conf/packaging/debian/control > "$$stage/DEBIAN/control"
	package=$(DESTDIR)$(if $(DESTDIR),/,$(BIN)/)underlay_$(VERSION)_$$architecture.deb
	dpkg-deb --root-owner-group -Zzstd --build "$$stage" "$$package" >/dev/null
	echo "built $$package"

IMAGE ?= ghcr.io/underlay-cni/underlay:$(shell sed -n 's/^appVersion: //p' conf/kubernetes/chart/Chart.yaml)
ARCHS ?= amd64 arm64
# The image also has these plugins of containernetworking.
REFERENCE_PLUGINS := $(addprefix github.com/containernetworking/plugins/plugins/,main/loopback meta/portmap)

.PHONY: image
image: ## the container image for Kubernetes, bin/image.tar (IMAGE=name:tag, ARCHS=amd64)
	@stage=$$(mktemp -d)
	trap 'rm -rf "$$stage"' EXIT
	platforms=()
	for arch in $(ARCHS); do
		root=$$stage/$$arch
		GOARCH=$$arch $(MAKE) build BIN=$$root OTHERS='$(OTHERS) ./plugins/networks ./conf/kubernetes/image/iptables $(REFERENCE_PLUGINS)'
		mkdir $$root/plugins $$root/bin
		mv $(addprefix $$root/,underlay networks $(MAIN_PLUGINS) $(notdir $(REFERENCE_PLUGINS))) $$root/plugins/
		mv $$root/iptables $$root/bin/
		for name in iptables-nft ip6tables-nft iptables-legacy ip6tables-legacy; do ln -s iptables $$root/bin/$$name; done
		cp LICENSE $$root/
		platforms+=($$arch=$$root)
	done
	mkdir -p $(BIN)
	go run ./conf/kubernetes/image -o $(BIN)/image.tar -ref $(IMAGE) $${platforms[@]}
	echo "built $(BIN)/image.tar, $(IMAGE)"

# Debian packages that a target needs; those that are there are left alone.
.PHONY: packages
packages:
	@missing=()
	for p in $(PACKAGES); do
		[ "$$(dpkg-query -W -f '$${db:Status-Status}' $$p 2>/dev/null)" = installed ] || missing+=($$p)
	done
	if [ $${#missing[@]} = 0 ]; then
		exit 0
	fi
	$(call section,install $${missing[*]})
	apt-get update -qq
	DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends -o DPkg::Lock::Timeout=120 $${missing[@]}
	# The tests start daemons of their own; Debian's would stay behind.
	for daemon in containerd:containerd etcd-server:etcd bird2:bird frr:frr keepalived:keepalived kea-dhcp4-server:kea-dhcp4-server isc-dhcp-relay:isc-dhcp-relay; do
		if [[ " $${missing[*]} " == *" $${daemon%:*} "* ]]; then
			systemctl disable --now $${daemon#*:} 2>/dev/null || invoke-rc.d $${daemon#*:} stop >/dev/null 2>&1 || true
		fi
	done

.PHONY: root
root:
	@if [ "$$(id -u)" != 0 ]; then
		echo "this needs root: it makes network namespaces" >&2
		exit 1
	fi

.PHONY: demo
demo: PACKAGES := ca-certificates procps iproute2 iputils-ping
demo: root packages build ## three hosts with one pool, on network namespaces; agents die (KEEP=1 leaves it up)
	@go run ./e2e/demo -bin $(BIN)

.PHONY: demo-clean
demo-clean: root ## remove what `make demo KEEP=1` left up
	@go run ./e2e/demo -remove

# What it takes to boot a kernel that has everything, as a process.
GUEST := debian-archive-keyring patchelf kmod iptables gcc libc6-dev

.PHONY: kernel
kernel: PACKAGES := ca-certificates $(GUEST)
kernel: root packages ## the kernels of the guests in which some tests run, into /usr/local/lib/uml
	@for release in forky trixie; do sh e2e/vm/install.sh /usr/local/lib/uml/$$release; done

DHCP_SERVERS := dnsmasq-base kea-dhcp4-server isc-dhcp-relay

STAGES := packages kernel lint test-packages test-e2e test-guest

# Packages whose tests do one thing after the other for long, or link servers that take
# minutes to compile once more for the race detector.
SEQUENTIAL := ipam/block ipam/datastore/kubernetes pkg/underlayctl

.PHONY: test
test: PACKAGES := ca-certificates curl procps iproute2 iputils-ping nftables ethtool keepalived busybox-static bird2 frr containerd runc etcd-server etcd-client clang-14 llvm-14 libbpf-dev linux-libc-dev $(DHCP_SERVERS) $(GUEST)
test: root ## everything but the benchmarks; sets a fresh Debian machine up by itself
	@times=
	trap 'printf "\n== times ==\n%s" "$$times"' EXIT
	for stage in $(STAGES); do
		began=$$SECONDS result=passed
		$(MAKE) $$stage PACKAGES='$(PACKAGES)' || result=failed
		took=$$((SECONDS - began))
		line=$$(printf '%-12s %s after %d min %d s' $$stage $$result $$((took / 60)) $$((took % 60)))
		echo "$$line"
		times+=$$line$$'\n'
		[ $$result = passed ]
	done

# The results of these tests are cached until the code changes, a Debian package, the kernel
# or that of the guests: the pattern matches no test.
CACHED := go test -timeout 30m -skip "$$({ uname -rv; dpkg-query --show; ls -l /usr/local/lib/uml/*; } 2>&1 | md5sum)"

.PHONY: test-unit
test-unit: ## the tests beside the code that need no root; some need etcd in PATH
	@$(call section,unit tests)
	# Tests that call testutil.RequireRoot are skipped, unless root runs this.
	go test -timeout 30m ./pkg/... ./ipam/... ./plugins/...

.PHONY: test-packages
test-packages: root ## the tests beside the code: unit tests, in namespaces, and of the real binary by script
	@$(call section,tests of packages)
	# More packages at once than there are processors: many tests wait.
	CGO_ENABLED=1 $(CACHED) -race -p $$((2 * $$(nproc))) $$(go list ./pkg/... ./ipam/... ./plugins/... | grep -v $(foreach p,$(SEQUENTIAL),-e /$(p)$$))
	$(CACHED) $(addprefix ./,$(SEQUENTIAL))

.PHONY: test-e2e
test-e2e: root ## the end-to-end tests: hosts on a switch, documents, rules of the repository
	@$(call section,end-to-end tests)
	$(CACHED) ./e2e/lab ./e2e/vm
	# Three tests for each processor: most wait, for the kernel or for time to pass.
	# The tests of guard begin first, since their loads run one after the other.
	go test -count=1 -timeout 30m -p 3 -parallel $$(nproc) ./e2e/guard $$(go list ./e2e/... | grep -v -e /guard$$ -e /conformance$$ -e /lab$$ -e /vm$$ -e /vm/guest$$ -e /linearizability$$ -e /scale$$ -e /chaos$$ -e /kubernetes$$)
	# These need the machine for themselves: hundreds of agents at once, or a limit of time
	# until all is well again.
	go test -count=1 ./e2e/scale
	go test -count=1 -timeout 30m ./e2e/linearizability ./e2e/chaos

.PHONY: test-linearizability
test-linearizability: PACKAGES := ca-certificates iproute2 etcd-server
test-linearizability: root packages ## one owner for each address, under kills, partitions and clock jumps (DURATION=10m, SEED=, LOGS=folder)
	@$(call section,linearizability of a cluster)
	HISTORY_FOR=$(or $(DURATION),10m) HISTORY_SEED=$(SEED) HISTORY_LOGS=$(abspath $(LOGS)) go test -count=1 -timeout 3h -v -run TestHistory ./e2e/linearizability

.PHONY: test-dhcp
test-dhcp: PACKAGES := ca-certificates procps iproute2 $(DHCP_SERVERS)
test-dhcp: root packages ## leases of dnsmasq and Kea last for ten minutes while the agent is killed, beside those of the reference daemon
	@$(call section,DHCP leases under restarts)
	go test -count=1 -timeout 30m -v -run TestRestarts ./e2e/dhcp -full

.PHONY: chaos
chaos: PACKAGES := ca-certificates iproute2 nftables etcd-server
chaos: root packages ## the fault campaign: three hosts, all plugins, every fault (DURATION=30m, SEED=, FAULT=name, LOGS=folder)
	@$(call section,fault campaign)
	go test -count=1 -timeout 3h -v ./e2e/chaos -duration $(or $(DURATION),30m) -seed $(or $(SEED),0) -fault '$(FAULT)' -journal '$(abspath $(LOGS))'

.PHONY: test-guest
test-guest: PACKAGES := ca-certificates iproute2 iputils-ping dnsmasq-base $(GUEST)
test-guest: root packages kernel ## conformance, and tests for which most kernels lack something, on one that has it (RUN=TestName of the latter)
	@$(call section,tests on a guest's kernel)
	$(if $(RUN),go test -count=1 -timeout 30m ./e2e/vm/guest -run TestGuest -tests '$(RUN)'; exit)
	# A guest has one processor, so the conformance tests, which run on the same kernel, take no longer beside these.
	go test -count=1 -timeout 30m -skip TestHarness ./e2e/vm/guest ./e2e/conformance
	$(CACHED) -run TestHarness ./e2e/conformance

# What the tests of guard need when they run in QEMU, where compiling takes hours.
DEBIAN_KERNELS := /var/cache/underlay
# The tests of guard that need Linux 6.4, which Debian 12 has not.
NEEDS_HOOK := AnswerWithoutFlow|EgressBesideIpvlan|ExternalIP|FlowWithoutService|NotItself|OtherWayIntoHost|PortOfHost|ServiceOlderConnection|SharedAddress|TranslatedEgress

.PHONY: test-debian
test-debian: PACKAGES := ca-certificates debian-archive-keyring qemu-system-x86 busybox-static kmod xz-utils iproute2 iputils-ping procps nftables ipvsadm ethtool keepalived clang-14 libbpf-dev linux-libc-dev
test-debian: root packages ## tests of guard on the stock kernels of Debian 12 and 13, in QEMU (RELEASES=bookworm)
	@store=$$(mktemp -d)
	trap 'rm -rf "$$store"' EXIT
	go run ./e2e/binaries/prebuild "$$store"
	go test -c -tags vlan,bond,ipvlan,ipvs -o "$$store/e2e/guard.test" ./e2e/guard
	go test -c -o "$$store/pkg/guard.test" ./pkg/guard
	go test -c -tags bpflsm -o "$$store/pkg/agent/enforcer.test" ./pkg/agent/enforcer
	# boot RELEASE FOLDER TESTS FLAG... With -test.short, loads have a tenth of their size.
	boot() {
		(cd $$2 && $(CURDIR)/e2e/vm/debian.sh $$1 $(DEBIAN_KERNELS) env UNDERLAY_PREBUILT="$$store" $(CURDIR)/pkg/testutil/isolate.sh \
			"$$store/$$2.test" -test.run "$$3" -test.v -test.short -test.parallel 1 "$${@:4}")
	}
	for release in $(or $(RELEASES),bookworm trixie); do
		$(call section,guard on $$release)
		boot $$release pkg/guard . -test.skip TestWireWithoutCheck -frames 10000
		boot $$release e2e/guard TestGuard $$([ $$release != bookworm ] || echo -test.skip '^TestGuard($(NEEDS_HOOK))$$')
		boot $$release pkg/agent/enforcer TestFence
	done
	$(call section,guard on trixie with lockdown)
	KERNEL_ARGS=lockdown=confidentiality boot trixie e2e/guard '^TestGuard(ChecksumOffload)?$$'

HELM ?= helm

.PHONY: manifest
manifest: ## conf/kubernetes/underlay.yaml, scheduling.yaml and crds/npwg.yaml, which are the Helm chart with its defaults (HELM=path)
	@chart=$$($(HELM) template underlay conf/kubernetes/chart --namespace underlay --kube-version 1.37 \
		--api-versions admissionregistration.k8s.io/v1/MutatingAdmissionPolicy)
	# Prints the objects whose template matches an expression of awk.
	objects() { awk '/^---$$/ { next } /^# Source: / { wanted = '"$$1"'; if (wanted) print "---" } wanted' <<<"$$chart"; }
	npwg='/\/(ipamclaims|multinetworkpolicies|networkattachmentdefinitions).yaml$$/'
	{
		echo '# The Helm chart with its defaults, by `make manifest`. The definitions of the resources are in crds.'
		printf 'apiVersion: v1\nkind: Namespace\nmetadata:\n  name: underlay\n  labels: {pod-security.kubernetes.io/enforce: privileged}\n'
		objects "!$$npwg && !/\/(crds|scheduling).yaml$$/"
	} > conf/kubernetes/underlay.yaml
	{
		echo '# An addition to underlay.yaml for Kubernetes 1.36 or newer. By `make manifest`.'
		objects '/\/scheduling.yaml$$/'
	} > conf/kubernetes/scheduling.yaml
	{
		echo '# Resources that other projects use, too. To delete this file deletes their objects. By `make manifest`.'
		objects "$$npwg"
	} > conf/kubernetes/crds/npwg.yaml
	sed -i 's|image: .*|image: $(IMAGE)|' conf/kubernetes/cleanup.yaml

# The programs and images of the cluster in which test-kubernetes runs.
KUBERNETES := $(abspath $(BIN))/kubernetes

.PHONY: hyperkube
hyperkube:
	@$(call section,build Kubernetes)
	mkdir -p $(KUBERNETES)/images
	version=$$(cd e2e/kubernetes/hyperkube && go list -m -f '{{.Version}}' k8s.io/kubernetes)
	ldflags='-s -w'
	for package in k8s.io/component-base/version k8s.io/client-go/pkg/version; do
		ldflags+=" -X $$package.gitVersion=$$version"
	done
	(cd e2e/kubernetes/hyperkube && go build -buildvcs=false -tags notest,grpcnotrace -ldflags "$$ldflags" -o $(KUBERNETES)/ .)
	GOBIN=$(KUBERNETES) go install -ldflags '-s -w' helm.sh/helm/v3/cmd/helm@v3.19.5

# COREDNS names a static binary of CoreDNS, which Debian has not.
.PHONY: coredns
coredns:
	@coredns=$(abspath $(or $(COREDNS),$(KUBERNETES)/conda/bin/coredns))
	if [ -z "$(COREDNS)" ] && [ ! -x $$coredns ] && command -v micromamba >/dev/null; then
		micromamba create --quiet --yes --prefix $(KUBERNETES)/conda --channel conda-forge coredns
	fi
	if [ ! -x $$coredns ]; then
		echo "the cluster needs CoreDNS: set COREDNS= to the path of a static binary, or install micromamba, which gets one from conda-forge" >&2
		exit 1
	fi
	mkdir -p $(KUBERNETES)
	ln -sf $$coredns $(KUBERNETES)/coredns

.PHONY: kubernetes
kubernetes: coredns hyperkube
	@(cd e2e/kubernetes/cyclonus && go build -ldflags '-s -w' -o $(KUBERNETES)/ .)
	(cd e2e/kubernetes/multus && go build -ldflags '-s -w' -o $(KUBERNETES)/ gopkg.in/k8snetworkplumbingwg/multus-cni.v4/cmd/multus)
	$(MAKE) image ARCHS=$$(go env GOARCH)
	mv $(BIN)/image.tar $(KUBERNETES)/images/underlay.tar
	root=$$(mktemp -d)
	trap 'rm -rf "$$root"' EXIT
	install -D /usr/bin/busybox $$root/bin/busybox
	image() { go run ./conf/kubernetes/image -o $(KUBERNETES)/images/$$1.tar -ref $$2 -entrypoint "$$3" $$(go env GOARCH)=$$root; }
	CGO_ENABLED=0 go build -o $(KUBERNETES)/ ./e2e/kubernetes/server
	cp $(KUBERNETES)/server $$root/
	image pause registry.test/pause:1 '/bin/busybox sleep infinity'
	image busybox registry.test/busybox:1 '/bin/busybox sh'
	image server registry.test/server:1 /server
	image nginx docker.io/library/nginx:1.29 /server # stands for it in the commands of the README
	e2e/kubernetes/guest/build.sh $(DEBIAN_KERNELS) $(KUBERNETES)/guest

TEST_SCALE := go test -count=1 -timeout 60m -v ./e2e/scale/kubernetes -programs $(KUBERNETES) -bin $(abspath $(BIN))

.PHONY: test-kubernetes
test-kubernetes test-migration: PACKAGES := ca-certificates procps busybox-static bird2 dnsmasq-base containerd runc etcd-server iproute2 iputils-ping iptables nftables \
	qemu-system-x86 debian-archive-keyring kmod
test-kubernetes: root packages kubernetes build ## tests in a Kubernetes cluster, and a small size of test-scale (RUN=TestName)
	@$(call section,tests in Kubernetes)
	go test -count=1 -timeout 60m ./e2e/kubernetes -programs $(KUBERNETES) -test.run '$(RUN)' -test.skip '^TestMigration' $(if $(KILL),-kill-controllers $(KILL))
	$(TEST_SCALE) -test.run '$(RUN)'

.PHONY: test-migration
test-migration: root packages kubernetes ## live migrations of a guest in QEMU between nodes of such a cluster, beside Linux bridges (RUN=TestMigration/macvlan)
	@$(call section,live migrations)
	go test -count=1 -timeout 60m -v ./e2e/kubernetes -programs $(KUBERNETES) -test.run '$(or $(RUN),^TestMigration)'

.PHONY: test-scale
test-scale: PACKAGES := ca-certificates iproute2 nftables
test-scale: root packages hyperkube build ## what agents and controllers cost with 5,000 nodes and 150,000 pods (RUN='pool|spares', ARGS="-pods 30000")
	@$(call section,a large Kubernetes cluster)
	$(TEST_SCALE) -test.run 'TestScale/$(if $(RUN),^($(RUN))$$)' \
		-nodes 5000 -pods 150000 -pool-bits 16 -small-segment 3000 -large-segment 50000 -pause 60s -cpu-ratios $(ARGS)

# The suites, images and results of test-upstream.
UPSTREAM := $(abspath $(BIN))/upstream

.PHONY: upstream
upstream: PACKAGES := ca-certificates procps busybox-static containerd crun etcd-server iproute2 iptables nftables bind9-dnsutils conntrack curl netcat-openbsd wget
upstream: packages coredns hyperkube
	@$(call section,build the upstream suites)
	bash e2e/kubernetes/upstream.sh $(UPSTREAM)

# Several may run at once: one builds, and the others wait for it. FOCUS and SKIP are taken as they are, with any $ in them.
.PHONY: test-upstream
test-upstream: root ## Kubernetes' network suite and that of ClusterNetworkPolicy (NETWORK=macvlan, PROXY=nftables, SUITE=, FOCUS=, SKIP=, JOBS=8, AGAIN=1, KILL=15s)
	@mkdir -p $(UPSTREAM)
	flock $(UPSTREAM) $(MAKE) upstream
	$(call section,upstream suites)
	cd e2e/kubernetes
	exec $(UPSTREAM)/upstream.test -test.run '^TestUpstream$$' -programs $(UPSTREAM) -network $(or $(NETWORK),macvlan) -proxy $(or $(PROXY),nftables) \
		-suite '$(SUITE)' -focus '$(value FOCUS)' -skip '$(value SKIP)' -jobs $(or $(JOBS),8) $(if $(AGAIN),-again) $(if $(KILL),-kill-controllers $(KILL))

.PHONY: conformance
conformance: PACKAGES := ca-certificates $(GUEST)
conformance: root packages kernel ## the reference plugins' own specs, 168 of macvlan and 10 of ipvlan, against ours
	@$(call section,conformance)
	go test -count=1 -v ./e2e/conformance

.PHONY: bench
bench: PACKAGES := ca-certificates etcd-server iproute2 nftables $(GUEST)
bench: root packages kernel build ## measure ours beside the reference (ARGS="-rounds 80 -json"; ARGS=-h lists them)
	@go run ./e2e/bench -bin $(BIN) $(ARGS)

.PHONY: lint
lint: ## gofmt, go vet, staticcheck
	@$(call section,lint)
	unformatted=$$(gofmt -s -l .)
	if [ -n "$$unformatted" ]; then
		printf 'gofmt -s would change:\n%s\n' "$$unformatted" >&2
		exit 1
	fi
	export GOGC=400 # memory for time: most of what the tests need is compiled here first
	go vet ./...
	go tool staticcheck ./...

.PHONY: vuln
vuln: ## known vulnerabilities; needs the internet
	go tool govulncheck ./... $(REFERENCE_PLUGINS)

.PHONY: fmt
fmt: ## gofmt -s -w
	gofmt -s -w .

.PHONY: clean
clean: ## remove bin/
	rm -rf $(BIN)
