#!/bin/bash
# Builds what upstream_test.go runs: the suites, and images that stand for theirs. Usage: upstream.sh FOLDER, by `make upstream`.
# FOLDER/../kubernetes has hyperkube, helm and coredns. Runs that use FOLDER at the same time are not disturbed.
set -euo pipefail
out=$1 top=$PWD coredns=$1/../kubernetes/coredns
mkdir -p "$out/images"
stage=$(mktemp -d "$out/stage.XXXXXX")
trap 'rm -rf "$stage"' EXIT

# step NAME INPUTS calls the function NAME, unless it has succeeded with the same inputs.
step() {
	local sum
	sum=$(md5sum <<<"$2")
	[ "$sum" != "$(cat "$out/$1.sum" 2>/dev/null)" ] || return 0
	echo "build $1"
	"$1"
	echo "$sum" >"$out/$1.sum"
}

suites() (
	cd e2e/kubernetes/hyperkube
	# The tags of hyperkube, whose packages are then in the cache. The specs only wait, and compile faster without optimization.
	flags=(-buildvcs=false -tags notest,grpcnotrace -ldflags '-s -w')
	go test -c "${flags[@]}" -gcflags='k8s.io/kubernetes/test/e2e/...=-N -l -dwarf=false' -o "$stage/network.test" ./network
	# The specs call kubectl thousands of times, and hyperkube takes longer to start.
	go build "${flags[@]}" -o "$stage/" ./agnhost tool
	cp "$(go list -m -f '{{.Dir}}' k8s.io/kubernetes)"/test/images/agnhost/porter/localhost.{crt,key} "$stage/"
	go list -m k8s.io/kubernetes >"$stage/modules"
	cd ../clusterpolicy
	go test -c -ldflags '-s -w' -o "$stage/clusterpolicy.test" .
	module=$(go list -m -f '{{.Dir}}' sigs.k8s.io/network-policy-api)
	cp "$module"/config/crd/standard/*_clusternetworkpolicies.yaml "$stage/clusterpolicy.yaml"
	go list -m sigs.k8s.io/network-policy-api >>"$stage/modules"
	{
		"$stage/network.test" -list-images
		grep -o 'registry.*' "$module/conformance/base/manifests.yaml"
	} | sort -u >"$stage/image-names"
	mv -f "$stage"/* "$out/"
)

images() (
	root=$stage/root
	image() { # FILE NAME COMMAND
		go run ./conf/kubernetes/image -o "$stage/$1.tar" -ref "$2" -entrypoint "$3" "$(go env GOARCH)=$root"
		mv "$stage/$1.tar" "$out/images/"
	}
	install -D -t "$root" "$out/regression-issue-74839"
	image regression "$(grep /regression-issue-74839: "$out/image-names")" /regression-issue-74839
	rm -r "$root"
	mkdir -p "$root"/{bin,usr,etc,tmp,uploads}
	ln -s ../bin "$root/usr/bin"
	cp /usr/bin/busybox "$root/bin/"
	for applet in $(busybox --list); do
		[ "$applet" = busybox ] || ln -s busybox "$root/bin/$applet"
	done
	echo 'root:x:0:0::/:/bin/sh' >"$root/etc/passwd"
	image pause registry.test/pause:1 '/bin/busybox sleep infinity'
	image busybox registry.test/busybox:1 ''
	# Debian's tools stand for Alpine's.
	cp "$out"/{agnhost,localhost.crt,localhost.key} "$root/"
	cp "$coredns" "$root/coredns"
	for program in bash conntrack curl dig getent ip nc.openbsd nslookup ss wget; do
		path=$(command -v $program)
		cp --remove-destination "$path" "$root/bin/${program%.openbsd}"
		ldd "$path" | grep -o '/[^ ]*' | xargs cp --parents -t "$root"
	done
	ln -sf bash "$root/bin/sh" # the shell of busybox prefers its own nc and ip
	echo 'tries = 1' >"$root/etc/wgetrc"
	echo 'hosts: files dns' >"$root/etc/nsswitch.conf"
	image agnhost registry.test/agnhost:1 /agnhost
	"$coredns" -version | sed -n 1p >"$out/coredns-version"
)

underlay() {
	make image ARCHS="$(go env GOARCH)" BIN="$stage"
	mv "$stage/image.tar" "$out/images/underlay.tar"
	echo "$commit" >"$out/commit"
}

ln -sf ../kubernetes/{hyperkube,helm} "$out/"
commit=$(git -c safe.directory="$top" describe --always --dirty --abbrev=8)
step suites "$(go version; declare -f suites; cat e2e/kubernetes/{hyperkube,clusterpolicy}/go.mod e2e/kubernetes/{hyperkube/*,clusterpolicy}/*.go)"
step images "$(declare -f images; cat "$out/suites.sum"; md5sum <"$coredns")"
step underlay "$commit $(git -c safe.directory="$top" diff HEAD)"
go test -c -tags upstream -o "$stage/upstream.test" ./e2e/kubernetes
mv "$stage/upstream.test" "$out/"
