#!/bin/bash
# Runs a command on the stock kernel of a Debian release, in QEMU without KVM: debian.sh RELEASE FOLDER COMMAND...
# FOLDER keeps the kernel; without a command, it is only downloaded.
# The guest sees the files of this machine; what it writes is lost. KERNEL_ARGS has further arguments for the kernel.
set -euo pipefail
release=$1 folder=$2/$1
shift 2

download() {
	mkdir -p "$folder/apt/lists/partial" "$folder/apt/cache/archives/partial"
	mirror=$(apt-get indextargets --format '$(SITE)' 'Created-By: Packages' 'Label: Debian' | head -n 1)
	printf 'Types: deb\nURIs: %s\nSuites: %s\nComponents: main\nSigned-By: /usr/share/keyrings/debian-archive-keyring.gpg\n' "$mirror" "$release" >"$folder/apt/debian.sources"
	options=(-qq -o Dir::Etc::SourceList="$folder/apt/debian.sources" -o Dir::Etc::SourceParts=/dev/null
		-o Dir::State::Lists="$folder/apt/lists" -o Dir::Cache="$folder/apt/cache" -o APT::Sandbox::User=root)
	apt-get "${options[@]}" update
	package=$(apt-cache "${options[@]}" depends linux-image-amd64 | awk '/Depends/ {print $2; exit}')
	(cd "$folder" && apt-get "${options[@]}" download "$package" && dpkg-deb -x "$package"_*.deb .)
	rm -rf "$folder/apt" "$folder"/*.deb
	[ -d "$folder/lib" ] || ln -s usr/lib "$folder/lib"
	depmod -b "$folder" "$(ls "$folder/lib/modules")"
}
[ -d "$folder/boot" ] || download
[ $# != 0 ] || exit 0
version=$(ls "$folder/lib/modules")

# The guest cannot load modules on demand.
modules='veth tun vxlan macvlan ipvlan 8021q bridge bonding cls_bpf sch_ingress sch_tbf af_packet tcp_diag udp_diag nft_nat nft_masq nft_chain_nat nft_ct nft_fwd_netdev nf_conntrack_bridge ip_vs ip_vs_rr'

# The initial file system mounts the files of this machine below an overlay in memory.
initrd=$(mktemp -d)
trap 'rm -rf "$initrd"' EXIT
mkdir -p "$initrd/root"/{bin,modules,proc,sys,dev,machine,memory,new}
cp /usr/bin/busybox "$initrd/root/bin/"
number=100
for module in virtio_pci 9pnet_virtio 9p overlay; do
	modprobe -d "$folder" -S "$version" --show-depends "$module"
done | awk '/^insmod/ && !seen[$2]++ {print $2}' | while read -r file; do
	number=$((number + 1))
	case $file in
	*.xz) xz -dc "$file" >"$initrd/root/modules/$number" ;;
	*) cp "$file" "$initrd/root/modules/$number" ;;
	esac
done
printf '%q ' "$@" >"$initrd/root/command"
cat >"$initrd/root/init" <<-END
	#!/bin/busybox sh
	set -e
	b=/bin/busybox
	\$b mount -t proc proc /proc && \$b mount -t sysfs sys /sys && \$b mount -t devtmpfs dev /dev
	for module in /modules/*; do \$b insmod \$module; done
	\$b mount -t 9p -o trans=virtio,version=9p2000.L,ro,cache=loose,msize=262144 machine /machine
	\$b mount -t tmpfs memory /memory && \$b mkdir /memory/upper /memory/work
	\$b mount -t overlay -o lowerdir=/machine,upperdir=/memory/upper,workdir=/memory/work overlay /new
	for folder in proc sys dev; do \$b mount --bind /\$folder /new/\$folder; done
	\$b mount -t tmpfs run /new/run && \$b mount -t cgroup2 cgroup /new/sys/fs/cgroup
	\$b mount -t bpf bpf /new/sys/fs/bpf && \$b mount -t securityfs security /new/sys/kernel/security
	export HOME=/root PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
	\$b chroot /new /sbin/modprobe -d "$folder" --all $modules || true
	set +e
	\$b chroot /new /bin/sh -c "cd '$PWD' && ip link set lo up && \$(\$b cat /command)" 2>&1
	echo "exit status \$?"
	\$b poweroff -f
END
chmod +x "$initrd/root/init"
(cd "$initrd/root" && find . | busybox cpio -o -H newc 2>/dev/null) >"$initrd/initrd"

qemu-system-x86_64 -accel tcg,thread=multi -cpu max -smp "$(nproc)" -m 2048 -nodefaults -no-reboot -display none -serial stdio \
	-kernel "$folder/boot/vmlinuz-$version" -initrd "$initrd/initrd" -append "console=ttyS0 quiet loglevel=3 mitigations=off ${KERNEL_ARGS:-}" \
	-virtfs local,path=/,mount_tag=machine,security_model=none,readonly=on,multidevs=remap | tee "$initrd/log"
tail -c 2000 "$initrd/log" | grep -q '^exit status 0'
