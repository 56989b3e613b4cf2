#!/bin/bash
# Writes the files vmlinuz and initrd of a guest: build.sh KERNELS FOLDER. KERNELS keeps the kernel of Debian 12.
set -euo pipefail
here=$(dirname "$0") kernel=$1/bookworm out=$2

"$here/../../vm/debian.sh" bookworm "$1"
version=$(ls "$kernel/lib/modules")
root=$(mktemp -d)
trap 'rm -rf "$root"' EXIT
mkdir -p "$root/modules" "$out"
GOARCH=amd64 go build -ldflags '-s -w' -o "$root/init" "./$here"
number=100
modprobe -d "$kernel" -S "$version" --show-depends --all virtio_pci virtio_net | awk '/^insmod/ && !seen[$2]++ {print $2}' | while read -r file; do
	cp "$file" "$root/modules/$((++number))"
done
(cd "$root" && find . | busybox cpio -o -H newc 2>/dev/null) >"$out/initrd"
cp "$kernel/boot/vmlinuz-$version" "$out/vmlinuz"
